"""Debian's `docker-registry` with one image."""

import contextlib
import hashlib
import http.client
import json
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

REPOSITORY = "bench/base"
START_TIMEOUT_SECONDS = 60
OCI = "application/vnd.oci.image"


@contextlib.contextmanager
def serve(directory: Path, layer: Path, config: dict[str, object]) -> Iterator[Path]:
    """Serves an uncompressed layer as `REPOSITORY:latest`, and yields the registry's Unix socket."""
    path, settings = directory / "registry.sock", directory / "registry.yml"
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
            files = upload(path, "layer.v1.tar", layer.read_bytes())
            rootfs = {"type": "layers", "diff_ids": [files["digest"]]}
            image = {"architecture": "amd64", "os": "linux", "config": config, "rootfs": rootfs}
            described = upload(path, "config.v1+json", json.dumps(image).encode())
            kind = f"{OCI}.manifest.v1+json"
            manifest = {"schemaVersion": 2, "mediaType": kind, "config": described, "layers": [files]}
            request(path, "PUT", f"/v2/{REPOSITORY}/manifests/latest", json.dumps(manifest).encode(), kind)
            yield path
        finally:
            server.kill()


def upload(path: Path, kind: str, content: bytes) -> dict[str, object]:
    digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
    location = request(path, "POST", f"/v2/{REPOSITORY}/blobs/uploads/", b"")
    request(path, "PUT", f"{location}&digest={digest}", content)
    return {"mediaType": f"{OCI}.{kind}", "digest": digest, "size": len(content)}


def request(path: Path, method: str, url: str, body: bytes, kind: str = "application/octet-stream") -> str:
    """Sends a request, and returns the response's `Location`."""
    with contextlib.closing(http.client.HTTPConnection("registry")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(str(path))
        connection.request(method, url, body, {"Content-Type": kind})
        response = connection.getresponse()
        if response.status >= 300:
            raise RuntimeError(f"{method} {url}: {response.status} {response.read()!r}")
        return response.getheader("Location", "")
