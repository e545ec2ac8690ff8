"""The blocking client."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Coroutine, Generator, Iterable, Iterator, Mapping, Sequence
from typing import Any, TypeVar

from ._client import BaseClient
from ._compat import Self, Unpack
from ._errors import Error
from ._events import IDLE_TIMEOUT_S, ClusterEvent, EventCursor
from ._http import Node, segment
from ._jobs import ResultReader, TaskResult, in_task_order
from ._machines import BaseMachine, Terms, kill_all
from ._methods import blocking, complete
from ._threads import map_in_threads

T = TypeVar("T")


class Machine(BaseMachine[Node]):
    """A microVM. When used as a context manager, it is killed on exit."""

    # `eval` returns at its timeout, even if the code ignores the interrupt.
    _EVAL_GRACE_S = 0

    run = blocking(BaseMachine[Node]._run)
    start = blocking(BaseMachine[Node]._start)
    eval = blocking(BaseMachine[Node]._eval)
    read = blocking(BaseMachine[Node]._read)
    write = blocking(BaseMachine[Node]._write)
    info = blocking(BaseMachine[Node]._info)
    set_lifetime = blocking(BaseMachine[Node]._set_lifetime)
    attach_volumes = blocking(BaseMachine[Node]._attach_volumes)
    detach_volumes = blocking(BaseMachine[Node]._detach_volumes)
    pause = blocking(BaseMachine[Node]._pause)
    resume = blocking(BaseMachine[Node]._resume)
    restart = blocking(BaseMachine[Node]._restart)
    snapshot = blocking(BaseMachine[Node]._snapshot)
    set_networks = blocking(BaseMachine[Node]._set_networks)
    diff = blocking(BaseMachine[Node]._diff)
    merge = blocking(BaseMachine[Node]._merge)
    adopt = blocking(BaseMachine[Node]._adopt)
    checkpoint = blocking(BaseMachine[Node]._checkpoint)
    rollback = blocking(BaseMachine[Node]._rollback)
    log = blocking(BaseMachine[Node]._log)
    claim = blocking(BaseMachine[Node]._claim)
    record = blocking(BaseMachine[Node]._record)
    move = blocking(BaseMachine[Node]._move)
    kill = blocking(BaseMachine[Node]._kill)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def branch(self, count: int = 1, *, vary: Mapping[str, Iterable[Any]] | None = None, **terms: Unpack[Terms]) -> Machines:
        """Forks the running machine: `count` children for each combination of the values in `vary`.

        A child's values are in `child.varied`. Programs started in the child also get them as environment variables: strings
        unchanged, other values as JSON.
        """
        return Machines(complete(self._branch(count, vary or {}, terms)))

    def lineage(self) -> list[Machine]:
        """Returns the machine's ancestors through branches, oldest first, followed by the machine itself."""
        return [*complete(self._lineage())]

    async def _for_each(self, machines: Sequence[Machine], work: Callable[[Machine], Coroutine[Any, Any, None]]) -> None:
        Machines(machines).map(lambda machine: complete(work(machine)))


