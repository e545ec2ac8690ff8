"""Gateway behavior that is independent of the SDK: tenants, retries, concurrency, ports and host names."""

import json
import socket
import uuid
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import urlsplit

import pytest
from conftest import GATEWAYS, KEY, OTHER_KEY, READER_KEY, eventually, http
from e2b import CommandExitException, Sandbox, SandboxQuery

# Responds to a request with its Host header, or upgrades the connection and echoes a line.
SERVER = r"""
import socket
with socket.create_server(("127.0.0.1", 8000)) as server:
    print(flush=True)
    while True:
        with server.accept()[0] as client:
            head = client.recv(9999).lower()
            if b"upgrade: echo" in head:
                client.sendall(b"HTTP/1.1 101 \r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n")
                client.sendall(client.recv(99))
            else:
                client.sendall(b"HTTP/1.0 200 \r\n\r\n" + head.split(b"\nhost: ")[1].split()[0])
"""


def api(method: str, path: str, body: object = None, key: str = KEY, at: int = 0, **headers: str) -> tuple[int, Any]:
    status, said = http(GATEWAYS[at] + path, json.dumps(body or {}).encode(), method, x_api_key=key, **headers)
    return status, json.loads(said or "null")


def connected(url: str) -> socket.socket:
    return socket.create_connection((urlsplit(url).hostname, urlsplit(url).port or 0), 120)


def serve(box: Sandbox) -> None:
    box.files.write("server.py", SERVER)
    next(iter(box.commands.run("python3 server.py", background=True, timeout=0)))


def test_a_hundred_concurrent_sandboxes() -> None:
    metadata = {"crowd": str(uuid.uuid4())}

    def client(number: int) -> Sandbox:
        box = Sandbox.create(metadata=metadata, envs={"N": str(number)}, api_url=GATEWAYS[number % len(GATEWAYS)])
        assert box.commands.run("echo $N").stdout == f"{number}\n"
        return box

    with ThreadPoolExecutor(100) as threads:
        boxes = list(threads.map(client, range(100)))
        listed = Sandbox.list(SandboxQuery(metadata=metadata), limit=200).next_items()
        assert sorted(info.sandbox_id for info in listed) == sorted({box.sandbox_id for box in boxes}) and len(listed) == 100
        assert all(threads.map(lambda box: box.kill(), boxes))


def test_retried_create_makes_only_one_sandbox() -> None:
    key = str(uuid.uuid4())
    body = {"templateID": "base", "metadata": {"once": key}}
    head = f"POST /v2/sandboxes HTTP/1.1\r\nHost: x\r\nX-API-Key: {KEY}\r\nIdempotency-Key: {key}\r\n"
    with connected(GATEWAYS[0]) as deaf:
        deaf.sendall(f"{head}Content-Length: {len(json.dumps(body))}\r\n\r\n{json.dumps(body)}".encode())
        eventually(lambda: api("GET", f"/v2/sandboxes?metadata=once%3D{key}")[1])
    ids = {api("POST", "/v2/sandboxes", body, at=at, idempotency_key=key)[1]["sandboxID"] for at in range(len(GATEWAYS))}
    assert [row["sandboxID"] for row in api("GET", f"/v2/sandboxes?metadata=once%3D{key}")[1]] == list(ids) and len(ids) == 1
    assert api("POST", "/v2/sandboxes", body, OTHER_KEY, idempotency_key=key)[0] == 404
    assert Sandbox.kill(ids.pop())


def test_tenants_are_isolated(box: Sandbox) -> None:
    own, snapshot = f"/sandboxes/{box.sandbox_id}", box.create_snapshot().snapshot_id
    build = api("POST", "/v3/templates", {"name": "unbuilt"})[1]["templateID"]
    verbs = "connect", "pause", "fork", "timeout", "snapshots"
    asked = [("GET", own), ("DELETE", own), ("GET", f"{own}/metrics"), ("PUT", f"{own}/network")]
    asked += [("POST", f"{own}/{verb}") for verb in verbs] + [("GET", f"/templates/{build}/builds/{build}/status")]
    asked += [("DELETE", f"/templates/default%2F{snapshot}"), ("GET", "/templates/aliases/default%2Fsandbox")]
    asked += [("GET", f"{own}/logs"), ("GET", "/templates/default%2Fsandbox/tags")]
    forged = json.dumps({"who": {"uid": 0}, "rights": {"level": "admin", "tenant": None}})
    with Sandbox.create() as sibling:
        token = api("GET", f"/sandboxes/{sibling.sandbox_id}")[1]["envdAccessToken"]
        assert http(f"{GATEWAYS[0]}/envs", e2b_sandbox_id=sibling.sandbox_id, x_access_token=token)[0] == 200
    for _ in "running", "paused":
        for at, gateway in enumerate(GATEWAYS):
            for method, path in asked:
                assert api(method, path, key=OTHER_KEY, at=at, farfork_caller=forged)[0] == 404, path
                assert api(method, path, key="e2b_00", at=at)[0] == 401, path
            assert api("GET", "/v2/sandboxes", key=OTHER_KEY, at=at) == api("GET", "/snapshots", key=OTHER_KEY) == (200, [])
            assert api("GET", "/v2/templates", key=OTHER_KEY, at=at) == (200, [])
            assert api("POST", "/sandboxes", {"templateID": f"default/{snapshot}"}, OTHER_KEY, at)[0] == 404
            assert api("PUT", f"/templates/{build}/uploads/0?00", at=at)[0] == 404
            for port in "49983", "49999":
                assert (
                    http(f"{gateway}/envs", e2b_sandbox_id=box.sandbox_id, e2b_sandbox_port=port, x_access_token=token)[0]
                    == 401
                )
        status, seen = api("GET", own, key=READER_KEY)
        assert (status, "envdAccessToken" in seen, api("POST", f"{own}/connect", key=READER_KEY)[0]) == (200, False, 403)
        box.pause()
    assert Sandbox.delete_snapshot(snapshot) and box.kill() and api("GET", own)[0] == 404


