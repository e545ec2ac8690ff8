"""Packs a directory as the context of a Dockerfile."""

import contextlib
import os
import stat
import tarfile
import tempfile
from pathlib import Path
from typing import IO

from ._ignore import Ignore

CONTEXT_BYTES_MAX = 4 << 30
CONTEXT_FILES_MAX = 500_000


def pack(directory: Path, dockerfile: Path) -> IO[bytes]:
    """Returns a temporary tar archive, without what `DOCKERFILE.dockerignore` or else `.dockerignore` excludes."""
    candidates = Path(f"{dockerfile}.dockerignore"), directory / ".dockerignore"
    entries = _list(directory, Ignore(next(filter(Path.exists, candidates), None)))
    with contextlib.ExitStack() as unless_done:
        file = unless_done.enter_context(tempfile.TemporaryFile())
        with tarfile.open(fileobj=file, mode="w", format=tarfile.GNU_FORMAT) as archive:
            for name, about in entries:
                _append(archive, directory, name, about)
        file.seek(0)
        unless_done.pop_all()
        return file


def _list(root: Path, ignore: Ignore) -> list[tuple[str, os.stat_result]]:
    """Lists directories, files and symbolic links, so that the size is checked before any content is read."""
    entries: list[tuple[str, os.stat_result]] = []
    size = 0
    directories = [""]
    while directories:
        prefix = directories.pop()
        for name in (prefix + child for child in os.listdir(root / prefix)):
            about = (root / name).lstat()
            is_excluded = ignore.excludes(name)
            if stat.S_ISDIR(about.st_mode) and (not is_excluded or ignore.may_include_below(name)):
                directories.append(f"{name}/")
            if is_excluded or stat.S_IFMT(about.st_mode) not in (stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK):
                continue
            entries.append((name, about))
            size += about.st_size if stat.S_ISREG(about.st_mode) else 0
            if size > CONTEXT_BYTES_MAX or len(entries) > CONTEXT_FILES_MAX:
                raise ValueError("the build context exceeds 4 GiB or 500,000 files: exclude files with .dockerignore")
    return entries


def _append(archive: tarfile.TarFile, root: Path, name: str, about: os.stat_result) -> None:
    # Without the prefix the archive could begin with white space, which a node skips.
    header = tarfile.TarInfo(f"./{name}")
    header.mode = stat.S_IMODE(about.st_mode)
    header.mtime = max(0, int(about.st_mtime))
    if stat.S_ISREG(about.st_mode):
        header.size = about.st_size
        with (root / name).open("rb") as content:
            archive.addfile(header, content)
        return
    header.type = tarfile.DIRTYPE if stat.S_ISDIR(about.st_mode) else tarfile.SYMTYPE
    header.linkname = os.readlink(root / name) if header.issym() else ""
    archive.addfile(header)