class Machines(tuple[Machine, ...]):
    """A group of machines in one cluster. When used as a context manager, all of them are killed on exit."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def map(self, work: Callable[[Machine], T], *, at_once: int = 32) -> list[T]:
        """Calls `work` for each machine, in up to `at_once` threads, and returns the results in order.

        Ctrl-C or the first exception interrupts the other calls, which kills the programs of their `run`. That exception is
        raised when they have ended, and `KeyboardInterrupt` within a second.
        """
        return map_in_threads(work, self, at_once)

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
        complete(kill_all(self))


class Job:
    """A submitted job. It keeps running after this program exits."""

    def __init__(self, via: Node, id: str) -> None:
        self._api, self.id = via, id

    def __iter__(self) -> Iterator[TaskResult]:
        """Yields results in the order in which their tasks finish. After the last, may raise `IncompleteResultsError`."""
        reader = ResultReader()
        for line in filter(None, self._api.lines(f"/v1/jobs/{self.id}/results?follow=true")):
            yield reader.read(line)
        reader.finish()

    def results(self) -> list[TaskResult]:
        """Waits for all results, and returns them in the order of the inputs."""
        with in_task_order() as results:
            results.extend(self)
        return results

    def cancel(self) -> None:
        self._api.request("POST", f"/v1/jobs/{self.id}/cancel")


_Base = BaseClient[Node, Machine, Machines, Job]


class Client(_Base):
    """A client for a node and, through it, the node's cluster. Thread-safe.

    `where` is the path of a node's Unix socket, or `https://HOST:PORT`. By default it is FARFORK_SOCKET, or else the default
    socket of `farfork node` if that exists, or else the socket of `farfork up`. HTTPS requires a user's `token`, and a `ca`
    file unless the system trusts the node's certificate.
    """

    def __init__(self, where: str | os.PathLike[str] | None = None, *, token: str | None = None, ca: str | None = None) -> None:
        self._api = Node(where, token, ca)

    fork = blocking(_Base._fork)
    machines = blocking(_Base._machines)
    paused = blocking(_Base._paused)
    machine = blocking(_Base._machine)
    paused_machine = blocking(_Base._paused_machine)
    prepare = blocking(_Base._prepare)
    build_template = blocking(_Base._build_template)
    templates = blocking(_Base._templates)
    derive_template = blocking(_Base._derive_template)
    remove_checkpoint = blocking(_Base._remove_checkpoint)
    remove_template = blocking(_Base._remove_template)
    create_volume = blocking(_Base._create_volume)
    volumes = blocking(_Base._volumes)
    remove_volume = blocking(_Base._remove_volume)
    create_network = blocking(_Base._create_network)
    networks = blocking(_Base._networks)
    remove_network = blocking(_Base._remove_network)
    branch_network = blocking(_Base._branch_network)
    pause_network = blocking(_Base._pause_network)
    resume_network = blocking(_Base._resume_network)
    move_network = blocking(_Base._move_network)
    kill_network = blocking(_Base._kill_network)
    checkpoint_network = blocking(_Base._checkpoint_network)
    rollback_network = blocking(_Base._rollback_network)
    snapshot_network = blocking(_Base._snapshot_network)
    network_snapshots = blocking(_Base._network_snapshots)
    fork_network_snapshot = blocking(_Base._fork_network_snapshot)
    remove_network_snapshot = blocking(_Base._remove_network_snapshot)
    submit = blocking(_Base._submit)
    event_position = blocking(_Base._event_position)
    quotas = blocking(_Base._quotas)
    set_quota = blocking(_Base._set_quota)
    set_permissions = blocking(_Base._set_permissions)
    usage = blocking(_Base._usage)
    set_secret = blocking(_Base._set_secret)
    secrets = blocking(_Base._secrets)
    remove_secret = blocking(_Base._remove_secret)

    def events(
        self, after: str | None = None, *, types: str | Iterable[str] = (), follow: bool = True
    ) -> Generator[ClusterEvent, None, None]:
        """Yields the cluster's events after the ID `after`, or all retained ones if it is `0`.

        By default it begins when the iteration does. `types` are prefixes, such as `machine`. If the connection breaks, it
        reconnects and resumes. Events of the type `events.missed` report gaps. Without `follow`, it ends at the present.
        """
        cursor = EventCursor(after, types, follow=follow)
        while True:
            try:
                yield from filter(None, map(cursor.feed, self._api.lines(cursor.path(), idle_timeout=IDLE_TIMEOUT_S)))
            except Error as error:
                if not cursor.can_resume(error):
                    raise
            if not follow:
                return
            time.sleep(cursor.next_delay())

    def job(self, id: str) -> Job:
        return Job(self._api, segment(id))

    def _new_machine(self, about: Mapping[str, Any]) -> Machine:
        return Machine(self._api, about)

    def _new_group(self, about: Iterable[Mapping[str, Any]]) -> Machines:
        return Machines(map(self._new_machine, about))
