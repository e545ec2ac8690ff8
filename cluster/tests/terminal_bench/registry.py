"""Debian's `docker-registry` with one image."""

import contextlib
import hashlib
import http.client
import io
import json
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import IO

REPOSITORY = "bench/base"
START_TIMEOUT_SECONDS = 60
OCI = "application/vnd.oci.image"


@contextlib.contextmanager
def serve(path: Path, directory: Path, layer: Path, config: dict[str, object]) -> Iterator[None]:
    """Serves an uncompressed layer as `REPOSITORY:latest` on the Unix socket `path`, and stores it in `directory`."""
    settings = directory / "registry.yml"
    storage = {"filesystem": {"rootdirectory": str(directory / "registry")}}
    settings.write_text(json.dumps({"version": 0.1, "storage": storage, "http": {"net": "unix", "addr": str(path)}}))
    with subprocess.Popen(
        ["docker-registry", "serve", settings], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    ) as server:
        try:
            deadline = time.monotonic() + START_TIMEOUT_SECONDS
            while not path.exists():
                if server.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError("docker-registry did not start")
                time.sleep(0.1)
            with layer.open("rb") as content:
                files = upload(path, "layer.v1.tar", content)
            rootfs = {"type": "layers", "diff_ids": [files["digest"]]}
            image = {"architecture": "amd64", "os": "linux", "config": config, "rootfs": rootfs}
            described = upload(path, "config.v1+json", io.BytesIO(json.dumps(image).encode()))
            kind = f"{OCI}.manifest.v1+json"
            manifest = {"schemaVersion": 2, "mediaType": kind, "config": described, "layers": [files]}
            request(path, "PUT", f"/v2/{REPOSITORY}/manifests/latest", json.dumps(manifest).encode(), kind)
            yield
        finally:
            server.kill()
            path.unlink(missing_ok=True)


def upload(path: Path, kind: str, content: io.BufferedReader | io.BytesIO) -> dict[str, object]:
    checksum = hashlib.sha256()
    content.seek(0)
    while piece := content.read(1 << 20):
        checksum.update(piece)
    digest = f"sha256:{checksum.hexdigest()}"
    size = content.tell()

    content.seek(0)
    location = request(path, "POST", f"/v2/{REPOSITORY}/blobs/uploads/", b"")
    request(path, "PUT", f"{location}&digest={digest}", content)
    return {"mediaType": f"{OCI}.{kind}", "digest": digest, "size": size}


def request(path: Path, method: str, url: str, body: bytes | IO[bytes], kind: str = "application/octet-stream") -> str:
    """Sends a request, and returns the response's `Location`."""
    with contextlib.closing(http.client.HTTPConnection("registry", blocksize=1 << 20)) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(str(path))
        connection.request(method, url, body, {"Content-Type": kind})
        response = connection.getresponse()
        if response.status >= 300:
            raise RuntimeError(f"{method} {url}: {response.status} {response.read()!r}")
        return response.getheader("Location", "")
