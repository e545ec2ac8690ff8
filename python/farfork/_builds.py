"""Templates, and the builds that the cluster runs for them."""

import base64
import json
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, TextIO, cast

from ._context import pack
from ._errors import Error, warn
from ._http import Endpoint, error_of, without_none
from ._text import read_text

Login = tuple[str, str, str] | Sequence[tuple[str, str, str]]
"""A registry's host, a user and a password, or a list of those."""

NO_ROOM = ("QUOTA_EXCEEDED", "NO_PLACE", "EXHAUSTED")
ROOM_DELAY_S = 1


@dataclass(frozen=True)
class Template:
    """A template. Sizes are in bytes, and are None unless the client's node has loaded the template."""

    name: str
    ram: int | None
    vcpus: int | None
    disk: int | None
    is_building: bool


def template_of(row: Mapping[str, Any]) -> Template:
    image = row.get("image") or {}
    sizes = image.get("memory_bytes"), image.get("vcpus"), image.get("disk_bytes")
    return Template(row["name"], *sizes, bool(row.get("building")))


def is_image(source: str) -> bool:
    return source.startswith("docker://")


def sizes_of(ram: int | None, vcpus: int | None, disk: int | None) -> dict[str, object]:
    return without_none({"memory_bytes": ram, "vcpus": vcpus, "disk_bytes": disk})


def credentials_of(login: Login | None) -> dict[str, object]:
    logins = cast(Sequence[tuple[str, str, str]], [login] if login and isinstance(login[0], str) else login or [])
    return {host: {"user": user, "secret": password} for host, user, password in logins}


def request_for(source: str, sizes: Mapping[str, object], login: Login | None, pull: bool) -> dict[str, object]:
    """Returns the request for a template of an image, or of another size."""
    origin = {"image" if is_image(source) else "template": source}
    return {"from": origin, **sizes, "credentials": credentials_of(login), "pull": pull}


def open_dockerfile(
    context: Path, file: Path, target: str | None, arguments: Mapping[str, str], secrets: Mapping[str, str | bytes]
) -> tuple[dict[str, object], IO[bytes]]:
    """Returns the source of a Dockerfile's build, and the archive of its context."""
    if context.is_file():
        raise ValueError(f"the context {context} is not a directory: pass a Dockerfile's path as dockerfile")
    values = {id: value.encode() if isinstance(value, str) else value for id, value in secrets.items()}
    source: dict[str, object] = {
        "text": read_text(file),
        "path": str(file),
        "target": target,
        "arguments": {name: str(value) for name, value in arguments.items()},
        "secrets": {id: base64.b64encode(value).decode() for id, value in values.items()},
    }
    return {"dockerfile": source}, pack(context, file)


async def build(
    via: Endpoint, request: Mapping[str, object], context: IO[bytes] | None = None, log: TextIO | None = None
) -> dict[str, Any]:
    """Runs a build and returns its result. Writes its steps and their output to `log`."""
    is_mid_line = False
    async with via.follow("/v1/builds", without_none(request), context) as lines:
        async for line in lines:
            text = ""
            match json.loads(line or "{}"):
                case {"done": built}:
                    return dict(built)
                case {"error": error}:
                    raise error_of(error)
                case {"warning": warning}:
                    warn(warning)
                case {"step": step}:
                    text = "\n" * is_mid_line + f"==> {step}\n"
                case {"output": output}:
                    text = output
            if log and text:
                print(text, end="", file=log, flush=True)
                is_mid_line = not text.endswith("\n")
    raise Error("NO_ANSWER", "the build ended without a result", "retry: finished steps are cached")


async def build_when_room(via: Endpoint, request: Mapping[str, object], wait: float) -> dict[str, Any]:
    """Runs a build. Retries it for `wait` seconds while a quota is reached or the cluster is full."""
    deadline = time.monotonic() + wait
    while True:
        try:
            return await build(via, request)
        except Error as error:
            if error.code not in NO_ROOM or time.monotonic() >= deadline:
                raise
        await via.sleep(ROOM_DELAY_S)
