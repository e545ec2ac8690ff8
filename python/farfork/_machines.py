"""Operations on machines that the blocking client and the asyncio client share."""

from __future__ import annotations

import ast
import contextlib
import errno
import itertools
import json
import math
import warnings
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, Literal, Self, TypedDict, TypeVar

from ._errors import CommandError, ConflictError, Error, GuestError
from ._history import Checkpoint, Claim, Diff, Effect, Event, Log, as_list, parse, parse_all, parse_diff
from ._http import Endpoint
from ._volumes import mounts_of

N = TypeVar("N", bound=Endpoint)
VARIABLES = "/run/farfork-variables"
# Seconds to wait for a machine's response beyond the program's own timeout.
GRACE_S = 30
GONE = ("ENDED", "UNKNOWN_MACHINE")


class Terms(TypedDict, total=False):
    """Options for new machines, matching the flags of `farfork fork`.

    `lifetime` is in seconds, `limit` in bytes, `cpu_limit` in CPUs, and the rates in bytes per second. Each of `volumes` is
    `NAME:/PATH`, `NAME:/PATH:ro` or `NAME:/PATH:cow`. `wait` is the time in seconds to wait for room, if a quota is reached or
    the cluster is full.
    """

    on: str
    labels: Mapping[str, str]
    lifetime: float
    at_end: Literal["kill", "pause"]
    limit: int
    cpu_limit: float
    disk_rate: int
    network_rate: int
    network: bool
    allow: list[str]
    deny: list[str]
    publish: list[str]
    volumes: list[str]
    wait: float


def milliseconds(seconds: float | None) -> int | None:
    return None if seconds is None else math.ceil(seconds * 1000)


def rate_limits_of(cpus: float | None, disk: int | None, network: int | None) -> dict[str, int] | None:
    millis = None if cpus is None else round(cpus * 1000)
    limits = {"cpu_millis": millis, "disk_bytes_per_second": disk, "network_bytes_per_second": network}
    return {name: limit for name, limit in limits.items() if limit is not None} or None


def fields_of(given: Terms) -> dict[str, object]:
    if unknown := given.keys() - Terms.__optional_keys__:
        raise TypeError(f"unexpected keyword argument {unknown.pop()!r}")
    has_lists = "allow" in given or "deny" in given
    terms: dict[str, object] = {
        "labels": dict(given.get("labels", {})),
        "lifetime_ms": milliseconds(given.get("lifetime")),
        "at_end": given.get("at_end", "kill"),
        "publish": given.get("publish", []),
        "egress": {"allow": given.get("allow", []), "deny": given.get("deny", ["0.0.0.0/0"])} if has_lists else None,
    }
    if limits := rate_limits_of(given.get("cpu_limit"), given.get("disk_rate"), given.get("network_rate")):
        terms["rate_limits"] = limits
    if "volumes" in given:
        terms["volumes"] = mounts_of(given["volumes"])
    if has_lists and not given.get("network"):
        raise ValueError("allow and deny need network=True")
    placement = {"on": given.get("on"), "limit_bytes": given.get("limit"), "wait_ms": milliseconds(given.get("wait") or None)}
    return {**placement, "network": given.get("network"), "terms": terms}


@dataclass(frozen=True)
class Result:
    """Exit status and output of a program. `status` is the negated signal number if a signal killed the program."""

    status: int
    stdout: str
    stderr: str


@dataclass
class Leftovers:
    """The images created by a branch to another node. They are removed once all of its children have been killed."""

    paths: list[str] = field(default_factory=list)
    children: set[str] = field(default_factory=set)


