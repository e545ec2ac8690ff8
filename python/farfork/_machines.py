"""Operations on machines that the blocking client and the asyncio client share."""

from __future__ import annotations

import ast
import contextlib
import errno
import io
import itertools
import json
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, Literal, TextIO, TypedDict, TypeVar

from ._compat import Self
from ._errors import CommandError, ConflictError, Error, GuestError, warn
from ._history import Checkpoint, Claim, Diff, Effect, Event, Log, as_list, parse, parse_all, parse_diff
from ._http import Endpoint, error_of, query
from ._networks import joins_of
from ._programs import arguments_of, download, guest_errors, program_of, relay
from ._volumes import mounts_of

N = TypeVar("N", bound=Endpoint)
VARIABLES = "/run/farfork-variables"
# Seconds to wait for a machine's response beyond the program's own timeout.
GRACE_S = 30
FIRST_COMMAND_TIMEOUT_S = 60
FIRST_OUTPUT_BYTES_MAX = 4 << 20
# The status of a first command that could not be run, as on the command line.
NOT_RUN_STATUS = 125
GONE = ("ENDED", "UNKNOWN_MACHINE")
# The signal itself, and a shell's report of it.
SIGILL_STATUSES = (-4, 132)
# The kind and the model number of the CPU that lacks AVX.
X86_64_V2 = ("soft", 26)
AVX_HINT = (
    "SIGILL (illegal instruction) often means that a program needs AVX, which the CPU model x86-64-v2 lacks: "
    'build the template, or its base, with cpu_model="x86-64-v3" (--cpu-model x86-64-v3)'
)


class Terms(TypedDict, total=False):
    """Options for new machines, matching the flags of `farfork fork`.

    `lifetime` is in seconds, `memory_limit` in bytes, `cpu_limit` in CPUs, and the rates in bytes per second. Each of `volumes`
    is `NAME:/PATH`, `NAME:/PATH:ro` or `NAME:/PATH:cow`. `wait` is the time in seconds to wait for room, if a quota is reached
    or the cluster is full. `name` needs a single machine, and `env` applies to all programs that are started later.

    With `survive=False`, the machines are not saved to a standby, and end with their node. With `idle`, a machine is
    paused after that many seconds without requests, traffic or CPU use, and the next request resumes it.

    `join` names private networks, and `aliases` are further DNS names of the machines on all of them. A branch cannot join.

    `command` runs in each machine as `user`, by default that of `run`, for at most `timeout` seconds (default: 60). Its
    outcome is in `machine.result`, and raises nothing.
    """

    name: str
    env: Mapping[str, str]
    command: str | Sequence[str]
    user: str
    timeout: float
    on: str
    labels: Mapping[str, str]
    lifetime: float
    at_end: Literal["kill", "pause"]
    survive: bool
    idle: float
    memory_limit: int
    cpu_limit: float
    disk_rate: int
    network_rate: int
    network: bool
    allow: list[str]
    deny: list[str]
    join: list[str]
    aliases: list[str]
    publish: list[str]
    volumes: list[str]
    wait: float


def milliseconds(seconds: float | None) -> int | None:
    return None if seconds is None else math.ceil(seconds * 1000)


def timeout_ms_of(seconds: float | None) -> int | None:
    """Converts the timeout of a program or of code. Nodes refuse a timeout of 0."""
    return None if seconds is None else max(1, math.ceil(seconds * 1000))


def rate_limits_of(cpus: float | None, disk: int | None, network: int | None) -> dict[str, int] | None:
    millis = None if cpus is None else round(cpus * 1000)
    limits = {"cpu_millis": millis, "disk_bytes_per_second": disk, "network_bytes_per_second": network}
    return {name: limit for name, limit in limits.items() if limit is not None} or None


