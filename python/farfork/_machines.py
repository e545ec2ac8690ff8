"""Machines and groups of machines."""

from __future__ import annotations

import ast
import codecs
import contextlib
import errno
import itertools
import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any, Literal, Self, TextIO, TypedDict, TypeVar, Unpack

from ._agent import From, connect
from ._errors import CommandError, ConflictError, Error, GuestError
from ._history import Checkpoint, Claim, Diff, Effect, Event, Log, as_list, parse, parse_all, parse_diff
from ._http import Node
from ._volumes import mounts_of

T = TypeVar("T")
VARIABLES = "/run/farfork-variables"
# Seconds to wait for a machine's response beyond the program's own timeout.
GRACE_S = 30
GONE = ("ENDED", "UNKNOWN_MACHINE")


class Terms(TypedDict, total=False):
    """Options for new machines, matching the flags of `farfork fork`.

    `lifetime` is in seconds, `limit` in bytes, `cpu_limit` in CPUs, and the rates in bytes per second. Each of `volumes` is
    `NAME:/PATH`, `NAME:/PATH:ro` or `NAME:/PATH:cow`.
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
    return {"on": given.get("on"), "limit_bytes": given.get("limit"), "network": given.get("network"), "terms": terms}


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


class Machine:
    """A microVM. When used as a context manager, it is killed on exit."""

    def __init__(self, via: Node, about: Mapping[str, Any], parent: Machine | None = None) -> None:
        self._api, self._parent, self._leftovers = via, parent, Leftovers()
        self.id: str = about["id"]
        self.node: str | None = about.get("node")
        """In a cluster, the ID of the node on which the machine was last seen."""
        self.varied: dict[str, Any] = {}
        """The values from `vary` that `branch` assigned to this machine."""

    def __repr__(self) -> str:
        return f"<Machine {self.id[-8:]}{''.join(f' {name}={value!r}' for name, value in self.varied.items())}>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Machine) and other.id == self.id

    def __hash__(self) -> int:
        return hash(self.id)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def info(self) -> dict[str, Any]:
        """Returns the API's description of the machine: state, labels, published ports and more."""
        return dict(self._api.request("GET", f"/v1/machines/{self.id}")["machine"])

    def run(
        self,
        command: str | Sequence[str],
        *,
        env: Mapping[str, str] | None = None,
        cwd: str | None = None,
        user: str = "",
        timeout: float | None = None,
        check: bool = True,
    ) -> Result:
        """Runs a shell command (a string) or a program with arguments (a sequence). Kills it after `timeout` seconds."""
        output = {int(From.STDOUT): bytearray(), int(From.STDERR): bytearray()}
        with connect(self._api, self.id, None if timeout is None else timeout + GRACE_S) as agent:
            agent.spawn(arguments_of(command), env or {}, cwd, user, timeout)
            while (message := agent.receive(From.STDOUT, From.STDERR, From.EXITED, From.OVERDUE)).kind in output:
                output[message.kind] += message.content()
        if message.kind == From.OVERDUE:
            raise Error("DEADLINE_EXCEEDED", f"the program was killed after {timeout} s")
        status = (-1 if message.number() else 1) * message.signed()
        result = Result(status, *(text.decode(errors="replace") for text in output.values()))
        if check and status:
            raise CommandError(f"the program exited with status {status}: {(result.stderr or result.stdout)[-2000:].strip()}")
        return result

    def start(
        self, command: str | Sequence[str], *, env: Mapping[str, str] | None = None, cwd: str | None = None, user: str = ""
    ) -> int:
        """Starts a program in the background and returns its PID. The program also keeps running in branches."""
        with connect(self._api, self.id) as agent:
            return agent.spawn(arguments_of(command), env or {}, cwd, user, None)

    def eval(
        self, code: str, *, timeout: float | None = None, stdout: TextIO | None = None, stderr: TextIO | None = None
    ) -> Any:
        """Evaluates code in the template's warm interpreter. Returns its value if that is a literal, or else its `repr`.

        Its output, and that of its subprocesses, is written to `stdout` and `stderr` if they are given. A timeout or Ctrl-C
        interrupts the code.
        """
        decoders = [codecs.getincrementaldecoder("utf-8")("replace") for _ in range(2)]

        def output(is_stderr: bool, data: bytes) -> None:
            if data and (file := stderr if is_stderr else stdout):
                file.write(decoders[is_stderr].decode(data))

        with connect(self._api, self.id, timeout) as agent:
            response = agent.evaluate(code, output)
        if not response.get("ok"):
            raise CommandError(response.get("traceback") or response.get("error", ""))
        try:
            return ast.literal_eval(response.get("value") or "None")
        except (ValueError, TypeError, SyntaxError, MemoryError, RecursionError):
            return response["value"]

    def read(self, path: str, *, user: str = "") -> bytes:
        with connect(self._api, self.id) as agent:
            return agent.read(str(path), user)

    def write(self, path: str, data: bytes | str, *, user: str = "") -> None:
        """Writes a file, creating its parent directories if needed."""
        with connect(self._api, self.id) as agent:
            agent.write(str(path), data.encode() if isinstance(data, str) else bytes(data), user)

    def branch(self, count: int = 1, *, vary: Mapping[str, Iterable[Any]] | None = None, **terms: Unpack[Terms]) -> Machines:
        """Forks the running machine: `count` children for each combination of the values in `vary`.

        A child's values are in `child.varied`. Programs started in the child also get them as environment variables: strings
        unchanged, other values as JSON.
        """
        vary = vary or {}
        if any(isinstance(values, str | bytes) for values in vary.values()):
            raise TypeError("vary must map each name to a list of values")
        chosen = [dict(zip(vary, values, strict=True)) for values in itertools.product(*vary.values()) for _ in range(count)]
        texts = [variables_of(one) for one in chosen]
        inherited = self._variables() if vary else b""
        response = self._api.request("POST", f"/v1/machines/{self.id}/branch", count=len(chosen), **fields_of(terms))
        children = Machines(Machine(self._api, child, self) for child in response["children"])
        with contextlib.ExitStack() as unless_done:
            unless_done.enter_context(children)
            self._release_images(response, children)
            raise_first_failure(response)
            for child, varied in zip(children, chosen, strict=True):
                child.varied = varied
            if vary:
                text_of = dict(zip(children, texts, strict=True))
                children.map(lambda child: child.write(VARIABLES, inherited + text_of[child], user="0"))
            unless_done.pop_all()
        return children

    def _variables(self) -> bytes:
        try:
            return self.read(VARIABLES)
        except GuestError as error:
            if error.errno != errno.ENOENT:
                raise
            return b""

    def _release_images(self, response: Mapping[str, Any], children: Machines) -> None:
        def path(image: str, node: str | None) -> str:
            return f"/v1/images/{image}" + (f"?on={node}" if node else "")

        if not response["on"]:
            # The image's memory is freed when its last child exits.
            self._api.request("DELETE", path(response["image"]["id"], children[0].node))
            return
        paths = [path(response["image"]["digest"], node) for node in (children[0].node, self.node)]
        leftovers = Leftovers(paths, {child.id for child in children})
        for child in children:
            child._leftovers = leftovers

    def lineage(self) -> list[Machine]:
        """Returns the machine's ancestors through branches, oldest first, followed by the machine itself."""
        line = [self]
        while parent := line[-1]._parent or line[-1]._known_parent():
            line.append(parent)
        return line[::-1]

    def _known_parent(self) -> Machine | None:
        try:
            parent = self.info()["parent"]
        except Error as error:
            if error.code not in (*GONE, "NOT_READY"):
                raise
            return None
        return Machine(self._api, {"id": parent}) if parent else None

    def set_lifetime(self, seconds: float | None) -> None:
        """Sets the machine's remaining lifetime in seconds. None means unlimited."""
        self._api.request("POST", f"/v1/machines/{self.id}/lifetime", lifetime_ms=milliseconds(seconds))

    def pause(self) -> None:
        self._api.request("POST", f"/v1/machines/{self.id}/pause")

    def resume(self, *, on: str | None = None, lifetime: float | None = None) -> None:
        self.node = self._api.request("POST", f"/v1/paused/{self.id}/resume", on=on, lifetime_ms=milliseconds(lifetime))["node"]

    def snapshot(self, name: str) -> None:
        """Saves the machine's current state as a template."""
        self._api.request("POST", f"/v1/machines/{self.id}/snapshot", name=name)

    def diff(
        self,
        old: Machine | Checkpoint | str | None = None,
        *,
        paths: str | Iterable[str] = (),
        exclude: str | Iterable[str] = (),
        patch: bool = False,
    ) -> Diff:
        """Returns the files that differ from `old`, by default the state that this machine was forked or branched from."""
        scope = {"paths": as_list(paths), "exclude": as_list(exclude)}
        return parse_diff(self._api.request("POST", "/v1/diffs", new=self.id, old=id_of(old), patch=patch, **scope))

    def merge(
        self,
        source: Machine | Checkpoint | str,
        *,
        base: Machine | Checkpoint | str | None = None,
        paths: str | Iterable[str] = (),
        exclude: str | Iterable[str] = (),
        prefer: Literal["ours", "theirs"] | None = None,
        dry_run: bool = False,
    ) -> Diff:
        """Applies the file changes of `source` to this machine, and returns them. Raises `ConflictError` instead of a part."""
        fields = {"paths": as_list(paths), "exclude": as_list(exclude), "prefer": prefer, "dry_run": dry_run}
        response = self._api.request("POST", "/v1/merges", source=id_of(source), into=self.id, base=id_of(base), **fields)
        if response["conflicts"]:
            raise ConflictError({conflict["path"]: conflict["reason"] for conflict in response["conflicts"]})
        return parse_diff(response)

    def adopt(self, child: Machine) -> None:
        """Replaces this machine with `child`, which continues under this machine's ID. The child's own ID ceases to exist."""
        self._api.request("POST", f"/v1/machines/{self.id}/adopt", child=child.id)

    def checkpoint(self, message: str | None = None) -> Checkpoint:
        """Saves the machine's memory, processes and files."""
        return parse(Checkpoint, self._api.request("POST", f"/v1/machines/{self.id}/checkpoint", message=message))

    def rollback(self, checkpoint: Checkpoint | str | None = None) -> list[Effect]:
        """Returns to a checkpoint, by default the last one. Returns the effects since then, which cannot be taken back."""
        response = self._api.request("POST", f"/v1/machines/{self.id}/rollback", checkpoint=id_of(checkpoint))
        return parse_all(Effect, response["effects"])

    def log(self) -> Log:
        """Returns the history of the machine and its ancestors."""
        log = self._api.request("GET", f"/v1/histories/{self.id}")
        events, checkpoints = parse_all(Event, log["events"]), parse_all(Checkpoint, log["checkpoints"])
        return Log(events, checkpoints, parse_all(Effect, log["effects"]), parse_all(Claim, log["claims"]))

    def claim(self, key: str) -> Claim:
        """Claims an effect. The result is true for exactly one call among all branches of the machine's lineage."""
        response = self._api.request("POST", f"/v1/machines/{self.id}/claims", key=key)
        return parse(Claim, response["claim"] | {"is_won": response["is_won"]})

    def record(self, key: str, result: str) -> None:
        """Records the result of an effect that this machine has won, for the other branches."""
        self._api.request("POST", f"/v1/machines/{self.id}/claims", key=key, result=result)

    def move(self, to: str | None = None) -> None:
        """Moves the running machine to another node, by default any with room."""
        self.node = self._api.request("POST", f"/v1/machines/{self.id}/move", to=to)["node"]

    def kill(self) -> None:
        """Kills the machine. Does nothing if it has already exited."""
        Machines([self]).kill()


