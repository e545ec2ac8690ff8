"""Docker's command line."""

import contextlib
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

from .options import Options

T = TypeVar("T")

# The machines have no network either, and containers start sooner without one.
RUN = ("run", "--rm", "--interactive", "--network=none")


def call(*arguments: str | Path, stdin: str = "") -> str:
    done = subprocess.run(["docker", *arguments], input=stdin, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"docker {' '.join(map(str, arguments)):.200} failed: {done.stdout[-2000:]}{done.stderr[-2000:]}")
    return done.stdout


def version() -> str:
    return call("info", "--format", "{{.ServerVersion}} with {{.Driver}}").strip()


def for_each(options: Options, work: Callable[[T], str], items: Sequence[T]) -> list[str]:
    with ThreadPoolExecutor(options.at_once) as threads:
        return list(threads.map(work, items))


@contextlib.contextmanager
def image(name: str, *arguments: str | Path) -> Iterator[str]:
    """Runs the command that makes an image, and removes the image afterwards."""
    call(*arguments)
    try:
        yield name
    finally:
        call("rmi", name)


@contextlib.contextmanager
def python_image(options: Options) -> Iterator[str]:
    """Imports the files of farfork's guest `python`."""
    name = "farfork-bench-python"
    with tempfile.TemporaryDirectory(dir=options.directory) as directory:
        tree = Path(directory) / "tree"
        archive = Path(directory) / "python.tar"
        tree.mkdir()
        subprocess.run(["debugfs", "-R", f"rdump / {tree}", options.guests / "python.ext4"], capture_output=True, check=True)
        subprocess.run(["tar", "--create", "--file", archive, "--directory", tree, "."], check=True)

        with image(name, "import", archive, name):
            yield name
