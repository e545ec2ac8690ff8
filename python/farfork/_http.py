"""HTTP requests to a node, over its Unix socket or HTTPS. Each request has its own connection, so threads need no lock."""

import contextlib
import http.client
import json
import os
import socket
import ssl
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterable, Callable, Generator, Iterator, Mapping
from typing import IO, Any, TypeVar
from urllib.parse import quote, urlencode, urlsplit

from ._address import default_address
from ._compat import Self
from ._errors import Error

T = TypeVar("T")
CONNECT_TIMEOUT_S = 30


def segment(text: str) -> str:
    return quote(text, safe="")


def query(**parameters: object) -> str:
    """Returns a query string with the parameters that are not None."""
    text = urlencode(without_none(parameters), quote_via=quote)
    return text and f"?{text}"


def without_none(fields: Mapping[str, object]) -> dict[str, object]:
    return {name: value for name, value in fields.items() if value is not None}


def error_of(body: Mapping[str, Any]) -> Error:
    return Error(body["code"], body["message"], body["remedy"])


def refusal(status: int, content: bytes) -> Error:
    try:
        return error_of(json.loads(content)["error"])
    except (ValueError, KeyError, TypeError):
        return Error("NO_ANSWER", f"HTTP {status} response is not from a farfork node", "check the address")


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
        self, path: str, body: object = None, file: IO[bytes] | None = None
    ) -> contextlib.AbstractAsyncContextManager[AsyncIterable[bytes]]:
        """Opens the lines of a response: to a POST request with `body` and then `file`, or without a body to a GET."""

    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...

    @abstractmethod
    async def run_blocking(self, work: Callable[[], T]) -> T:
        """Calls a function that may block for long, such as one that reads files."""

    def _request(
        self,
        method: str,
        path: str,
        body: object,
        upgrade: str | None = None,
        file_size: int | None = None,
        expect: bool = False,
    ) -> bytes:
        """Encodes a request. The content of a file must be sent after it: with `expect`, after the status 100."""
        has_json = method in ("POST", "PUT") and not upgrade and (file_size is None or body is not None)
        content = json.dumps(body).encode() if has_json else b""
        content += b"\n" if content and file_size else b""
        connection = f"upgrade\r\nUpgrade: {upgrade}" if upgrade else "close"
        head = f"{method} {path} HTTP/1.1\r\nHost: farfork\r\nConnection: {connection}\r\n"
        head += "Expect: 100-continue\r\n" if expect else ""
        return f"{head}Content-Length: {len(content) + (file_size or 0)}\r\n{self._credentials}\r\n".encode() + content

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
        self, path: str, body: object = None, file: IO[bytes] | None = None
    ) -> contextlib.AbstractAsyncContextManager[AsyncIterable[bytes]]:
        return _Lines(self.lines(path, body, file=file))

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    async def run_blocking(self, work: Callable[[], T]) -> T:
        return work()

    def request(self, method: str, path: str, **body: object) -> Any:
        with self.open(method, path, without_none(body)) as (response, _):
            return json.loads(response.read())

    def upload(self, path: str, file: IO[bytes]) -> Any:
        """Sends a file as the body of a PUT request, and returns the parsed response."""
        with self.open("PUT", path, file=file) as (response, _):
            return json.loads(response.read())

    def lines(
        self, path: str, body: object = None, *, file: IO[bytes] | None = None, timeout: float | None = None
    ) -> Generator[bytes, None, None]:
        """Yields the lines of a response. `timeout` limits each wait for more of them."""
        with self.open("GET" if body is None else "POST", path, body, file=file, timeout=timeout) as (response, _):
            # `readline` would mistake a truncated response for a complete one.
            rest = b""
            while piece := response.read1(1 << 20):
                *lines, rest = (rest + piece).split(b"\n")
                yield from lines

    @contextlib.contextmanager
    def open(
        self,
        method: str,
        path: str,
        body: object = None,
        upgrade: str | None = None,
        file: IO[bytes] | None = None,
        timeout: float | None = None,
    ) -> Iterator[tuple[http.client.HTTPResponse, socket.socket]]:
        file_size = os.fstat(file.fileno()).st_size if file else None
        request = self._request(method, path, body, upgrade, file_size)
        with self._connect() as stream, http.client.HTTPResponse(stream) as response:
            try:
                if timeout is not None:
                    stream.settimeout(timeout)
                stream.sendall(request)
                if file and file_size:
                    # A node that refuses the request may close the connection early, after its response.
                    with contextlib.suppress(ConnectionError):
                        stream.sendfile(file)
                response.begin()
                if response.status >= 300:
                    raise refusal(response.status, response.read())
                yield response, stream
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


class _Lines:
    """Adapts blocking lines to `async with` and `async for`. An async generator would register with a running event loop."""

    def __init__(self, lines: Generator[bytes, None, None]) -> None:
        self._lines = lines

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self._lines.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        if (line := next(self._lines, None)) is None:
            raise StopAsyncIteration
        return line
