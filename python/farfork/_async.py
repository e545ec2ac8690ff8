"""The asyncio client."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from typing import Any, TypeVar

from ._async_http import AsyncNode
from ._client import BaseClient
from ._compat import Self, Unpack
from ._errors import Error
from ._events import IDLE_TIMEOUT_S, ClusterEvent, EventCursor
from ._http import segment
from ._jobs import ResultReader, TaskResult, in_task_order
from ._machines import BaseMachine, Terms, kill_all
from ._methods import awaitable

T = TypeVar("T")


class AsyncMachine(BaseMachine[AsyncNode]):
    """A microVM. When used in `async with`, it is killed on exit."""

    run = awaitable(BaseMachine[AsyncNode]._run)
    start = awaitable(BaseMachine[AsyncNode]._start)
    eval = awaitable(BaseMachine[AsyncNode]._eval)
    read = awaitable(BaseMachine[AsyncNode]._read)
    write = awaitable(BaseMachine[AsyncNode]._write)
    info = awaitable(BaseMachine[AsyncNode]._info)
    set_lifetime = awaitable(BaseMachine[AsyncNode]._set_lifetime)
    attach_volumes = awaitable(BaseMachine[AsyncNode]._attach_volumes)
    detach_volumes = awaitable(BaseMachine[AsyncNode]._detach_volumes)
    pause = awaitable(BaseMachine[AsyncNode]._pause)
    resume = awaitable(BaseMachine[AsyncNode]._resume)
    restart = awaitable(BaseMachine[AsyncNode]._restart)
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

    async def _for_each(
        self, machines: Sequence[AsyncMachine], work: Callable[[AsyncMachine], Coroutine[Any, Any, None]]
    ) -> None:
        await AsyncMachines(machines).map(work)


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
        """Yields results in the order in which their tasks finish. After the last, may raise `IncompleteResultsError`."""
        reader = ResultReader()
        async with self._api.follow(f"/v1/jobs/{self.id}/results?follow=true") as lines:
            async for line in lines:
                if line:
                    yield reader.read(line)
        reader.finish()

    async def results(self) -> list[TaskResult]:
        """Waits for all results, and returns them in the order of the inputs."""
        with in_task_order() as results:
            async for result in self:
                results.append(result)
        return results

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
    create_volume = awaitable(_Base._create_volume)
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
    checkpoint_network = awaitable(_Base._checkpoint_network)
    rollback_network = awaitable(_Base._rollback_network)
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
