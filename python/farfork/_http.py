"""HTTP requests to a node, over its Unix socket or HTTPS. Each request has its own connection, so threads need no lock."""

import contextlib
import http.client
import itertools
import json
import os
import socket
import ssl
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterable, Callable, Generator, Iterator, Mapping
from dataclasses import dataclass
from typing import IO, Any, TypeVar
from urllib.parse import quote, urlencode, urlsplit

from ._address import default_address
from ._compat import Self
from ._errors import Error
from ._threads import interruptible

T = TypeVar("T")
CONNECT_TIMEOUT_S = 30
PIECE_SIZE = 256 << 10
# Size up to which a body is sent without waiting for the node to ask for it.
EAGER_BYTES_MAX = 32 << 10


def segment(text: str) -> str:
    return quote(text, safe="")


def query(**parameters: object) -> str:
    """Returns a query string with the parameters that are not None."""
    text = urlencode(without_none(parameters), quote_via=quote)
    return text and f"?{text}"


def without_none(fields: Mapping[str, object]) -> dict[str, object]:
    return {name: value for name, value in fields.items() if value is not None}


def error_of(body: Mapping[str, Any]) -> Error:
    error = Error(body["code"], body["message"], body["remedy"])
    error.errno = body.get("errno") or 0
    return error


def refusal(status: int, content: bytes) -> Error:
    try:
        return error_of(json.loads(content)["error"])
    except (ValueError, KeyError, TypeError):
        return Error("NO_ANSWER", f"HTTP {status} response is not from a farfork node", "check the address")


@dataclass(frozen=True)
class Request:
    """An encoded request."""

    start: bytes
    """The head, followed by the body if that is small."""
    held_back: Iterator[bytes] | None = None
    """The pieces of a larger body, to be sent after the status 100."""


class Endpoint(ABC):
    """The address of a node and the credentials for it. Subclasses do the I/O."""

    def __init__(self, where: str | os.PathLike[str] | None, token: str | None, ca: str | None) -> None:
        where = os.fspath(where or default_address())
        if "://" in where and not where.startswith("https://"):
            raise ValueError("invalid node address: expected the path of a Unix socket or https://HOST:PORT")
        self._where = where
        self._tls = ssl.create_default_context(cafile=ca) if "://" in where else None
        token = (token or "").strip().removeprefix("\ufeff").replace("e2b_", "ffuser_", 1)
        if not (token.isascii() and token.isprintable()):
            raise ValueError("the token contains invalid characters")
        self._credentials = f"Authorization: Bearer {token}\r\n" if token else ""

    @abstractmethod
    async def call(self, method: str, path: str, **body: object) -> Any:
        """Sends a request with a JSON body, omitting fields that are None, and returns the parsed response."""

    @abstractmethod
    def follow(
        self, path: str, body: object = None, file: IO[bytes] | None = None, *, timeout: float | None = None
    ) -> contextlib.AbstractAsyncContextManager[AsyncIterable[bytes]]:
        """Opens the lines of a response: to a POST request with `body` and then `file`, or without a body to a GET.

        `timeout` limits the whole response.
        """

    @abstractmethod
    def download(self, path: str) -> contextlib.AbstractAsyncContextManager[AsyncIterable[bytes]]:
        """Opens the pieces of the response to a GET request."""

    @abstractmethod
    async def upload(self, path: str, file: IO[bytes]) -> Any:
        """Sends a file as the body of a PUT request, and returns the parsed response."""

    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...

    @abstractmethod
    async def run_blocking(self, work: Callable[[], T]) -> T:
        """Calls a function that may block for long, such as one that reads files."""

    def _request(self, method: str, path: str, body: object, file: IO[bytes] | None) -> Request:
        """Encodes a request. If it has both a JSON body and a file, a line break separates them."""
        has_json = method in ("POST", "PUT") and (file is None or body is not None)
        content = json.dumps(body).encode() if has_json else b""
        file_size = file.seek(0, os.SEEK_END) if file else 0
        if content and file_size:
            content += b"\n"

        size = len(content) + file_size
        pieces = itertools.chain([content], _pieces_of(file) if file else ())
        head = (
            f"{method} {path} HTTP/1.1\r\nHost: farfork\r\nConnection: close\r\nContent-Length: {size}\r\n{self._credentials}"
        )
        if size <= EAGER_BYTES_MAX:
            return Request(f"{head}\r\n".encode() + b"".join(pieces))

        # A node that refuses a request closes the connection, and a failed write would discard its response.
        return Request(f"{head}Expect: 100-continue\r\n\r\n".encode(), pieces)

    def _unreachable(self, error: Exception) -> Error:
        remedy = "start a node, or pass the address of another"
        return Error("UNREACHABLE", f"cannot connect to a node at {self._where}: {str(error) or 'timed out'}", remedy)

    def _no_response(self, error: Exception) -> Error:
        code = "DEADLINE_EXCEEDED" if isinstance(error, TimeoutError) else "NO_ANSWER"
        remedy = "check whether the request took effect before retrying"
        return Error(code, f"no response from {self._where}: {str(error) or 'timed out'}", remedy)


