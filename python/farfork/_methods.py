"""Publishes the shared operations as methods of the two clients.

Each operation is written once, as a coroutine. With a blocking endpoint it never suspends, so it needs no event loop.
"""

import functools
from collections.abc import Callable, Coroutine
from typing import Any, ParamSpec, TypeVar, cast

P = ParamSpec("P")
T = TypeVar("T")


def complete(operation: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that never suspends, and returns its value."""
    try:
        operation.send(None)
    except StopIteration as stop:
        return cast(T, stop.value)
    operation.close()
    raise RuntimeError("an operation of the blocking client has suspended")


def blocking(operation: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, T]:
    def method(*args: P.args, **kwargs: P.kwargs) -> T:
        return complete(operation(*args, **kwargs))

    _describe(method, operation)
    return method


def awaitable(operation: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    async def method(*args: P.args, **kwargs: P.kwargs) -> T:
        return await operation(*args, **kwargs)

    _describe(method, operation)
    return method


def _describe(method: Callable[..., object], operation: Callable[..., object]) -> None:
    """Gives a method the operation's signature and documentation, under its public name."""
    functools.update_wrapper(method, operation)
    method.__name__ = method.__qualname__ = operation.__name__.removeprefix("_")
