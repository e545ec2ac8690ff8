"""The files that all engines run: `code-interpreter`, with gcc, Node.js, pytest and the programs' inputs.

They are built once, from the releases of Debian that the archive names and from PyPI, and kept as a tree for the host, and as
a tar archive for the guests.
"""

import gzip
import hashlib
import json
import shutil
import subprocess
import sys
import zipfile
from dataclasses import dataclass
from pathlib import Path

from branches.cluster import identify

from .commands import INPUTS, WORK

DEBIAN_PACKAGES = ["gcc", "libc6-dev", "nodejs"]
# These releases are the workload of the published figures. Measure those again after an update.
PYTEST = ["pytest==8.4.2", "iniconfig==2.1.0", "pluggy==1.6.0"]
SETUPTOOLS = "setuptools==80.9.0"
HUMANEVAL = "human-eval==1.0.3"
DISK_SIZE_MIB = 3072
DATA_BYTES = 2_000_000
TEST = """
def test_{number}():
    values = [value * {number} % 17 for value in range(50)]
    assert sorted(values)[-1] == max(values)
"""


@dataclass(frozen=True)
class Rootfs:
    directory: Path

    @property
    def tree(self) -> Path:
        return self.directory / "tree"

    @property
    def archive(self) -> Path:
        return self.directory / "programs.tar"

    def humaneval(self) -> dict[str, str]:
        """Returns HumanEval's programs by name. Each runs its tests on the canonical solution, and then prints its name."""
        with zipfile.ZipFile(next(self.directory.glob("human_eval-*.whl"))) as wheel:
            lines = gzip.decompress(wheel.read("human_eval/data/HumanEval.jsonl.gz")).splitlines()

        program = "{prompt}{canonical_solution}\n{test}\ncheck({entry_point})\nprint({task_id!r})\n"
        return {record["task_id"]: program.format(**record) for record in map(json.loads, lines)}


def provide(guests: Path, cache: Path) -> Rootfs:
    base = guests / "code-interpreter.tar"
    inputs = repr([identify(base), DEBIAN_PACKAGES, PYTEST, SETUPTOOLS, HUMANEVAL, DISK_SIZE_MIB, DATA_BYTES, TEST])
    kept = Rootfs(cache / f"rootfs-{hashlib.sha256(inputs.encode()).hexdigest()[:12]}")

    if not kept.directory.exists():
        print("building the root file system", file=sys.stderr)
        new = Rootfs(kept.directory.with_suffix(".new"))
        if new.directory.exists():
            shutil.rmtree(new.directory)
        build(base, new)
        new.directory.rename(kept.directory)
    return kept


def build(base: Path, rootfs: Rootfs) -> None:
    tree = rootfs.tree
    tree.mkdir(parents=True)
    run("tar", "--extract", "--numeric-owner", "--file", base, "--directory", tree)
    inputs = tree / INPUTS.lstrip("/")
    inputs.mkdir()
    (tree / WORK.lstrip("/")).mkdir()

    add_debian_packages(tree, rootfs.directory / "apt", inputs)
    add_python_packages(rootfs, inputs)
    (inputs / "test_all.py").write_text("\n".join(TEST.format(number=number) for number in range(100)))
    (inputs / "data").write_bytes((tree / "usr/bin/python3.11").read_bytes()[:DATA_BYTES])

    run("tar", "--create", "--numeric-owner", "--sort=name", "--file", rootfs.archive, "--directory", tree, ".")


def add_debian_packages(tree: Path, apt: Path, inputs: Path) -> None:
    """Unpacks the packages, and the dependencies that the tree lacks. The host's apt downloads them, with its proxies."""
    for directory in ("lists/partial", "archives/partial", "empty"):
        (apt / directory).mkdir(parents=True)
    sources = (tree / "etc/apt/sources.list").read_text().splitlines()
    (apt / "sources.list").write_text("\n".join([*sources, sources[0].replace("deb", "deb-src", 1), ""]))
    settings = {
        "Dir::Etc::SourceList": apt / "sources.list",
        "Dir::Etc::SourceParts": apt / "empty",
        "Dir::Etc::PreferencesParts": apt / "empty",
        "Dir::Etc::TrustedParts": tree / "etc/apt/trusted.gpg.d",
        "Dir::State::Lists": apt / "lists",
        "Dir::State::status": tree / "var/lib/dpkg/status",
        "Dir::Cache": apt,
        # apt's own user may be unable to enter the cache.
        "APT::Sandbox::User": "root",
    }
    apt_get = ["apt-get", "-qq", *(f"-o{name}={value}" for name, value in settings.items())]
    run(*apt_get, "update")
    run(*apt_get, "install", "--download-only", "--no-install-recommends", *DEBIAN_PACKAGES)
    run(*apt_get, "source", "--download-only", "zlib", cwd=apt)

    for package in sorted(apt.glob("archives/*.deb")):
        files = subprocess.run(["dpkg-deb", "--fsys-tarfile", package], stdout=subprocess.PIPE, check=True).stdout
        subprocess.run(["tar", "--extract", "--keep-directory-symlink", "--directory", tree], input=files, check=True)
    run("chroot", tree, "/usr/sbin/ldconfig")

    (inputs / "zlib").mkdir()
    run(
        "tar",
        "--extract",
        "--strip-components=1",
        "--file",
        next(apt.glob("zlib_*.orig.tar.*")),
        "--directory",
        inputs / "zlib",
    )
    shutil.rmtree(apt)


def add_python_packages(rootfs: Rootfs, inputs: Path) -> None:
    download = [sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check", "--no-deps", "--dest"]
    run(*download, rootfs.directory, HUMANEVAL)
    run(*download, inputs, SETUPTOOLS, *PYTEST)

    install = ["/usr/bin/pip", "install", "--quiet", "--no-index", "--no-cache-dir", "--root-user-action=ignore"]
    run("env", "-i", "PATH=/usr/local/bin:/usr/bin:/usr/sbin", "chroot", rootfs.tree, *install, "--find-links", INPUTS, *PYTEST)


def run(*command: str | Path, cwd: Path | None = None) -> None:
    subprocess.run(command, cwd=cwd, stdin=subprocess.DEVNULL, stdout=sys.stderr, check=True)