class BaseMachine(ABC, Generic[N]):
    """The state and operations of a machine. `Machine` and `AsyncMachine` publish the coroutines, without the underscore."""

    def __init__(self, via: N, about: Mapping[str, Any], parent: Self | None = None) -> None:
        self._api, self._parent, self._leftovers = via, parent, Leftovers()
        self.id: str = about["id"]
        self.node: str | None = about.get("node")
        """In a cluster, the ID of the node on which the machine was last seen."""
        self.varied: dict[str, Any] = {}
        """The values from `vary` that `branch` assigned to this machine."""

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id[-8:]}{''.join(f' {name}={value!r}' for name, value in self.varied.items())}>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, BaseMachine) and other.id == self.id

    def __hash__(self) -> int:
        return hash(self.id)

    async def _info(self) -> dict[str, Any]:
        """Returns the API's description of the machine: state, labels, published ports and more."""
        return dict((await self._api.call("GET", f"/v1/machines/{self.id}"))["machine"])

    async def _branch(self, count: int, vary: Mapping[str, Iterable[Any]], terms: Terms) -> list[Self]:
        if any(isinstance(values, str | bytes) for values in vary.values()):
            raise TypeError("vary must map each name to a list of values")
        chosen = [dict(zip(vary, values, strict=True)) for values in itertools.product(*vary.values()) for _ in range(count)]
        texts = [variables_of(one) for one in chosen]
        inherited = await self._variables() if vary else b""
        response = await self._api.call("POST", f"/v1/machines/{self.id}/branch", count=len(chosen), **fields_of(terms))
        children = [type(self)(self._api, child, self) for child in response["children"]]
        try:
            await self._release_images(response, children)
            raise_first_failure(response)
            for child, varied in zip(children, chosen, strict=True):
                child.varied = varied
            if vary:
                await self._write_variables({child: inherited + text for child, text in zip(children, texts, strict=True)})
        except BaseException:
            await kill_all(children)
            raise
        return children

    async def _variables(self) -> bytes:
        try:
            return await self._read_variables()
        except GuestError as error:
            if error.errno != errno.ENOENT:
                raise
            return b""

    @abstractmethod
    async def _read_variables(self) -> bytes:
        """Reads the file `VARIABLES`."""

    @abstractmethod
    async def _write_variables(self, contents: Mapping[Self, bytes]) -> None:
        """Writes the file `VARIABLES` of each child, concurrently."""

    async def _release_images(self, response: Mapping[str, Any], children: Sequence[Self]) -> None:
        def path(image: str, node: str | None) -> str:
            return f"/v1/images/{image}" + (f"?on={node}" if node else "")

        if not response["on"]:
            # The image's memory is freed when its last child exits.
            await self._api.call("DELETE", path(response["image"]["id"], children[0].node))
            return
        paths = [path(response["image"]["digest"], node) for node in (children[0].node, self.node)]
        leftovers = Leftovers(paths, {child.id for child in children})
        for child in children:
            child._leftovers = leftovers

    async def _lineage(self) -> list[Self]:
        """Returns the machine's ancestors through branches, oldest first, followed by the machine itself."""
        line = [self]
        while parent := line[-1]._parent or await line[-1]._known_parent():
            line.append(parent)
        return line[::-1]

    async def _known_parent(self) -> Self | None:
        try:
            parent = (await self._info())["parent"]
        except Error as error:
            if error.code not in (*GONE, "NOT_READY"):
                raise
            return None
        return type(self)(self._api, {"id": parent}) if parent else None

    async def _set_lifetime(self, seconds: float | None) -> None:
        """Sets the machine's remaining lifetime in seconds. None means unlimited."""
        await self._api.call("POST", f"/v1/machines/{self.id}/lifetime", lifetime_ms=milliseconds(seconds))

    async def _pause(self) -> None:
        await self._api.call("POST", f"/v1/machines/{self.id}/pause")

    async def _resume(self, *, on: str | None = None, lifetime: float | None = None) -> None:
        self.node = (await self._api.call("POST", f"/v1/paused/{self.id}/resume", on=on, lifetime_ms=milliseconds(lifetime)))[
            "node"
        ]

    async def _snapshot(self, name: str) -> None:
        """Saves the machine's current state as a template."""
        await self._api.call("POST", f"/v1/machines/{self.id}/snapshot", name=name)

    async def _diff(
        self,
        old: BaseMachine[Any] | Checkpoint | str | None = None,
        *,
        paths: str | Iterable[str] = (),
        exclude: str | Iterable[str] = (),
        patch: bool = False,
    ) -> Diff:
        """Returns the files that differ from `old`, by default the state that this machine was forked or branched from."""
        scope = {"paths": as_list(paths), "exclude": as_list(exclude)}
        return parse_diff(await self._api.call("POST", "/v1/diffs", new=self.id, old=id_of(old), patch=patch, **scope))

    async def _merge(
        self,
        source: BaseMachine[Any] | Checkpoint | str,
        *,
        base: BaseMachine[Any] | Checkpoint | str | None = None,
        paths: str | Iterable[str] = (),
        exclude: str | Iterable[str] = (),
        prefer: Literal["ours", "theirs"] | None = None,
        dry_run: bool = False,
    ) -> Diff:
        """Applies the file changes of `source` to this machine, and returns them. Raises `ConflictError` instead of a part."""
        fields = {"paths": as_list(paths), "exclude": as_list(exclude), "prefer": prefer, "dry_run": dry_run}
        response = await self._api.call("POST", "/v1/merges", source=id_of(source), into=self.id, base=id_of(base), **fields)
        if warning := response.get("warning"):
            warnings.warn(warning, stacklevel=2)
        if response["conflicts"]:
            raise ConflictError({conflict["path"]: conflict["reason"] for conflict in response["conflicts"]})
        return parse_diff(response)

    async def _adopt(self, child: BaseMachine[Any]) -> None:
        """Replaces this machine with `child`, which continues under this machine's ID. The child's own ID ceases to exist."""
        await self._api.call("POST", f"/v1/machines/{self.id}/adopt", child=child.id)

    async def _checkpoint(self, message: str | None = None) -> Checkpoint:
        """Saves the machine's memory, processes and files."""
        return parse(Checkpoint, await self._api.call("POST", f"/v1/machines/{self.id}/checkpoint", message=message))

    async def _rollback(self, checkpoint: Checkpoint | str | None = None) -> list[Effect]:
        """Returns to a checkpoint, by default the last one. Returns the effects since then, which cannot be taken back."""
        response = await self._api.call("POST", f"/v1/machines/{self.id}/rollback", checkpoint=id_of(checkpoint))
        return parse_all(Effect, response["effects"])

    async def _log(self) -> Log:
        """Returns the history of the machine and its ancestors."""
        log = await self._api.call("GET", f"/v1/histories/{self.id}")
        events, checkpoints = parse_all(Event, log["events"]), parse_all(Checkpoint, log["checkpoints"])
        return Log(events, checkpoints, parse_all(Effect, log["effects"]), parse_all(Claim, log["claims"]))

    async def _claim(self, key: str) -> Claim:
        """Claims an effect. The result is true for exactly one call among all branches of the machine's lineage."""
        response = await self._api.call("POST", f"/v1/machines/{self.id}/claims", key=key)
        return parse(Claim, response["claim"] | {"is_won": response["is_won"]})

    async def _record(self, key: str, result: str) -> None:
        """Records the result of an effect that this machine has won, for the other branches."""
        await self._api.call("POST", f"/v1/machines/{self.id}/claims", key=key, result=result)

    async def _move(self, to: str | None = None) -> None:
        """Moves the running machine to another node, by default any with room."""
        self.node = (await self._api.call("POST", f"/v1/machines/{self.id}/move", to=to))["node"]

    async def _kill(self) -> None:
        """Kills the machine. Does nothing if it has already exited."""
        await kill_all([self])


