"""Uses Docker's SDK for Python. The engine must have a BusyBox image named `box`."""

import io
import json
import tarfile
import time
import urllib.request

import docker

client = docker.from_env()


def archive(files):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as packed:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            packed.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def status_of(call, *arguments, **options):
    try:
        call(*arguments, **options)
    except docker.errors.APIError as error:
        return error.status_code
    return 200


def fetch(port):
    for _ in range(100):
        try:
            return urllib.request.urlopen(f"http://127.0.0.1:{port}/page", timeout=30).read()
        except OSError:
            time.sleep(0.1)
    raise TimeoutError(port)


def reach_servers_at_the_address_of_their_hostname():
    network = client.networks.create("own")
    for name in ["bridge", network.name]:
        command = ["sh", "-c", "echo $0 >/tmp/page; exec httpd -f -h /tmp -p $(hostname -i):80", name]
        web = client.containers.run("box", command, network=name, ports={80: None}, detach=True)
        web.reload()
        assert fetch(web.ports["80/tcp"][0]["HostPort"]) == f"{name}\n".encode()
        web.remove(force=True)
    network.remove()


def use_the_sdk():
    assert client.containers.run("box", "echo hello", remove=True) == b"hello\n"
    assert status_of(client.images.get, "missing") == 404
    assert client.api.create_container("box", host_config={"CpuShares": 9})["Warnings"]
    assert len(client.containers.prune()["ContainersDeleted"]) == 1

    web = client.containers.create("box", "httpd -f -h /tmp", name="web", ports={80: None}, cap_add=["SYS_ADMIN"])
    assert status_of(client.containers.create, "box", name="web") == 409
    assert web.put_archive("/tmp", archive({"page": b"content"}))
    web.start()
    web.reload()
    assert fetch(web.ports["80/tcp"][0]["HostPort"]) == b"content"
    assert web.exec_run(["sh", "-c", "echo out; echo err >&2; exit 3"], demux=True) == (3, (b"out\n", b"err\n"))
    started = client.api.exec_create(web.id, ["sh", "-c", "echo $$"])["Id"]
    assert int(b"".join(client.api.exec_start(started, stream=True))) > 1
    assert client.api.exec_inspect(started)["Pid"] > 1 << 22  # No process of this host can have it.
    chunks, stat = web.get_archive("/bin/busybox")
    with tarfile.open(fileobj=io.BytesIO(b"".join(chunks))) as packed:
        busybox = packed.extractfile("busybox").read()
    assert len(busybox) == stat["size"]
    web.remove(force=True)

    layers = {"0": archive({"busybox": busybox, "old": b""}), "1": archive({".wh.old": b"", "new": b""})}
    config = {"architecture": "amd64", "config": {"Entrypoint": ["/busybox", "ls"]}}
    manifest = [{"Config": "config", "RepoTags": ["loaded:1"], "Layers": list(layers)}]
    saved = archive({**layers, "config": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()})
    (image,) = client.images.load(saved)
    names = client.containers.run(image, remove=True).split()
    assert b"new" in names and b"old" not in names


use_the_sdk()
reach_servers_at_the_address_of_their_hostname()