class Machines(tuple[Machine, ...]):
    """A group of machines in one cluster. When used as a context manager, all of them are killed on exit."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def map(self, work: Callable[[Machine], T], *, at_once: int = 32) -> list[T]:
        """Calls `work` for each machine, in up to `at_once` threads, and returns the results in order."""
        with ThreadPoolExecutor(at_once) as threads:
            return list(threads.map(work, self))

    def keep(self, *kept: Machine) -> Machines:
        """Kills all machines except `kept`, and returns those."""
        Machines(set(self) - set(kept)).kill()
        return Machines(kept)

    def keep_best(self, score: Callable[[Machine], float]) -> Machine:
        """Kills all machines except the one with the highest score, and returns that machine."""
        scores = self.map(score)
        return self.keep(self[scores.index(max(scores))])[0]

    def kill(self) -> None:
        """Kills all machines that have not already exited."""
        if not self:
            return
        via = self[0]._api
        try:
            failures = via.request("POST", "/v1/machines/kill", ids=[machine.id for machine in self])["failures"]
            raise_first_failure({"failures": [failure for failure in failures if failure["code"] not in GONE]})
        except Error as error:
            if error.code not in GONE:
                raise
        for machine in self:
            left = machine._leftovers
            left.children.discard(machine.id)
            while left.paths and not left.children:
                # The image may have been lost with its node.
                with contextlib.suppress(Error):
                    via.request("DELETE", left.paths.pop(0))


def id_of(side: Machine | Checkpoint | str | None) -> str | None:
    return side.id if isinstance(side, Machine | Checkpoint) else side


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
