"""The guest agent's protocol (`crates/agent/src/protocol.rs`): length-prefixed postcard messages. Guests are untrusted."""

import contextlib
import json
import signal
import socket
import stat
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import IntEnum
from typing import Any

from ._errors import GuestError
from ._http import Node

FRAME_MAX = 64 << 10
CHUNK_SIZE = 32 << 10
RECEIVED_MAX = 1 << 30
REVISION = 3
REVISION_STREAMING = 4
REVISION_STAGED_WRITES = 9


class To(IntEnum):
    HELLO, SIGNAL, ASK, DATA, DATA_END, LONG, SPAWN, TELL, FILE, ASK_STREAMING = 0, 8, 10, 11, 12, 17, 21, 24, 26, 27


class From(IntEnum):
    HELLO, DONE, FAILED, STDOUT, STDERR, EXITED, DATA, REPLY, STARTED, OVERDUE, FILE = 0, 3, 4, 5, 6, 7, 8, 9, 10, 12, 13


DESCRIBE, READ, WRITE = 0, 5, 6
BY_PID, SEND_SIGNAL = 0, 3


def encode(value: object) -> bytes:
    """Encodes a value as postcard. A tuple is a struct, a list is a sequence, and an option is a list of at most one item."""
    match value:
        case int():
            return bytes([value]) if value < 128 else bytes([value & 127 | 128]) + encode(value >> 7)
        case str():
            return encode(value.encode())
        case bytes():
            return encode(len(value)) + value
        case list():
            return encode((len(value), *value))
        case tuple():
            return b"".join(map(encode, value))
    raise TypeError(f"cannot send a value of type {type(value).__name__} to a machine")


def option(value: object) -> list[object]:
    return [] if value is None else [value]


class Message:
    def __init__(self, body: bytes) -> None:
        self._rest = body
        self.kind = self.number()

    def number(self) -> int:
        value = 0
        for at, byte in enumerate(self._rest[:10]):
            value |= (byte & 127) << 7 * at
            if byte < 128:
                self._rest = self._rest[at + 1 :]
                return value
        raise GuestError("malformed message from the machine's agent")

    def signed(self) -> int:
        value = self.number()
        return value >> 1 ^ -(value & 1)

    def content(self) -> bytes:
        length = self.number()
        content, self._rest = self._rest[:length], self._rest[length:]
        return content

    def text(self) -> str:
        return self.content().decode(errors="replace")


