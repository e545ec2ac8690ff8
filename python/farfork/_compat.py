"""Substitutes for the parts of the standard library that Python 3.10 lacks, so that the client needs no dependencies there."""

import asyncio
import contextlib
import json
import re
import sys
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any, Generic, TypeVar

__all__ = ["Self", "Unpack", "parse_contexts", "time_limit"]

if sys.version_info >= (3, 11):
    from asyncio import timeout as time_limit
    from typing import Self, Unpack

    from tomllib import loads as parse_contexts
else:
    if TYPE_CHECKING:
        from typing_extensions import Self, Unpack
    else:
        Self = TypeVar("Self")

        class Unpack(Generic[TypeVar("T")]):
            """Has a meaning only for type checkers."""

    _STRING = r"""(?:"(?:[^"\\]|\\.)*"|'[^']*')"""
    _KEY = rf"(?:[\w-]+|{_STRING})"
    _PATH = rf"{_KEY}(?:\s*\.\s*{_KEY})*"
    # `farfork context` uses triple quotes for a string that has both kinds of quotes.
    _VALUE = rf"""(?:'{{3}}.*?'{{3}}|"{{3}}.*?"{{3}}|{_STRING})"""
    _ARRAY = rf"\[(?:{_STRING}|[\s,]|#.*\n)*\]"
    _HEADER = rf"\[\s*(?P<table>{_PATH})\s*\]"
    _PAIR = rf"(?P<key>{_PATH})\s*=\s*(?:(?P<value>{_VALUE})|{_ARRAY})"
    _STATEMENT = re.compile(rf"\s*(?:{_HEADER}|{_PAIR})?[ \t\r]*(?:#.*)?(?:\n|\Z)")

    def parse_contexts(text: str) -> dict[str, Any]:
        """Parses the subset of TOML that `farfork context` writes, and leaves out its arrays. Raises ValueError."""
        root: dict[str, Any] = {}
        table = root
        position = 0
        while position < len(text):
            found = _STATEMENT.match(text, position)
            if not found:
                raise ValueError("invalid or unsupported TOML")
            position = found.end()

            if found["table"]:
                table = _subtable(root, re.findall(_KEY, found["table"]))
            elif found["value"]:
                *parents, key = re.findall(_KEY, found["key"])
                _subtable(table, parents)[_unquote(key)] = _unquote(found["value"])
        return root

    def _subtable(table: dict[str, Any], keys: list[str]) -> dict[str, Any]:
        for key in keys:
            table = table.setdefault(_unquote(key), {})
            if not isinstance(table, dict):
                raise ValueError("a string is used as a table")
        return table

    def _unquote(text: str) -> str:
        if text[0] not in "'\"":
            return text

        content = text[3:-3] if text.startswith(text[0] * 3) else text[1:-1]
        if text[0] == "'":
            return content
        return re.sub(r"\\(?:u.{4}|.)", lambda escape: str(json.loads(f'"{escape[0]}"')), content)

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
