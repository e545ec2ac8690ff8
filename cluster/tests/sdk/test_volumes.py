"""E2B's volumes: their files with and without a sandbox."""

import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import GATEWAYS, KEY, OTHER_KEY, READER_KEY, eventually, http
from e2b import NotFoundException, Sandbox, SandboxException, Volume, VolumeException


def test_files_of_a_volume_outlive_sandboxes() -> None:
    volume = Volume.create("shared")
    assert [(row.volume_id, row.name) for row in Volume.list()] == [(volume.volume_id, "shared")]
    with pytest.raises(NotFoundException):
        volume.make_dir("/a/b")
    assert volume.make_dir("/a/b", force=True, mode=0o777).mode == 0o777
    data = os.urandom(300_000)
    with ThreadPoolExecutor() as pool:
        written = list(pool.map(lambda name: volume.write_file(f"/a/{name}", data, uid=1000, mode=0o600), ["x", "ü y"]))
    assert [(one.path, one.size, one.uid) for one in written] == [("/a/x", len(data), 1000), ("/a/ü y", len(data), 1000)]

    with Sandbox.create(volume_mounts={"/mnt/data": volume}) as box:
        assert box.get_info().volume_mounts == [{"name": "shared", "path": "/mnt/data"}]
        assert box.files.read("/mnt/data/a/x", format="bytes") == data
        box.commands.run("echo inside >/mnt/data/a/b/note")
        assert volume.read_file("/a/b/note") == "inside\n"
        volume.remove("/a/x")
        assert not box.files.exists("/mnt/data/a/x")
        with pytest.raises(SandboxException, match="VOLUME_IN_USE"):
            Sandbox.create(volume_mounts={"/mnt/data": "shared"})
        with pytest.raises(VolumeException, match="must not contain"):
            volume.read_file("/../../etc/passwd")

    again = Volume.connect(volume.volume_id)
    assert [entry.path for entry in again.list("/", depth=3)] == ["/a", "/a/b", "/a/b/note", "/a/ü y"]
    assert again.update_metadata("/a/b/note", gid=7).gid == 7 and not again.exists("/a/x")

    # At the storage limit, files can only be read and deleted.
    token = json.loads(http(f"{GATEWAYS[0]}/volumes/{volume.volume_id}", x_api_key=KEY)[1])["token"]
    file_url = f"{GATEWAYS[0]}/volumecontent/{volume.volume_id}/file?path=/more"
    quota = [os.environ["FARFORK"], "--socket", os.environ["VOTER_SOCKET"], "quota"]
    subprocess.check_call([*quota, "set", "default", "--stored", "1MiB"])
    try:
        status, body = http(file_url, b"more", "PUT", authorization=f"Bearer {token}")
        assert status == 429 and b"stored_bytes" in body
        again.remove("/a/b/note")
    finally:
        subprocess.check_call([*quota, "rm", "default"])

    url = f"{GATEWAYS[1]}/volumes/{volume.volume_id}"
    assert [http(url, x_api_key=key)[0] for key in (OTHER_KEY, READER_KEY)] == [404, 403]
    assert http(f"{GATEWAYS[1]}/volumecontent/{volume.volume_id}/path?path=/", authorization="Bearer wrong")[0] == 401
    # A failed request has released the volume when it returns.
    with pytest.raises(NotFoundException):
        again.remove("/a/x")
    assert Volume.destroy(volume.volume_id) and not Volume.destroy(volume.volume_id)
    eventually(lambda: not Sandbox.list().next_items())