def fields_of(given: Terms) -> dict[str, object]:
    if unknown := given.keys() - Terms.__optional_keys__:
        raise TypeError(f"unexpected keyword argument {unknown.pop()!r}")

    joins = joins_of(given.get("join", []), given.get("aliases", []))
    has_lists = "allow" in given or "deny" in given
    if has_lists and not (given.get("network") or joins):
        raise ValueError("allow and deny need network=True or join")

    terms: dict[str, object] = {
        "labels": dict(given.get("labels", {})),
        "lifetime_ms": milliseconds(given.get("lifetime")),
        "at_end": given.get("at_end", "kill"),
        "publish": given.get("publish", []),
        "networks": joins,
        "egress": {"allow": given.get("allow", []), "deny": given.get("deny", ["0.0.0.0/0"])} if has_lists else None,
    }
    if limits := rate_limits_of(given.get("cpu_limit"), given.get("disk_rate"), given.get("network_rate")):
        terms["rate_limits"] = limits
    if "survive" in given:
        terms["survive"] = given["survive"]
    if "idle" in given:
        terms["idle_ms"] = milliseconds(given["idle"])
    if "volumes" in given:
        terms["volumes"] = mounts_of(given["volumes"])

    return {
        "name": given.get("name"),
        "env": env_of(given) or None,
        "exec": first_command_of(given),
        "on": given.get("on"),
        "limit_bytes": given.get("memory_limit"),
        "wait_ms": milliseconds(given.get("wait") or None),
        "network": given.get("network"),
        "terms": terms,
    }


def env_of(given: Terms) -> dict[str, str]:
    return {name: str(value) for name, value in (given.get("env") or {}).items()}


def first_command_of(given: Terms) -> dict[str, object] | None:
    if given.get("command") is None:
        if given.get("timeout") or given.get("user"):
            raise TypeError("timeout and user need a command")
        return None
    timeout_ms = milliseconds(FIRST_COMMAND_TIMEOUT_S if given.get("timeout") is None else given["timeout"])
    return {"command": list(map(str, arguments_of(given["command"]))), "user": given.get("user", ""), "timeout_ms": timeout_ms}


@dataclass(frozen=True)
class Result:
    """Exit status and output of a program. `status` is the negated signal number if a signal killed the program."""

    status: int
    stdout: str
    stderr: str


@dataclass(frozen=True)
class FirstResult(Result):
    """The result of the `command` of a fork or branch. If it could not be run, `status` is 125 and `stderr` has the reason."""

    timed_out: bool = False
    truncated: bool = False
    """Whether output was dropped. The machines of one call share a limit of 4 MiB."""


def first_result_of(result: Mapping[str, Any] | Error) -> FirstResult:
    if isinstance(result, Error):
        return FirstResult(NOT_RUN_STATUS, "", f"{result}\n")
    status = -result["signal"] if result.get("signal") else result.get("status")
    output = result["stdout"], result["stderr"]
    return FirstResult(NOT_RUN_STATUS if status is None else status, *output, result["timed_out"], result["truncated"])


@dataclass
class Leftovers:
    """The images created by a branch to another node. They are removed once all of its children have been killed."""

    paths: list[str] = field(default_factory=list)
    children: set[str] = field(default_factory=set)