class Node(Endpoint):
    """An endpoint with blocking I/O. Its coroutines never suspend."""

    async def call(self, method: str, path: str, **body: object) -> Any:
        return self.request(method, path, **body)

    def follow(
        self, path: str, body: object = None, file: IO[bytes] | None = None, *, timeout: float | None = None
    ) -> contextlib.AbstractAsyncContextManager[AsyncIterable[bytes]]:
        return _AsAsync(self.lines(path, body, file=file, timeout=timeout))

    def download(self, path: str) -> contextlib.AbstractAsyncContextManager[AsyncIterable[bytes]]:
        return _AsAsync(self._exchange("GET", path))

    async def upload(self, path: str, file: IO[bytes]) -> Any:
        return json.loads(b"".join(self._exchange("PUT", path, file=file)))

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    async def run_blocking(self, work: Callable[[], T]) -> T:
        return work()

    def request(self, method: str, path: str, **body: object) -> Any:
        return json.loads(b"".join(self._exchange(method, path, without_none(body))))

    def lines(
        self,
        path: str,
        body: object = None,
        *,
        file: IO[bytes] | None = None,
        timeout: float | None = None,
        idle_timeout: float | None = None,
    ) -> Generator[bytes, None, None]:
        """Yields the lines of a response, as `follow` does."""
        method = "GET" if body is None else "POST"
        rest = b""
        exchange = self._exchange(method, path, body, file, timeout, idle_timeout, is_interruptible=True)
        with contextlib.closing(exchange) as pieces:
            for piece in pieces:
                *lines, rest = (rest + piece).split(b"\n")
                yield from lines

    def _exchange(
        self,
        method: str,
        path: str,
        body: object = None,
        file: IO[bytes] | None = None,
        timeout: float | None = None,
        idle_timeout: float | None = None,
        *,
        is_interruptible: bool = False,
    ) -> Generator[bytes, None, None]:
        """Sends a request, and yields the pieces of the response's body. Closing the generator closes the connection.

        `timeout` limits the whole response, or else `idle_timeout` each wait for a part of it. Only streams are interruptible:
        a fork or a kill that is abandoned would leave machines behind.
        """
        request = self._request(method, path, body, file)
        with (
            self._connect() as stream,
            interruptible(lambda: _disconnect(stream)) if is_interruptible else contextlib.nullcontext(),
            http.client.HTTPResponse(stream) as response,
        ):
            deadline = None if timeout is None else time.monotonic() + timeout
            try:
                stream.settimeout(idle_timeout if deadline is None else _time_left(deadline))
                _send(request, stream, response)

                response.begin()
                if response.status >= 300:
                    raise refusal(response.status, response.read())

                while piece := response.read1(PIECE_SIZE):
                    yield piece
                    if deadline is not None:
                        stream.settimeout(_time_left(deadline))
                if response.length:
                    raise http.client.HTTPException("the connection was closed before the end of the response")
            except (OSError, http.client.HTTPException) as error:
                raise self._no_response(error) from error

    def _connect(self) -> socket.socket:
        try:
            with contextlib.ExitStack() as unless_connected:
                if self._tls:
                    url = urlsplit(self._where)
                    stream = socket.create_connection((url.hostname, url.port or 443), CONNECT_TIMEOUT_S)
                    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    stream = self._tls.wrap_socket(stream, server_hostname=url.hostname)
                    stream.settimeout(None)
                else:
                    stream = unless_connected.enter_context(socket.socket(socket.AF_UNIX))
                    stream.connect(self._where)
                unless_connected.pop_all()
                return stream
        except OSError as error:
            raise self._unreachable(error) from error


class _AsAsync:
    """Adapts a generator to `async with` and `async for`. An async generator would register with a running event loop."""

    def __init__(self, items: Generator[bytes, None, None]) -> None:
        self._items = items

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self._items.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        if (item := next(self._items, None)) is None:
            raise StopAsyncIteration
        return item


def _send(request: Request, stream: socket.socket, response: http.client.HTTPResponse) -> None:
    stream.sendall(request.start)
    if request.held_back is None:
        return

    # The status is only peeked at, since `HTTPResponse.begin` skips a 100 and reads any other.
    expected = b"HTTP/1.1 100"
    if not expected.startswith(response.fp.peek()[: len(expected)]):
        return

    # If the node fails meanwhile, it closes the connection after a response that has the reason.
    with contextlib.suppress(ConnectionError, ssl.SSLEOFError):
        for piece in request.held_back:
            stream.sendall(piece)


def _disconnect(stream: socket.socket) -> None:
    # The method of a TLS socket would also discard the session that another thread is reading from.
    socket.socket.shutdown(stream, socket.SHUT_RDWR)


def _pieces_of(file: IO[bytes]) -> Iterator[bytes]:
    file.seek(0)
    while piece := file.read(PIECE_SIZE):
        yield piece


def _time_left(deadline: float) -> float:
    if (left := deadline - time.monotonic()) <= 0:
        raise TimeoutError
    return left