class Agent:
    def __init__(self, stream: socket.socket, timeout: float | None) -> None:
        self._stream, self._received_bytes = stream, 0
        self._deadline = None if timeout is None else time.monotonic() + timeout

    def send(self, *message: object) -> None:
        body = encode(message)
        if len(body) > FRAME_MAX:
            self.send(To.LONG, len(body))
            self.send_data(body)
        else:
            self._stream.sendall(len(body).to_bytes(4, "little") + body)

    def send_data(self, data: bytes) -> None:
        for at in range(0, len(data), CHUNK_SIZE):
            self.send(To.DATA, data[at : at + CHUNK_SIZE])

    def receive(self, *expected: From) -> Message:
        length = int.from_bytes(self._read(4), "little")
        self._received_bytes += length
        if length > FRAME_MAX or self._received_bytes > RECEIVED_MAX:
            raise GuestError("the machine sent an oversized message, or more than 1 GiB in total")
        message = Message(self._read(length))
        if message.kind == From.FAILED:
            raise GuestError(message.text(), message.signed())
        if message.kind not in expected:
            raise GuestError("unexpected message from the machine's agent")
        return message

    def _read(self, count: int) -> bytes:
        data = b""
        while len(data) < count:
            if self._deadline is not None:
                if (left := self._deadline - time.monotonic()) <= 0:
                    raise TimeoutError("timed out")
                self._stream.settimeout(left)
            if not (piece := self._stream.recv(count - len(data))):
                raise GuestError("connection to the machine closed: it may have exited or been paused")
            data += piece
        return data

    def revision(self) -> int:
        self.send(To.HELLO, 1)
        with contextlib.suppress(GuestError):
            return self.receive(From.HELLO).number()
        return 1

    def check_revision(self) -> int:
        if (revision := self.revision()) < REVISION:
            raise GuestError("the machine's template was built by an older farfork: rebuild it")
        return revision

    def spawn(self, arguments: Sequence[str], env: Mapping[str, str], cwd: str | None, user: str, timeout: float | None) -> int:
        self.check_revision()
        variables = [(name, str(value)) for name, value in env.items()]
        program = (list(map(str, arguments)), variables, option(cwd), option(user), option(None), False, False)
        self.send(To.SPAWN, program, option(None), option(None if timeout is None else int(timeout * 1000)))
        return self.receive(From.STARTED).signed()

    def kill(self, pid: int) -> None:
        """Kills a spawned program with its process group."""
        # postcard's zigzag encoding doubles positive signed numbers.
        self.send(To.TELL, BY_PID, 2 * abs(pid), SEND_SIGNAL, 2 * signal.SIGKILL)
        self.receive(From.DONE)

    def read(self, path: str, user: str) -> bytes:
        self.check_revision()
        self.send(To.FILE, option(user), path, READ)
        self.receive(From.FILE)
        data = bytearray()
        while (message := self.receive(From.DATA, From.DONE)).kind == From.DATA:
            data += message.content()
        return bytes(data)

    def write(self, path: str, data: bytes, user: str) -> None:
        if self.check_revision() < REVISION_STAGED_WRITES:
            # An older agent gives even an existing file to the request's user, so the request names the file's owner.
            with contextlib.suppress(GuestError):
                path, user = self._path_and_owner(path, user)
        self.send(To.FILE, option(user), path, WRITE, [])
        self.send_data(data)
        self.send(To.DATA_END)
        self.receive(From.FILE)

    def _path_and_owner(self, path: str, user: str, follow: bool = True) -> tuple[str, str]:
        """Returns the absolute path of an existing file, and its owner as `USER:GROUP`."""
        self.send(To.FILE, option(user), path, DESCRIBE)
        entry = self.receive(From.FILE)
        absolute, mode, _ = entry.text(), entry.number(), entry.number()
        owner = f"{entry.text()}:{entry.text()}"
        _, _, is_link = entry.signed(), entry.number(), entry.number()
        if stat.S_ISLNK(mode):
            raise GuestError("the symbolic link has no target")
        if is_link and follow:
            _, owner = self._path_and_owner(entry.text(), user, follow=False)
        return absolute, owner

    def evaluate(self, code: str, output: Callable[[bool, bytes], None]) -> dict[str, Any]:
        """Passes output to `output(is_stderr, data)`. A timeout, Ctrl-C or another exception interrupts the code."""
        stream = self.revision() >= REVISION_STREAMING
        request = json.dumps({"op": "eval", "code": code} | ({"stream": True} if stream else {})).encode()
        if len(request) > 1 << 20:
            raise ValueError("the code exceeds the limit of 1 MiB")
        self.send(To.ASK_STREAMING if stream else To.ASK, len(request))
        self.send_data(request)
        try:
            while (message := self.receive(From.STDOUT, From.STDERR, From.REPLY)).kind != From.REPLY:
                output(message.kind == From.STDERR, message.content())
        except BaseException:
            if stream:
                with contextlib.suppress(OSError):
                    # postcard's zigzag encoding doubles positive signed numbers.
                    self.send(To.SIGNAL, 2 * signal.SIGINT)
            raise
        length, body = message.number(), bytearray()
        while len(body) < length:
            body += self.receive(From.DATA).content()
        response: dict[str, Any] = json.loads(body)
        for name in "stdout", "stderr":
            output(name == "stderr", (response.get(name) or "").encode())
        return response


@contextlib.contextmanager
def connect(node: Node, machine: str, timeout: float | None = None) -> Iterator[Agent]:
    with node.open("POST", f"/v1/machines/{machine}/agent", upgrade="farfork-agent/1") as (_, stream):
        agent = Agent(stream, timeout)
        agent.send(To.HELLO, 1)
        agent.receive(From.HELLO)
        yield agent