class BaseMachine(ABC, Generic[N]):
    """The state and operations of a machine. `Machine` and `AsyncMachine` publish the coroutines, without the underscore."""

    _EVAL_GRACE_S = GRACE_S
    """Seconds to wait for code to end after its timeout has interrupted it."""

    def __init__(self, via: N, about: Mapping[str, Any], parent: Self | None = None) -> None:
        self._api, self._parent, self._leftovers = via, parent, Leftovers()
        self.id: str = about["id"]
        self.name: str | None = about.get("name")
        self.node: str | None = about.get("node")
        """In a cluster, the ID of the node on which the machine was last seen."""
        self.private_address: str | None = about.get("private_address")
        """The machine's address on its private networks, if it has joined any."""
        self.varied: dict[str, Any] = {}
        """The values from `vary` that `branch` assigned to this machine."""
        result = error_of(about["exec_error"]) if about.get("exec_error") else about.get("exec")
        self.result: FirstResult | None = first_result_of(result) if result else None
        """The result of the `command` of the `fork` or `branch` that returned this machine."""

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id[-8:]}{''.join(f' {name}={value!r}' for name, value in self.varied.items())}>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, BaseMachine) and other.id == self.id

    def __hash__(self) -> int:
        return hash(self.id)

    async def _info(self) -> dict[str, Any]:
        """Returns the API's description of the machine: state, labels, published ports and more."""
        return dict((await self._api.call("GET", f"/v1/machines/{self.id}"))["machine"])

    async def _run(
        self,
        command: str | Sequence[str],
        *,
        env: Mapping[str, str] | None = None,
        cwd: str | None = None,
        user: str = "",
        timeout: float | None = None,
        check: bool = True,
    ) -> Result:
        """Runs a shell command (a string) or a program with arguments (a sequence).

        A timeout, Ctrl-C or cancellation kills it.
        """
        body = program_of(command, env, cwd, user) | {"timeout_ms": timeout_ms_of(timeout)}
        response_timeout = None if timeout is None else timeout + GRACE_S
        stdout, stderr = io.StringIO(), io.StringIO()

        end = await relay(self._api, f"/v1/machines/{self.id}/exec", body, response_timeout, stdout, stderr)
        if end["timed_out"]:
            raise Error("DEADLINE_EXCEEDED", f"the program was killed after {timeout} s")

        result = Result(-end["signal"] if end["signal"] else end["status"], stdout.getvalue(), stderr.getvalue())
        return await self._checked(result) if check else result

    async def _start(
        self, command: str | Sequence[str], *, env: Mapping[str, str] | None = None, cwd: str | None = None, user: str = ""
    ) -> int:
        """Starts a program in the background and returns its PID. The program also keeps running in branches."""
        program = program_of(command, env, cwd, user)
        with guest_errors():
            return int((await self._api.call("POST", f"/v1/machines/{self.id}/exec", background=True, **program))["pid"])

    async def _eval(
        self, code: str, *, timeout: float | None = None, stdout: TextIO | None = None, stderr: TextIO | None = None
    ) -> Any:
        """Evaluates code in the template's warm interpreter. Returns its value if that is a literal, or else its `repr`.

        Its output, and that of its subprocesses, is written to `stdout` and `stderr` if they are given. A timeout, Ctrl-C or
        cancellation interrupts the code.
        """
        body = {"code": code, "timeout_ms": timeout_ms_of(timeout)}
        response_timeout = None if timeout is None else timeout + self._EVAL_GRACE_S

        try:
            evaluation = await relay(self._api, f"/v1/machines/{self.id}/eval", body, response_timeout, stdout, stderr)
            if not evaluation["timed_out"]:
                return value_of(evaluation)
        except Error as error:
            if timeout is None or error.code != "DEADLINE_EXCEEDED":
                raise

        raise Error("DEADLINE_EXCEEDED", f"the code did not finish within {timeout} s")

    async def _read(self, path: str, *, user: str = "", from_cwd: bool = False) -> bytes:
        """Reads a file. A relative path starts in the user's home, or with `from_cwd` in the directory where `run` starts."""
        return await download(self._api, self._file_route(path, user, from_cwd))

    async def _write(self, path: str, data: bytes | str, *, user: str = "", from_cwd: bool = False) -> None:
        """Writes a file, creating its parent directories if needed. An existing file keeps its owner and mode."""
        content = io.BytesIO(data.encode() if isinstance(data, str) else data)
        with guest_errors():
            await self._api.upload(self._file_route(path, user, from_cwd), content)

    def _file_route(self, path: str, user: str, from_cwd: bool) -> str:
        return f"/v1/machines/{self.id}/files" + query(path=path, user=user, from_cwd="true" if from_cwd else "false")

    async def _checked(self, result: Result) -> Result:
        """Raises `CommandError` if a program has failed."""
        if not result.status:
            return result

        output = (result.stderr or result.stdout)[-2000:].strip()
        message = f"the program exited with status {result.status}: {output}"
        if result.status in SIGILL_STATUSES and await self._lacks_avx():
            message += f"\nhint: {AVX_HINT}"
        raise CommandError(message)

    async def _lacks_avx(self) -> bool:
        try:
            cpu = (await self._api.call("GET", f"/v1/machines/{self.id}")).get("cpu") or {}
        except Error:
            return False
        return (cpu.get("kind"), cpu.get("model")) == X86_64_V2

    async def _branch(self, count: int, vary: Mapping[str, Iterable[Any]], terms: Terms) -> list[Self]:
        if any(isinstance(values, str | bytes) for values in vary.values()):
            raise TypeError("vary must map each name to a list of values")
        chosen = [dict(zip(vary, values, strict=True)) for values in itertools.product(*vary.values()) for _ in range(count)]
        texts = [variables_of(one) for one in chosen]
        fields = fields_of(terms)
        # The values of `vary` are written after the branch. They replace the file that has `env`, and must precede the command.
        inherited = await self._variables() + variables_of(env_of(terms)) if vary else b""
        late_command = first_command_of(terms) if vary else None
        if late_command:
            del fields["exec"]
            late_command["max_output_bytes"] = FIRST_OUTPUT_BYTES_MAX // max(1, len(chosen))
        response = await self._api.call("POST", f"/v1/machines/{self.id}/branch", count=len(chosen), **fields)
        children = [type(self)(self._api, child, self) for child in response["children"]]
        try:
            await self._release_images(response, children)
            raise_first_failure(response)
            for child, varied in zip(children, chosen, strict=True):
                child.varied = varied
            if vary:
                contents = {child: inherited + text for child, text in zip(children, texts, strict=True)}
                await self._for_each(children, lambda child: child._write(VARIABLES, contents[child], user="0"))
            if late_command:
                await self._for_each(children, lambda child: child._run_first(late_command))
        except BaseException:
            await kill_all(children)
            raise
        return children

    async def _run_first(self, command: Mapping[str, object]) -> None:
        try:
            self.result = first_result_of(await self._api.call("POST", f"/v1/machines/{self.id}/exec", **command))
        except Error as error:
            self.result = first_result_of(error)

    async def _variables(self) -> bytes:
        try:
            return await self._read(VARIABLES)
        except GuestError as error:
            if error.errno != errno.ENOENT:
                raise
            return b""

    @abstractmethod
    async def _for_each(self, machines: Sequence[Self], work: Callable[[Self], Coroutine[Any, Any, None]]) -> None:
        """Runs an operation for each machine, concurrently."""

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

    async def _attach_volumes(self, *volumes: str, fill: bool = False) -> None:
        """Mounts volumes, each given as `NAME:/PATH[:MODE]`. With `fill`, an empty one first gets the files that it covers."""
        await self._api.call("POST", f"/v1/machines/{self.id}/volumes/attach", volumes=mounts_of(volumes), fill=fill)

    async def _detach_volumes(self, *paths: str) -> None:
        """Unmounts the volumes at these paths, or else all. Changes to a `cow` volume are discarded."""
        await self._api.call("POST", f"/v1/machines/{self.id}/volumes/detach", paths=list(paths))

    async def _set_networks(self, join: Sequence[str], *, aliases: Sequence[str] = (), network: bool | None = None) -> None:
        """Replaces the machine's private networks. `network` opens or closes its way out, which by default stays as it is."""
        path = f"/v1/machines/{self.id}/networks"
        response = await self._api.call("POST", path, networks=joins_of(join, aliases), has_way_out=network)
        self.private_address = response.get("address")

    async def _pause(self) -> None:
        await self._api.call("POST", f"/v1/machines/{self.id}/pause")

    async def _resume(self, *, on: str | None = None, lifetime: float | None = None) -> None:
        self.node = (await self._api.call("POST", f"/v1/paused/{self.id}/resume", on=on, lifetime_ms=milliseconds(lifetime)))[
            "node"
        ]

    async def _restart(self) -> None:
        """Boots a machine that has ended unasked from its kept disk."""
        self.node = (await self._api.call("POST", f"/v1/machines/{self.id}/start"))["node"]

    async def _snapshot(self, name: str, *, allow_variables: bool = False) -> None:
        """Saves the machine's current state as a template.

        A running program that holds the machine's variables prevents that, unless `allow_variables` lets every fork read them.
        """
        await self._api.call("POST", f"/v1/machines/{self.id}/snapshot", name=name, allow_variables=allow_variables or None)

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
        """Applies the file changes of `source` here, and returns them. Raises `ConflictError` or `IncompleteError`."""
        fields = {"paths": as_list(paths), "exclude": as_list(exclude), "prefer": prefer, "dry_run": dry_run}
        response = await self._api.call("POST", "/v1/merges", source=id_of(source), into=self.id, base=id_of(base), **fields)
        if warning := response.get("warning"):
            warn(warning)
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

    async def _move(self, on: str | None = None) -> None:
        """Moves the running machine to the node `on`, by default any other with room."""
        self.node = (await self._api.call("POST", f"/v1/machines/{self.id}/move", to=on))["node"]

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


def variables_of(chosen: Mapping[str, Any]) -> bytes:
    texts = {name: value if isinstance(value, str) else json.dumps(value) for name, value in chosen.items()}
    if any(not name or "=" in name or "\0" in name + text or len(text.encode()) > 120 << 10 for name, text in texts.items()):
        raise ValueError("vary or env has a name or value that is not a valid environment variable, or a value over 120 KiB")
    return "".join(f"{name}={text}\0" for name, text in texts.items()).encode()
