"""HTTP requests to a node, over its Unix socket or HTTPS. Each request has its own connection, so threads need no lock."""

import contextlib
import http.client
import json
import os
import socket
import ssl
from collections.abc import Iterator
from typing import IO, Any
from urllib.parse import quote, urlsplit

from ._errors import Error

CONNECT_TIMEOUT_S = 30


def segment(text: str) -> str:
    return quote(text, safe="")


class Node:
    def __init__(self, where: str, token: str | None, ca: str | None) -> None:
        if "://" in where and not where.startswith("https://"):
            raise ValueError("invalid node address: expected the path of a Unix socket or https://HOST:PORT")
        self._where = where
        self._tls = ssl.create_default_context(cafile=ca) if "://" in where else None
        token = (token or "").strip().removeprefix("\ufeff").replace("e2b_", "ffuser_", 1)
        if not (token.isascii() and token.isprintable()):
            raise ValueError("the token contains invalid characters")
        self._credentials = f"Authorization: Bearer {token}\r\n" if token else ""

    def request(self, method: str, path: str, **body: object) -> Any:
        """Sends a request with a JSON body, omitting fields that are None, and returns the parsed response."""
        with self.open(method, path, {name: value for name, value in body.items() if value is not None}) as (response, _):
            return json.loads(response.read())

    def upload(self, path: str, file: IO[bytes]) -> Any:
        """Sends a file as the body of a PUT request, and returns the parsed response."""
        with self.open("PUT", path, file=file) as (response, _):
            return json.loads(response.read())

    def lines(self, path: str, body: object = None) -> Iterator[Any]:
        with self.open("GET" if body is None else "POST", path, body) as (response, _):
            # `readline` would mistake a truncated response for a complete one.
            rest = b""
            while piece := response.read1(1 << 20):
                *lines, rest = (rest + piece).split(b"\n")
                yield from map(json.loads, filter(None, lines))

    @contextlib.contextmanager
    def open(
        self, method: str, path: str, body: object = None, upgrade: str | None = None, file: IO[bytes] | None = None
    ) -> Iterator[tuple[http.client.HTTPResponse, socket.socket]]:
        content = json.dumps(body).encode() if method == "POST" and not upgrade else b""
        length = os.fstat(file.fileno()).st_size if file else len(content)
        connection = f"upgrade\r\nUpgrade: {upgrade}" if upgrade else "close"
        head = f"{method} {path} HTTP/1.1\r\nHost: farfork\r\nConnection: {connection}\r\nContent-Length: {length}\r\n"
        with self._connect() as stream, http.client.HTTPResponse(stream) as response:
            try:
                stream.sendall(f"{head}{self._credentials}\r\n".encode() + content)
                if file and length:
                    # A node that refuses the request may close the connection early, after its response.
                    with contextlib.suppress(ConnectionError):
                        stream.sendfile(file)
                response.begin()
                if response.status >= 300:
                    raise _refusal(response)
                yield response, stream
            except (OSError, http.client.HTTPException) as error:
                code = "DEADLINE_EXCEEDED" if isinstance(error, TimeoutError) else "NO_ANSWER"
                remedy = "check whether the request took effect before retrying"
                raise Error(code, f"no response from {self._where}: {error}", remedy) from error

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
            remedy = "start a node, or pass the address of another"
            raise Error("UNREACHABLE", f"cannot connect to a node at {self._where}: {error}", remedy) from error


def _refusal(response: http.client.HTTPResponse) -> Error:
    try:
        error = json.loads(response.read())["error"]
        return Error(error["code"], error["message"], error["remedy"])
    except (ValueError, KeyError, TypeError):
        return Error("NO_ANSWER", f"HTTP {response.status} response is not from a farfork node", "check the address")