def test_unsupported_features_are_rejected_with_a_message(box: Sandbox) -> None:
    more: list[dict[str, object]] = [
        {"cpuCount": 2},
        {"network": {"exposeLocalhostPorts": False}},
        {"network": {"dnsServers": ["192.0.2.1"]}},
    ]
    asked: list[tuple[str, object]] = [("/sandboxes", {"templateID": "base", **one}) for one in more]
    for path, body in [*asked, ("/api-keys", {}), (f"/sandboxes/{box.sandbox_id}/pause", {"memory": False})]:
        status, said = api("POST", path, body)
        assert (status, said["code"]) == (400, 400) and said["message"].startswith("farfork does not support"), said
    assert [row["sandboxID"] for row in api("GET", "/v2/sandboxes")[1]] == [box.sandbox_id]


def test_limits_domain_and_missing_network(box: Sandbox) -> None:
    own = f"/sandboxes/{box.sandbox_id}"
    assert api("POST", f"{own}/fork", {"count": 10_001})[0] == 400
    assert api("POST", "/sandboxes", {"templateID": "none", "envVars": {"A": "x" * (128 << 10)}})[0] == 400
    assert Sandbox.connect(box.sandbox_id, domain="other.test").get_host(80) == f"80-{box.sandbox_id}.farfork.test:3000"
    assert "has no network" in api("GET", f"{own}/logs")[1]["logEntries"][0]["message"]
    status, said = api("POST", "/sandboxes", {"templateID": "base", "network": {"allowOut": ["192.0.2.1"]}})
    assert status == 400 and "has no network" in said["message"]


def test_a_program_that_may_need_avx_gets_a_hint(box: Sandbox) -> None:
    lacks_avx = " avx" not in box.commands.run("cat /proc/cpuinfo").stdout

    for command, has_hint in [("kill -ILL $$", lacks_avx), ("exit 4", False)]:
        with pytest.raises(CommandExitException) as failed:
            box.commands.run(command)
        assert ("--cpu-model x86-64-v3" in str(failed.value.error)) == has_hint


def test_templates_are_listed_with_their_sizes() -> None:
    listed = {row["templateID"]: row["memoryMB"] for row in api("GET", "/templates")[1]}
    assert listed == {"sandbox": 1024, "code-interpreter": 1024}
    assert api("GET", "/v2/templates/base")[1]["defaultBuild"] == api("GET", "/templates/base/builds")[1][0]
    assert api("GET", "/templates/never-built/tags")[0] == 404


def test_ports_are_reached_through_any_node() -> None:
    with Sandbox.create(network={"allow_public_traffic": False}) as box:
        serve(box)
        host, token = box.get_host(8000), box.traffic_access_token or ""
        for gateway in GATEWAYS:
            assert http(gateway, host=host)[0] == 403
            # Open more connections than a machine has streams.
            assert {http(gateway, host=host, e2b_traffic_access_token=token) for _ in range(35)} == {(200, host.encode())}
            status, said = http(gateway, host=box.get_host(8001), e2b_traffic_access_token=token)
            assert status == 502 and b"port is not open" in said
            with connected(gateway) as stream:
                head = f"GET / HTTP/1.1\r\nHost: {host}\r\nE2b-Traffic-Access-Token: {token}\r\n"
                stream.sendall(f"{head}Connection: upgrade\r\nUpgrade: echo\r\n\r\n".encode())
                assert stream.recv(999).startswith(b"HTTP/1.1 101")
                stream.sendall(b"again")
                assert stream.recv(99) == b"again"


def test_host_names_and_tls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("E2B_API_URL")
    monkeypatch.delenv("E2B_SANDBOX_URL")
    with Sandbox.create() as box:
        serve(box)
        assert http(f"https://{box.get_host(8000)}") == (200, box.get_host(8000).encode())
        url = box.download_url("server.py")
        assert url.startswith("https://49983-") and http(url) == (200, SERVER.encode())
