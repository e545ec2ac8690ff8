"""HTTP requests on asyncio's streams. Each request has its own connection, which cancellation closes."""

import asyncio
import contextlib
import http.client
import io
import json
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable, Iterator
from typing import IO, Any, TypeVar
from urllib.parse import urlsplit

from ._compat import Self, time_limit
from ._http import CONNECT_TIMEOUT_S, PIECE_SIZE, Endpoint, refusal, without_none

T = TypeVar("T")


class Response:
    """An HTTP/1.1 response. Iterating over it yields the lines of its body."""

    def __init__(self, reader: asyncio.StreamReader, timeout: float | None, idle_timeout: float | None) -> None:
        self._reader, self._idle_timeout = reader, idle_timeout
        self._deadline = None if timeout is None else asyncio.get_running_loop().time() + timeout
        self._is_chunked = False
        # Bytes left in the chunk or the body. None if the body ends with the connection.
        self._left: int | None = None
        self._lines: deque[bytes] = deque()
        self._rest = b""

    async def begin(self) -> int:
        """Reads the head, and returns the status."""
        async with self._timeout():
            status, _, fields = (await self._reader.readuntil(b"\r\n\r\n")).partition(b"\r\n")
        headers = http.client.parse_headers(io.BytesIO(fields))
        self._is_chunked = headers.get("Transfer-Encoding", "").lower() == "chunked"
        if self._is_chunked or "Content-Length" in headers:
            self._left = 0 if self._is_chunked else _number(headers["Content-Length"], 10)
        return _number(status.partition(b" ")[2][:3], 10)

    async def read_some(self) -> bytes:
        """Returns the next piece of the body, which is empty at its end."""
        async with self._timeout():
            if self._left is None:
                return await self._reader.read(PIECE_SIZE)
            if self._is_chunked and not self._left:
                # The previous chunk's data is followed by a line break.
                line = (await self._reader.readuntil()).strip() or await self._reader.readuntil()
                self._left = _number(line.partition(b";")[0], 16)
                self._is_chunked = self._left > 0
            piece = await self._reader.read(min(self._left, PIECE_SIZE))
        if self._left and not piece:
            raise http.client.HTTPException("the connection was closed before the end of the response")
        self._left -= len(piece)
        return piece

    async def pieces(self) -> AsyncGenerator[bytes, None]:
        while piece := await self.read_some():
            yield piece

    async def read(self) -> bytes:
        return b"".join([piece async for piece in self.pieces()])

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        while not self._lines:
            if not (piece := await self.read_some()):
                raise StopAsyncIteration
            *lines, self._rest = (self._rest + piece).split(b"\n")
            self._lines.extend(lines)
        return self._lines.popleft()

    def _timeout(self) -> contextlib.AbstractAsyncContextManager[object]:
        if self._deadline is None:
            return time_limit(self._idle_timeout)
        return time_limit(self._deadline - asyncio.get_running_loop().time())


class AsyncNode(Endpoint):
    """An endpoint with asyncio's I/O."""

    async def call(self, method: str, path: str, **body: object) -> Any:
        async with self.open(method, path, without_none(body)) as response:
            return json.loads(await response.read())

    def follow(
        self, path: str, body: object = None, file: IO[bytes] | None = None, *, timeout: float | None = None
    ) -> contextlib.AbstractAsyncContextManager[Response]:
        return self.open("GET" if body is None else "POST", path, body, file=file, timeout=timeout)

    @contextlib.asynccontextmanager
    async def download(self, path: str) -> AsyncIterator[AsyncIterable[bytes]]:
        async with self.open("GET", path) as response, contextlib.aclosing(response.pieces()) as pieces:
            yield pieces

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def run_blocking(self, work: Callable[[], T]) -> T:
        return await asyncio.to_thread(work)

    async def upload(self, path: str, file: IO[bytes]) -> Any:
        async with self.open("PUT", path, file=file) as response:
            return json.loads(await response.read())

    @contextlib.asynccontextmanager
    async def open(
        self,
        method: str,
        path: str,
        body: object = None,
        *,
        file: IO[bytes] | None = None,
        timeout: float | None = None,
        idle_timeout: float | None = None,
    ) -> AsyncIterator[Response]:
        """Sends a request. `timeout` limits the whole response, or else `idle_timeout` each wait for a part of it."""
        request = self._request(method, path, body, file)
        reader, writer = await self._connect()
        try:
            writer.write(request.start)
            response = Response(reader, timeout, idle_timeout)
            if (status := await response.begin()) == http.client.CONTINUE and request.held_back:
                await _send(request.held_back, writer)
                status = await response.begin()
            if status >= 300:
                raise refusal(status, await response.read())
            yield response
        except (OSError, EOFError, asyncio.LimitOverrunError, http.client.HTTPException) as error:
            raise self._no_response(error) from error
        finally:
            writer.transport.abort()

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        try:
            async with time_limit(CONNECT_TIMEOUT_S):
                if not self._tls:
                    return await asyncio.open_unix_connection(self._where)
                url = urlsplit(self._where)
                return await asyncio.open_connection(url.hostname, url.port or 443, ssl=self._tls)
        except OSError as error:
            raise self._unreachable(error) from error


async def _send(pieces: Iterator[bytes], writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(ConnectionError):
        for piece in pieces:
            writer.write(piece)
            await writer.drain()
            # `drain` does not suspend while the node keeps up.
            await asyncio.sleep(0)


def _number(text: str | bytes, base: int) -> int:
    with contextlib.suppress(ValueError):
        if (number := int(text, base)) >= 0:
            return number
    raise http.client.HTTPException("invalid HTTP response")
