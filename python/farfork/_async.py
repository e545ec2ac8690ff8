"""The asyncio client. It uses the HTTP routes for programs and files, where a closed connection kills the program."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import io
import json
import os
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from typing import Any, TextIO, TypeVar

from ._agent import RECEIVED_MAX
from ._async_http import AsyncNode
from ._client import BaseClient
from ._compat import Self, Unpack
from ._errors import Error, GuestError
from ._events import IDLE_TIMEOUT_S, ClusterEvent, EventCursor
from ._http import error_of, query, segment
from ._jobs import TaskResult, result_of
from ._machines import GRACE_S, VARIABLES, BaseMachine, Result, Terms, arguments_of, kill_all, milliseconds, value_of
from ._methods import awaitable
from ._volumes import Volume, open_archive, volume_of, volume_path

T = TypeVar("T")


class AsyncMachine(BaseMachine[AsyncNode]):
    """A microVM. When used in `async with`, it is killed on exit."""

    info = awaitable(BaseMachine[AsyncNode]._info)
    set_lifetime = awaitable(BaseMachine[AsyncNode]._set_lifetime)
    attach_volumes = awaitable(BaseMachine[AsyncNode]._attach_volumes)
    detach_volumes = awaitable(BaseMachine[AsyncNode]._detach_volumes)
    pause = awaitable(BaseMachine[AsyncNode]._pause)
    resume = awaitable(BaseMachine[AsyncNode]._resume)
    snapshot = awaitable(BaseMachine[AsyncNode]._snapshot)
    set_networks = awaitable(BaseMachine[AsyncNode]._set_networks)
    diff = awaitable(BaseMachine[AsyncNode]._diff)
    merge = awaitable(BaseMachine[AsyncNode]._merge)
    adopt = awaitable(BaseMachine[AsyncNode]._adopt)
    checkpoint = awaitable(BaseMachine[AsyncNode]._checkpoint)
    rollback = awaitable(BaseMachine[AsyncNode]._rollback)
    log = awaitable(BaseMachine[AsyncNode]._log)
    claim = awaitable(BaseMachine[AsyncNode]._claim)
    record = awaitable(BaseMachine[AsyncNode]._record)
    move = awaitable(BaseMachine[AsyncNode]._move)
    kill = awaitable(BaseMachine[AsyncNode]._kill)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await asyncio.shield(self.kill())

    async def run(
        self,
        command: str | Sequence[str],
        *,
        env: Mapping[str, str] | None = None,
        cwd: str | None = None,
        user: str = "",
        timeout: float | None = None,
        check: bool = True,
    ) -> Result:
        """Runs a shell command (a string) or a program with arguments (a sequence). A timeout or cancellation kills it."""
        stdout, stderr = io.StringIO(), io.StringIO()
        end = await self._stream("exec", _program(command, env, cwd, user), timeout, stdout, stderr)
        result = Result(-end["signal"] if end["signal"] else end["status"], stdout.getvalue(), stderr.getvalue())
        return await self._checked(result) if check else result

    async def start(
        self, command: str | Sequence[str], *, env: Mapping[str, str] | None = None, cwd: str | None = None, user: str = ""
    ) -> int:
        """Starts a program in the background and returns its PID. The program also keeps running in branches."""
        program = _program(command, env, cwd, user)
        with _guest_errors():
            return int((await self._api.call("POST", f"/v1/machines/{self.id}/exec", background=True, **program))["pid"])

    async def eval(
        self, code: str, *, timeout: float | None = None, stdout: TextIO | None = None, stderr: TextIO | None = None
    ) -> Any:
        """Evaluates code in the template's warm interpreter. Returns its value if that is a literal, or else its `repr`.

        Its output, and that of its subprocesses, is written to `stdout` and `stderr` if they are given. A timeout or
        cancellation interrupts the code.
        """
        return value_of(await self._stream("eval", {"code": code}, timeout, stdout, stderr))

    async def read(self, path: str, *, user: str = "", from_cwd: bool = False) -> bytes:
        """Reads a file. A relative path starts in the user's home, or with `from_cwd` in the directory where `run` starts."""
        data = bytearray()
        with _guest_errors():
            async with self._api.open("GET", self._file(path, user, from_cwd)) as response:
                while piece := await response.read_some():
                    data += piece
                    _check_size(len(data))
        return bytes(data)

    async def write(self, path: str, data: bytes | str, *, user: str = "", from_cwd: bool = False) -> None:
        """Writes a file, creating its parent directories if needed. An existing file keeps its owner and mode."""
        with _guest_errors():
            content = io.BytesIO(data.encode() if isinstance(data, str) else data)
            await self._api.upload(self._file(path, user, from_cwd), content)

    async def branch(
        self, count: int = 1, *, vary: Mapping[str, Iterable[Any]] | None = None, **terms: Unpack[Terms]
    ) -> AsyncMachines:
        """Forks the running machine: `count` children for each combination of the values in `vary`.

        A child's values are in `child.varied`. Programs started in the child also get them as environment variables: strings
        unchanged, other values as JSON.
        """
        return AsyncMachines(await self._branch(count, vary or {}, terms))

    async def lineage(self) -> list[AsyncMachine]:
        """Returns the machine's ancestors through branches, oldest first, followed by the machine itself."""
        return [*await self._lineage()]

    async def _read_variables(self) -> bytes:
        return await self.read(VARIABLES)

    async def _write_variables(self, contents: Mapping[AsyncMachine, bytes]) -> None:
        await AsyncMachines(contents).map(lambda child: child.write(VARIABLES, contents[child], user="0"))

    async def _for_each(
        self, machines: Sequence[AsyncMachine], work: Callable[[AsyncMachine], Coroutine[Any, Any, None]]
    ) -> None:
        await AsyncMachines(machines).map(work)

    def _file(self, path: str, user: str, from_cwd: bool) -> str:
        # Older nodes reject the parameter.
        return f"/v1/machines/{self.id}/files" + query(path=path, user=user, from_cwd="true" if from_cwd else None)

    async def _stream(
        self, route: str, request: Mapping[str, object], timeout: float | None, stdout: TextIO | None, stderr: TextIO | None
    ) -> Any:
        """Writes the output of `exec` or `eval` to the files, and returns its result."""
        body = {**request, "stream": True, "timeout_ms": None if timeout is None else max(1, milliseconds(timeout) or 0)}
        received, limit = 0, None if timeout is None else timeout + GRACE_S
        with _guest_errors():
            async with self._api.open("POST", f"/v1/machines/{self.id}/{route}", body, timeout=limit) as lines:
                async for line in lines:
                    match json.loads(line or "{}"):
                        case {"exit": {"timed_out": True}}:
                            raise Error("DEADLINE_EXCEEDED", f"the program was killed after {timeout} s")
                        case {"result": {"timed_out": True}}:
                            raise Error("DEADLINE_EXCEEDED", f"the code did not finish within {timeout} s")
                        case {"exit": end} | {"result": end}:
                            return end
                        case {"error": error}:
                            raise error_of(error)
                        case {"stdout": text} if stdout:
                            received += stdout.write(text) or 0
                        case {"stderr": text} if stderr:
                            received += stderr.write(text) or 0
                    _check_size(received)
        raise Error("NO_ANSWER", "the response ended without a result", "check whether the request took effect before retrying")


