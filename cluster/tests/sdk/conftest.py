"""These tests run against a cluster that `cluster/tests/node/cluster/sdks.rs` starts, and names in the environment."""

import os
import socket
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator

import pytest
from e2b import Sandbox

# Without these the SDKs would ask E2B's own service.
GATEWAYS = os.environ["GATEWAYS"].split()
KEY, READER_KEY, OTHER_KEY = (os.environ[name] for name in ("E2B_API_KEY", "READER_KEY", "OTHER_KEY"))
assert os.environ["E2B_API_URL"] in GATEWAYS


@pytest.fixture(scope="session", autouse=True)
def name_server() -> None:
    """The one that this process asks: every name is 127.0.0.1."""
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind(("127.0.0.1", 53))

    def answer() -> None:
        while True:
            asked, client = server.recvfrom(512)
            question = asked[12 : asked.index(0, 12) + 5]
            count = question.endswith(b"\0\1\0\1")
            head = asked[:2] + bytes([0x81, 0x80, 0, 1, 0, count, 0, 0, 0, 0])
            server.sendto(head + question + count * bytes([0xC0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 127, 0, 0, 1]), client)

    threading.Thread(target=answer, daemon=True).start()


@pytest.fixture
def box() -> Iterator[Sandbox]:
    with Sandbox.create() as sandbox:
        yield sandbox


def eventually(holds: Callable[[], object]) -> None:
    until = time.monotonic() + 120
    while not holds():
        assert time.monotonic() < until
        time.sleep(0.1)


def http(url: str, body: bytes | None = None, method: str | None = None, **headers: str) -> tuple[int, bytes]:
    request = urllib.request.Request(url, body, {name.replace("_", "-"): text for name, text in headers.items()}, method=method)
    try:
        with urllib.request.urlopen(request, timeout=120) as answer:
            return answer.status, answer.read()
    except urllib.error.HTTPError as refusal:
        return refusal.code, refusal.read()
