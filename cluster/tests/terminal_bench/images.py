"""The image that replaces the base image of a task."""

import re
import subprocess
from pathlib import Path
from typing import IO

import scripts

BUNDLE = "/etc/ssl/certs/ca-certificates.crt"
ENVIRONMENT = ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG=C.UTF-8"] + [
    f"{name}={BUNDLE}" for name in ("SSL_CERT_FILE", "PIP_CERT", "REQUESTS_CA_BUNDLE", "NODE_EXTRA_CA_CERTS")
]
CONFIG: dict[str, object] = {"Cmd": ["bash"], "Env": ENVIRONMENT}
# Debian 12 and 13. The compilers and libraries of Debian 12 are closer to those of most tasks' images.
SUITES = ("bookworm", "trixie")
# The host installs Debian's packages and wheels. It builds no source distribution, and runs none of a task's scripts.
COMMANDS = {
    "apt": ["apt-get", "install", "--yes"],
    "pip": ["pip", "install", "--no-cache-dir", "--only-binary", ":all:"],
    # Tests install into a new virtual environment. This fills the cache that they use.
    "uv": ["uv", "pip", "install", "--only-binary", ":all:", "--target", "/tmp/unused"],
}
IN_ROOT = """
set -e
root=$1
shift
mount --bind /dev "$root/dev"
mount -t tmpfs tmp "$root/tmp"
mount -t proc proc "$root/proc"
exec chroot "$root" "$@"
"""
# Uses of apt that need its index even if all packages are installed.
NEEDS_INDEX = re.compile(r"\bapt(?:-get)? [^\n;&|]*\b(?:source|build-dep|download|remove|purge|reinstall)\b")


def base(suite: str) -> Path:
    return Path(subprocess.check_output([Path(__file__).with_name("base.sh"), suite], text=True).strip())


def suites_for(image: str) -> tuple[str, ...]:
    """Returns the Debian suites that can replace an image, the most similar first."""
    return SUITES[::-1] if image.startswith("debian:13") else SUITES


def with_packages(suites: tuple[str, ...], text: str, directory: Path, log: IO[str]) -> tuple[str, Path]:
    """Returns the suite and the archive of a base image in which the packages that the scripts in `text` name are installed.

    The suite with the fewest failed installations is chosen, or the earlier one in a tie. The guest installs what is missing.
    """
    failures: dict[Path, list[str]] = {}
    for suite in suites:
        root = directory / suite
        root.mkdir()
        subprocess.run(["tar", "--extract", "--numeric-owner", "--file", base(suite), "--directory", root], check=True)
        run(root, ["apt-get", "update"], log)
        failures[root] = [name for name, packages in scripts.installs(text) if not run(root, [*COMMANDS[name], *packages], log)]
        if not failures[root]:
            break
    root = min(failures, key=lambda root: len(failures[root]))
    print(f"base image: {root.name}; failed to preinstall with: {failures[root]}", file=log, flush=True)
    run(root, ["apt-get", "clean"], log)
    # uv refuses a wheel that has a `__pycache__` among its scripts, which are in `NAME.data`.
    run(root, ["python3", "-m", "compileall", "-qq", "-x", r"/tests/|\.data/", "/root/.cache/uv"], log)
    if "apt" not in failures[root] and not NEEDS_INDEX.search(text):
        # Without an index, the task's own apt commands are fast on the software CPU.
        run(root, ["sh", "-c", ": >/etc/apt/sources.list && rm -r /var/lib/apt/lists/*"], log)
    layer = directory / "layer.tar"
    subprocess.run(["tar", "--create", "--numeric-owner", "--file", layer, "--directory", root, "."], check=True)
    subprocess.run(["rm", "-rf", "--one-file-system", *failures], check=True)
    return root.name, layer


def run(root: Path, command: list[str], log: IO[str]) -> bool:
    """Runs a command in a root directory with its own processes and mounts, and returns whether it succeeded."""
    print("+", *command, file=log, flush=True)
    isolated = ["unshare", "--mount", "--pid", "--uts", "--ipc", "--kill-child", "sh", "-c", IN_ROOT, "sh", str(root)]
    variables = ["env", "-i", *ENVIRONMENT, "HOME=/root", "DEBIAN_FRONTEND=noninteractive", "UV_LINK_MODE=symlink"]
    return subprocess.run([*isolated, *variables, *command], stdin=subprocess.DEVNULL, stdout=log, stderr=log).returncode == 0
