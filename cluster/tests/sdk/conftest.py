"""These tests run against a cluster that `cluster/tests/node/cluster/sdks.rs` starts and describes in environment variables."""

import os
import socket
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator

import pytest
from e2b import Sandbox

# Without these the SDKs would connect to E2B's own service.
GATEWAYS = os.environ["GATEWAYS"].split()
KEY, READER_KEY, OTHER_KEY = (os.environ[name] for name in ("E2B_API_KEY", "READER_KEY", "OTHER_KEY"))
assert os.environ["E2B_API_URL"] in GATEWAYS and os.environ["E2B_VOLUME_API_URL"] in GATEWAYS


@pytest.fixture(scope="session", autouse=True)
def name_server() -> None:
    """Runs the DNS server that this process uses. It resolves every name to 127.0.0.1."""
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind(("127.0.0.1", 53))

    def serve() -> None:
        while True:
            query, client = server.recvfrom(512)
            question = query[12 : query.index(0, 12) + 5]
            count = question.endswith(b"\0\1\0\1")
            head = query[:2] + bytes([0x81, 0x80, 0, 1, 0, count, 0, 0, 0, 0])
            server.sendto(head + question + count * bytes([0xC0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 127, 0, 0, 1]), client)

    threading.Thread(target=serve, daemon=True).start()


@pytest.fixture
def box() -> Iterator[Sandbox]:
    with Sandbox.create() as sandbox:
        yield sandbox


def eventually(condition: Callable[[], object]) -> None:
    until = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < until
        time.sleep(0.1)


def http(url: str, body: bytes | None = None, method: str | None = None, **headers: str) -> tuple[int, bytes]:
    request = urllib.request.Request(url, body, {name.replace("_", "-"): text for name, text in headers.items()}, method=method)
    try:
        with urllib.request.urlopen(request, timeout=120) as answer:
            return answer.status, answer.read()
    except urllib.error.HTTPError as refusal:
        return refusal.code, refusal.read()