class AsyncMachines(tuple[AsyncMachine, ...]):
    """A group of machines in one cluster. When used in `async with`, all of them are killed on exit."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await asyncio.shield(self.kill())

    async def map(self, work: Callable[[AsyncMachine], Awaitable[T]], *, at_once: int = 32) -> list[T]:
        """Awaits `work` for each machine, up to `at_once` at a time, and returns the results in order.

        The first exception cancels the other calls, and is raised when they have ended.
        """
        if at_once < 1:
            raise ValueError("at_once must be positive")
        slots = asyncio.Semaphore(at_once)

        async def limited(machine: AsyncMachine) -> T:
            async with slots:
                return await work(machine)

        tasks = [asyncio.create_task(limited(machine)) for machine in self]
        results = asyncio.gather(*tasks)
        try:
            # `wait` passes no cancellation on. A second one would interrupt the cleanup of a call.
            await asyncio.wait([results])
            return results.result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(results, *tasks, return_exceptions=True)

    async def keep(self, *kept: AsyncMachine) -> AsyncMachines:
        """Kills all machines except `kept`, and returns those."""
        await kill_all([*set(self) - set(kept)])
        return AsyncMachines(kept)

    async def keep_best(self, score: Callable[[AsyncMachine], Awaitable[float]]) -> AsyncMachine:
        """Kills all machines except the one with the highest score, and returns that machine."""
        scores = await self.map(score)
        return (await self.keep(self[scores.index(max(scores))]))[0]

    async def kill(self) -> None:
        """Kills all machines that have not already exited."""
        await kill_all(self)


class AsyncJob:
    """A submitted job. It keeps running after this program exits, or stops waiting for it."""

    def __init__(self, via: AsyncNode, id: str) -> None:
        self._api, self.id = via, id

    async def __aiter__(self) -> AsyncGenerator[TaskResult, None]:
        """Yields results in the order in which their tasks finish."""
        async with self._api.follow(f"/v1/jobs/{self.id}/results?follow=true") as lines:
            async for line in lines:
                if line:
                    yield result_of(json.loads(line))

    async def results(self) -> list[TaskResult]:
        """Waits for all results, and returns them in the order of the inputs."""
        return sorted([result async for result in self], key=lambda result: result.task)

    async def cancel(self) -> None:
        await self._api.call("POST", f"/v1/jobs/{self.id}/cancel")


_Base = BaseClient[AsyncNode, AsyncMachine, AsyncMachines, AsyncJob]


class AsyncClient(_Base):
    """A `Client` for asyncio, with the same arguments. It holds no connections, so it needs no closing."""

    def __init__(self, where: str | os.PathLike[str] | None = None, *, token: str | None = None, ca: str | None = None) -> None:
        self._api = AsyncNode(where, token, ca)

    fork = awaitable(_Base._fork)
    machines = awaitable(_Base._machines)
    paused = awaitable(_Base._paused)
    machine = awaitable(_Base._machine)
    paused_machine = awaitable(_Base._paused_machine)
    prepare = awaitable(_Base._prepare)
    build_template = awaitable(_Base._build_template)
    templates = awaitable(_Base._templates)
    derive_template = awaitable(_Base._derive_template)
    remove_checkpoint = awaitable(_Base._remove_checkpoint)
    remove_template = awaitable(_Base._remove_template)
    volumes = awaitable(_Base._volumes)
    remove_volume = awaitable(_Base._remove_volume)
    create_network = awaitable(_Base._create_network)
    networks = awaitable(_Base._networks)
    remove_network = awaitable(_Base._remove_network)
    branch_network = awaitable(_Base._branch_network)
    pause_network = awaitable(_Base._pause_network)
    resume_network = awaitable(_Base._resume_network)
    move_network = awaitable(_Base._move_network)
    kill_network = awaitable(_Base._kill_network)
    snapshot_network = awaitable(_Base._snapshot_network)
    network_snapshots = awaitable(_Base._network_snapshots)
    fork_network_snapshot = awaitable(_Base._fork_network_snapshot)
    remove_network_snapshot = awaitable(_Base._remove_network_snapshot)
    submit = awaitable(_Base._submit)
    event_position = awaitable(_Base._event_position)
    quotas = awaitable(_Base._quotas)
    set_quota = awaitable(_Base._set_quota)
    set_permissions = awaitable(_Base._set_permissions)
    usage = awaitable(_Base._usage)
    set_secret = awaitable(_Base._set_secret)
    secrets = awaitable(_Base._secrets)
    remove_secret = awaitable(_Base._remove_secret)

    async def create_volume(
        self, name: str, source: str | os.PathLike[str] | None = None, *, size: int | None = None
    ) -> Volume:
        """Creates a volume of `size` bytes, empty or with a copy of `source`, which is a directory or a tar archive."""
        # asyncio has no file I/O, and archiving a directory may take long.
        with await asyncio.to_thread(open_archive, source) as archive:
            return volume_of(await self._api.upload(volume_path(name, size), archive))

    async def events(
        self, after: str | None = None, *, types: str | Iterable[str] = (), follow: bool = True
    ) -> AsyncGenerator[ClusterEvent, None]:
        """Yields the cluster's events after the ID `after`, or all retained ones if it is `0`.

        By default it begins when the iteration does. `types` are prefixes, such as `machine`. If the connection breaks, it
        reconnects and resumes. Events of the type `events.missed` report gaps. Without `follow`, it ends at the present.
        """
        cursor = EventCursor(after, types, follow=follow)
        while True:
            try:
                async with self._api.open("GET", cursor.path(), idle_timeout=IDLE_TIMEOUT_S) as response:
                    async for line in response:
                        if event := cursor.feed(line):
                            yield event
            except Error as error:
                if not cursor.can_resume(error):
                    raise
            if not follow:
                return
            await asyncio.sleep(cursor.next_delay())

    def job(self, id: str) -> AsyncJob:
        return AsyncJob(self._api, segment(id))

    def _new_machine(self, about: Mapping[str, Any]) -> AsyncMachine:
        return AsyncMachine(self._api, about)

    def _new_group(self, about: Iterable[Mapping[str, Any]]) -> AsyncMachines:
        return AsyncMachines(map(self._new_machine, about))


def _program(command: str | Sequence[str], env: Mapping[str, str] | None, cwd: str | None, user: str) -> dict[str, object]:
    variables = {name: str(value) for name, value in (env or {}).items()}
    return {"command": list(map(str, arguments_of(command))), "env": variables, "cwd": cwd, "user": user}


def _check_size(received: int) -> None:
    if received > RECEIVED_MAX:
        raise GuestError("the machine sent more than 1 GiB")


@contextlib.contextmanager
def _guest_errors() -> Iterator[None]:
    """Raises failures inside the guest as `GuestError`, as the blocking client does."""
    try:
        yield
    except Error as error:
        if isinstance(error, GuestError) or error.code not in ("GUEST", "PROGRAM_NOT_STARTED", "UNKNOWN_FILE"):
            raise
        raise GuestError(error.message, errno.ENOENT if error.code == "UNKNOWN_FILE" else 0) from None
