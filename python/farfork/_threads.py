"""Runs calls of the blocking client in threads, and interrupts them."""

import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from typing import TypeVar

S = TypeVar("S")
T = TypeVar("T")
# Time that interrupted calls get for their cleanup after Ctrl-C.
CLEANUP_S = 1.0


class Interrupted(BaseException):
    """Raised in a thread of `map_in_threads`, as `KeyboardInterrupt` is in the main thread."""


class _Worker:
    """The interruption of one thread. It is raised once, so that the thread's cleanup can still make requests."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._is_pending = False
        self._wakers: list[Callable[[], object]] = []

    def interrupt(self) -> None:
        with self._lock:
            self._is_pending = True
            for wake in self._wakers:
                # The connection may have ended already.
                with contextlib.suppress(OSError):
                    wake()

    @contextlib.contextmanager
    def waiting(self, wake: Callable[[], object]) -> Iterator[None]:
        with self._lock:
            self._wakers.append(wake)
        try:
            self._raise_if_pending()
            yield
        except Exception:
            self._raise_if_pending()
            raise
        else:
            self._raise_if_pending()
        finally:
            with self._lock:
                self._wakers.remove(wake)

    def _raise_if_pending(self) -> None:
        if self._is_pending:
            self._is_pending = False
            raise Interrupted


_worker: ContextVar[_Worker | None] = ContextVar("worker", default=None)


def interruptible(wake: Callable[[], object]) -> contextlib.AbstractContextManager[None]:
    """Marks a wait that `wake` ends early. If the thread is interrupted, the wait raises `Interrupted`."""
    worker = _worker.get()
    return worker.waiting(wake) if worker else contextlib.nullcontext()


def map_in_threads(work: Callable[[S], T], items: Sequence[S], at_once: int) -> list[T]:
    """Returns the results of `work` in order. The first exception interrupts the other calls."""
    if at_once < 1:
        raise ValueError("at_once must be positive")
    if not items:
        return []

    waiting = deque(enumerate(items))
    results: dict[int, T] = {}
    errors: list[BaseException] = []
    is_over = threading.Event()

    def run(worker: _Worker) -> None:
        _worker.set(worker)
        while not is_over.is_set():
            try:
                index, item = waiting.popleft()
            except IndexError:
                return

            try:
                results[index] = work(item)
            except BaseException as error:
                errors.append(error)
            if errors or len(results) == len(items):
                is_over.set()

    # Daemon threads, because a function that waits for something else must not keep the program from exiting.
    workers = [_Worker() for _ in items[:at_once]]
    threads = [threading.Thread(target=run, args=(worker,), daemon=True) for worker in workers]
    try:
        try:
            for thread in threads:
                thread.start()
            with interruptible(is_over.set):
                is_over.wait()
        finally:
            is_over.set()
            for worker in workers:
                worker.interrupt()
    except BaseException:
        deadline = time.monotonic() + CLEANUP_S
        for thread in filter(threading.Thread.is_alive, threads):
            thread.join(max(0, deadline - time.monotonic()))
        raise

    for thread in threads:
        thread.join()
    if errors:
        raise errors[0]
    return [results[index] for index in range(len(items))]
