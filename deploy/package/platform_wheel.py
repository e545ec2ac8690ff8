"""Adds the program and the guest files to the Python client's wheel, and writes the result beside it.

pip installs them as `bin/farfork` and `lib/farfork/guest`, where the program looks for its guest files.
"""

import argparse
import base64
import hashlib
import stat
import zipfile
from collections.abc import Iterator
from pathlib import Path

HERE = Path(__file__).parent
GUEST_FILES = ["vmlinux", "initrd", "base.ext4", "python.ext4"]
OPTIONAL_GUEST_FILES = ["vmlinux-pvm"]
# The copyright notice of the guest files refers to the others.
NOTICES = [HERE / "guests.copyright", *(HERE / "../guest" / name for name in ["edit-kernel.pl", "guest-kernel.config", "kernel.sh"])]


def files(client: zipfile.ZipFile, stem: str, program: Path, guests: Path, platform: str) -> Iterator[tuple[str, bytes]]:
    """Yields the path and content of each file but RECORD."""
    yield f"{stem}.data/scripts/farfork", program.read_bytes()
    for name in GUEST_FILES + [name for name in OPTIONAL_GUEST_FILES if (guests / name).exists()]:
        yield f"{stem}.data/data/lib/farfork/guest/{name}", (guests / name).read_bytes()
    for notice in NOTICES:
        yield f"{stem}.data/data/share/doc/farfork-guests/{notice.name}", notice.read_bytes()
    for path in client.namelist():
        content = client.read(path)
        if path == f"{stem}.dist-info/WHEEL":
            content = content.replace(b"Root-Is-Purelib: true", b"Root-Is-Purelib: false")
            content = content.replace(b"Tag: py3-none-any", f"Tag: py3-none-{platform}".encode())
        if path != f"{stem}.dist-info/RECORD":
            yield path, content


def write(client_path: Path, program: Path, guests: Path, platform: str, level: int) -> Path:
    stem = client_path.name.removesuffix("-py3-none-any.whl")
    out = client_path.with_name(f"{stem}-py3-none-{platform}.whl")
    unfinished = out.with_suffix(".part")
    with zipfile.ZipFile(client_path) as client, zipfile.ZipFile(unfinished, "w") as wheel:

        def add(path: str, content: bytes) -> str:
            """Returns the file's line in RECORD."""
            entry = zipfile.ZipInfo(path, client.infolist()[0].date_time)
            entry.external_attr = (stat.S_IFREG | (0o755 if ".data/scripts/" in path else 0o644)) << 16
            wheel.writestr(entry, content, zipfile.ZIP_DEFLATED, level)
            digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
            return f"{path},sha256={digest},{len(content)}\n"

        record = f"{stem}.dist-info/RECORD"
        lines = [add(path, content) for path, content in files(client, stem, program, guests, platform)]
        add(record, "".join([*lines, f"{record},,\n"]).encode())
    return unfinished.rename(out)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ["client", "program", "guests"]:
        parser.add_argument(name, type=Path)
    parser.add_argument("platform")
    parser.add_argument("--level", type=int, default=9)
    options = parser.parse_args()
    print(write(options.client, options.program, options.guests, options.platform, options.level))


if __name__ == "__main__":
    main()
