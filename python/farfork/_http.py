"""Requests to a node, over its socket or HTTPS. Each has a connection of its own, so threads need no lock."""

import contextlib
import http.client
import json
import socket
import ssl
from collections.abc import Iterator
from typing import Any
from urllib.parse import quote, urlsplit

from ._errors import Error

CONNECT_S = 30


def segment(text: str) -> str:
    return quote(text, safe="")


class Node:
    def __init__(self, where: str, token: str | None, ca: str | None) -> None:
        if "://" in where and not where.startswith("https://"):
            raise ValueError("a node is asked by the path of its socket, or by https://HOST:PORT")
        self._where = where
        self._tls = ssl.create_default_context(cafile=ca) if "://" in where else None
        token = (token or "").strip().removeprefix("\ufeff").replace("e2b_", "ffuser_", 1)
        if not (token.isascii() and token.isprintable()):
            raise ValueError("the token has characters that no token has")
        self._credentials = f"Authorization: Bearer {token}\r\n" if token else ""

    def ask(self, method: str, path: str, **body: object) -> Any:
        """Fields that are None are left out."""
        with self.open(method, path, {name: value for name, value in body.items() if value is not None}) as (answer, _):
            return json.loads(answer.read())

    def lines(self, path: str) -> Iterator[Any]:
        with self.open("GET", path) as (answer, _):
            # `readline` would take an answer that breaks off for one that has ended.
            rest = b""
            while piece := answer.read1(1 << 20):
                *lines, rest = (rest + piece).split(b"\n")
                yield from map(json.loads, filter(None, lines))

    @contextlib.contextmanager
    def open(
        self, method: str, path: str, body: object = None, upgrade: str | None = None
    ) -> Iterator[tuple[http.client.HTTPResponse, socket.socket]]:
        content = json.dumps(body).encode() if method == "POST" and not upgrade else b""
        connection = f"upgrade\r\nUpgrade: {upgrade}" if upgrade else "close"
        head = f"{method} {path} HTTP/1.1\r\nHost: farfork\r\nConnection: {connection}\r\nContent-Length: {len(content)}\r\n"
        with self._connect() as stream, http.client.HTTPResponse(stream) as answer:
            try:
                stream.sendall(f"{head}{self._credentials}\r\n".encode() + content)
                answer.begin()
                if answer.status >= 300:
                    raise _refusal(answer)
                yield answer, stream
            except (OSError, http.client.HTTPException) as error:
                code = "DEADLINE_EXCEEDED" if isinstance(error, TimeoutError) else "NO_ANSWER"
                raise Error(code, f"{self._where} did not answer: {error}", "look whether it was done") from error

    def _connect(self) -> socket.socket:
        try:
            with contextlib.ExitStack() as unless_connected:
                if self._tls:
                    url = urlsplit(self._where)
                    stream = socket.create_connection((url.hostname, url.port or 443), CONNECT_S)
                    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    stream = self._tls.wrap_socket(stream, server_hostname=url.hostname)
                    stream.settimeout(None)
                else:
                    stream = unless_connected.enter_context(socket.socket(socket.AF_UNIX))
                    stream.connect(self._where)
                unless_connected.pop_all()
                return stream
        except OSError as error:
            raise Error("UNREACHABLE", f"no node answers at {self._where}: {error}", "start one, or name another") from error


def _refusal(answer: http.client.HTTPResponse) -> Error:
    try:
        said = json.loads(answer.read())["error"]
        return Error(said["code"], said["message"], said["remedy"])
    except (ValueError, KeyError, TypeError):
        return Error("NO_ANSWER", f"an answer {answer.status} that is no farfork node's", "check the address")
