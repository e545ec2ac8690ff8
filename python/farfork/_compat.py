"""Substitutes for the parts of the standard library that Python 3.10 lacks."""

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Generic, TypeVar

__all__ = ["Self", "Unpack", "time_limit", "tomllib"]

if sys.version_info >= (3, 11):
    from asyncio import timeout as time_limit
    from typing import Self, Unpack

    import tomllib
else:
    import tomli as tomllib

    if TYPE_CHECKING:
        from typing_extensions import Self, Unpack
    else:
        Self = TypeVar("Self")

        class Unpack(Generic[TypeVar("T")]):
            """Has a meaning only for type checkers."""

    @contextlib.asynccontextmanager
    async def time_limit(seconds: float | None) -> AsyncIterator[None]:
        """Cancels the block after this time, and then raises TimeoutError."""
        task = asyncio.current_task()
        if seconds is None or task is None:
            yield
            return

        has_expired = False

        def expire() -> None:
            nonlocal has_expired
            has_expired = True
            task.cancel()

        timer = asyncio.get_running_loop().call_later(seconds, expire)
        try:
            yield
        except asyncio.CancelledError:
            if has_expired:
                raise TimeoutError from None
            raise
        finally:
            timer.cancel()
