"""Programs, code and files in a machine, over the HTTP routes. A closed connection kills a program, or interrupts code."""

import contextlib
import errno
import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TextIO

from ._errors import Error, GuestError
from ._http import Endpoint, error_of

# Guests are untrusted, so what is collected from them is limited.
RECEIVED_BYTES_MAX = 1 << 30
GUEST_CODES = ("GUEST", "PROGRAM_NOT_STARTED", "UNKNOWN_FILE")


def arguments_of(command: str | Sequence[str]) -> Sequence[str]:
    return ["/bin/sh", "-c", command] if isinstance(command, str) else command


def program_of(command: str | Sequence[str], env: Mapping[str, str] | None, cwd: str | None, user: str) -> dict[str, object]:
    variables = {name: str(value) for name, value in (env or {}).items()}
    return {"command": list(map(str, arguments_of(command))), "env": variables, "cwd": cwd, "user": user}


async def relay(
    via: Endpoint, path: str, body: Mapping[str, object], timeout: float | None, stdout: TextIO | None, stderr: TextIO | None
) -> Any:
    """Writes the output of `exec` or `eval` to the files, and returns its result. `timeout` limits the whole response."""
    received = 0
    with guest_errors():
        async with via.follow(path, {**body, "stream": True}, timeout=timeout) as lines:
            async for line in lines:
                match json.loads(line or "{}"):
                    case {"exit": end} | {"result": end}:
                        return end
                    case {"error": {"code": "ENDED"} as error}:
                        raise GuestError(error["message"], code="ENDED", remedy=error["remedy"])
                    case {"error": error}:
                        raise error_of(error)
                    case {"stdout": text} if stdout:
                        stdout.write(text)
                        received += len(text)
                    case {"stderr": text} if stderr:
                        stderr.write(text)
                        received += len(text)
                _check_size(received)

    raise Error("NO_ANSWER", "the response ended without a result", "check whether the request took effect before retrying")


async def download(via: Endpoint, path: str) -> bytes:
    pieces = []
    received = 0
    with guest_errors():
        async with via.download(path) as content:
            async for piece in content:
                pieces.append(piece)
                received += len(piece)
                _check_size(received)

    return b"".join(pieces)


@contextlib.contextmanager
def guest_errors() -> Iterator[None]:
    """Raises failures inside the guest as `GuestError`."""
    try:
        yield
    except GuestError:
        raise
    except Error as error:
        number = errno.ENOENT if error.code == "UNKNOWN_FILE" else error.errno
        if number or error.code in GUEST_CODES:
            raise GuestError(error.message, number) from None
        raise


def _check_size(received: int) -> None:
    if received > RECEIVED_BYTES_MAX:
        raise GuestError("the machine sent more than 1 GiB")
