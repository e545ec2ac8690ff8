"""Volumes: file systems in the cluster's store that machines mount."""

import contextlib
import os
import tarfile
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from ._http import segment

SIZE_STEP = 2 << 20


@dataclass(frozen=True)
class Volume:
    """A volume. Sizes are in bytes, `copies` names the nodes that store it, and `writer` is the machine that writes to it."""

    name: str
    size: int
    data_size: int
    copies: list[str]
    writer: str | None


def volume_of(row: Any) -> Volume:
    return Volume(row["name"], row["size_bytes"], row["data_bytes"], row["copies"], row["writer"] and row["writer"]["machine"])


def mounts_of(volumes: Sequence[str]) -> list[dict[str, str]]:
    """Converts `NAME:/PATH[:MODE]` strings to the API's form."""
    if isinstance(volumes, str):
        raise TypeError("volumes must be a list")
    parts = [volume.split(":") for volume in volumes]
    if any(len(one) not in (2, 3) for one in parts):
        raise ValueError("write each volume as NAME:/PATH, NAME:/PATH:ro or NAME:/PATH:cow")
    return [dict(zip(("name", "path", "mode"), one, strict=False)) for one in parts]


def volume_path(name: str, size: int | None) -> str:
    return f"/v1/volumes/{segment(name)}" + ("" if size is None else f"?size_bytes={size + -size % SIZE_STEP}")


def open_archive(source: str | os.PathLike[str] | None) -> IO[bytes]:
    """Opens a tar archive, or a temporary one of a directory. Without a source, returns an empty file."""
    if source is not None and not Path(source).is_dir():
        if not Path(source).stat().st_size:
            raise ValueError(f"{source} must be a directory or a tar archive, not an empty file or a pipe")
        return Path(source).open("rb")
    with contextlib.ExitStack() as unless_done:
        file = unless_done.enter_context(tempfile.TemporaryFile())
        if source is not None:
            with tarfile.open(fileobj=file, mode="w") as archive:
                archive.add(Path(source).resolve(), ".")
            file.seek(0)
        unless_done.pop_all()
        return file
