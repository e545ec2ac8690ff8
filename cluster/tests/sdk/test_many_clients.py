"""Thousands of clients follow commands through one gateway at once. They speak its protocol, because the SDK is too slow."""

import asyncio
import base64
import json
import os
import re
import resource
import struct
import time
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from conftest import GATEWAYS
from e2b import Sandbox

PER_SANDBOX = 40
TIMEOUT = 200


def nodes_mib() -> int:
    """Returns the anonymous memory of the nodes, without their workers."""
    statuses = "".join(Path(f"/proc/{pid}/status").read_text() for pid in os.environ["NODE_PIDS"].split())
    return sum(map(int, re.findall(r"RssAnon:\s+(\d+)", statuses))) >> 10


async def read_until(reader: asyncio.StreamReader, wanted: bytes) -> None:
    seen = b""
    while wanted not in seen:
        more = await reader.read(4096)
        assert more and b'"error"' not in more and not re.match(rb"HTTP/1.1 [45]", more), seen + more
        seen += more


async def follow(url: str, sandbox: Sandbox, pid: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connects to a command, and returns the connection once the gateway has confirmed it."""
    gateway, message = urlsplit(url), json.dumps({"process": {"pid": pid}}).encode()
    reader, writer = await asyncio.open_connection(gateway.hostname, gateway.port)
    head = [
        "POST /process.Process/Connect HTTP/1.1",
        f"host: {gateway.netloc}",
        "content-type: application/connect+json",
        f"content-length: {len(message) + 5}",
        f"e2b-sandbox-id: {sandbox.sandbox_id}",
        f"x-access-token: {sandbox._envd_access_token}",
    ]
    writer.write("\r\n".join([*head, "", ""]).encode() + struct.pack(">BI", 0, len(message)) + message)
    await read_until(reader, b'"start"')
    return reader, writer


async def follow_all(url: str, commands: list[tuple[Sandbox, int]], count: int) -> None:
    before, started = nodes_mib(), time.monotonic()
    targets = [commands[index // PER_SANDBOX] for index in range(count)]
    clients = await asyncio.gather(*(follow(url, *target) for target in targets))
    for sandbox, pid in commands:
        await asyncio.to_thread(sandbox.commands.send_stdin, pid, sandbox.sandbox_id)
    outputs = (base64.b64encode(sandbox.sandbox_id.encode()) for sandbox, _ in targets)
    await asyncio.gather(*(read_until(reader, output) for (reader, _), output in zip(clients, outputs, strict=True)))
    print(f"{count} clients of {url}: {time.monotonic() - started:.1f} s, {nodes_mib() - before} MiB more in the nodes")
    for _, writer in clients:
        writer.close()


@pytest.mark.parametrize("count", [819, 8192])
@pytest.mark.parametrize("url", GATEWAYS)
def test_every_client_gets_the_output_of_its_command(url: str, count: int) -> None:
    """The first gateway forwards most requests to the node of the second, which has the template."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    sandboxes = [Sandbox.create(timeout=900) for _ in range(0, count, PER_SANDBOX)]
    try:
        commands = []
        for sandbox in sandboxes:
            command = sandbox.commands.run("cat", background=True, stdin=True, timeout=0)
            command.disconnect()
            commands.append((sandbox, command.pid))
        asyncio.run(asyncio.wait_for(follow_all(url, commands, count), TIMEOUT))
    finally:
        for sandbox in sandboxes:
            sandbox.kill()