async def kill_all(machines: Sequence[BaseMachine[Any]]) -> None:
    """Kills all machines that have not already exited."""
    if not machines:
        return
    via: Endpoint = machines[0]._api
    try:
        failures = (await via.call("POST", "/v1/machines/kill", ids=[machine.id for machine in machines]))["failures"]
        raise_first_failure({"failures": [failure for failure in failures if failure["code"] not in GONE]})
    except Error as error:
        if error.code not in GONE:
            raise
    for machine in machines:
        left = machine._leftovers
        left.children.discard(machine.id)
        while left.paths and not left.children:
            # The image may have been lost with its node.
            with contextlib.suppress(Error):
                await via.call("DELETE", left.paths.pop(0))


def checked(result: Result) -> Result:
    if result.status:
        output = (result.stderr or result.stdout)[-2000:].strip()
        raise CommandError(f"the program exited with status {result.status}: {output}")
    return result


def value_of(evaluation: Mapping[str, Any]) -> Any:
    """Returns the value of an evaluation if it is a literal, or else its `repr`."""
    if not evaluation.get("ok"):
        raise CommandError(evaluation.get("traceback") or evaluation.get("error", ""))
    try:
        return ast.literal_eval(evaluation.get("value") or "None")
    except (ValueError, TypeError, SyntaxError, MemoryError, RecursionError):
        return evaluation["value"]


def id_of(side: BaseMachine[Any] | Checkpoint | str | None) -> str | None:
    return side.id if isinstance(side, BaseMachine | Checkpoint) else side


def raise_first_failure(response: Mapping[str, Any]) -> None:
    for failure in response["failures"]:
        raise Error(failure["code"], f"{failure['id']}: {failure['message']}", failure["remedy"])


def arguments_of(command: str | Sequence[str]) -> Sequence[str]:
    return ["/bin/sh", "-c", command] if isinstance(command, str) else command


def variables_of(chosen: Mapping[str, Any]) -> bytes:
    texts = {name: value if isinstance(value, str) else json.dumps(value) for name, value in chosen.items()}
    if any(not name or "=" in name or "\0" in name + text or len(text.encode()) > 120 << 10 for name, text in texts.items()):
        raise ValueError("vary contains a name or value that is not a valid environment variable, or a value over 120 KiB")
    return "".join(f"{name}={text}\0" for name, text in texts.items()).encode()
