"""A private network in which only package mirrors exist.

Nodes run in one network namespace. A second one has an address for each mirror, whose connections this process relays.
"""

import contextlib
import ctypes
import os
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

RANGE = "198.51.100.0/24"
NAME_SERVER = ("127.0.0.1", 5353)
CONNECT_TIMEOUT_SECONDS = 60
CLONE_NEWNET = 0x40000000


@contextlib.contextmanager
def network(mirrors: list[str], registries: dict[int, Path]) -> Iterator[list[str]]:
    """Creates the network, and yields the words that run a command on its host. `registries` maps its ports to Unix sockets."""
    host, world = (f"farfork-tb-{os.getpid()}-{part}" for part in ("host", "world"))
    addresses = {name: f"198.51.100.{number}" for number, name in enumerate(mirrors, 10)}
    with contextlib.ExitStack() as cleanup:
        for namespace in (host, world):
            ip(f"netns add {namespace}")
            cleanup.callback(ip, f"netns delete {namespace}")
        ip(f"link add uplink netns {host} type veth peer name downlink netns {world}")
        for words in ("link set lo up", "link set uplink up", "address add 198.51.100.1/24 dev uplink"):
            ip(f"-netns {host} {words}")
        ip(f"-netns {world} link set downlink up")
        for name, address in addresses.items():
            ip(f"-netns {world} address add {address}/24 dev downlink")
            for port in (80, 443):
                start(relay, bind_in(world, socket.SOCK_STREAM, (address, port)), (name, port))
        for port, registry in registries.items():
            start(relay, bind_in(host, socket.SOCK_STREAM, ("127.0.0.1", port)), registry)
        start(answer_queries, bind_in(host, socket.SOCK_DGRAM, NAME_SERVER), addresses)
        yield ["nsenter", f"--net=/run/netns/{host}"]


def ip(words: str) -> None:
    subprocess.run(["ip", *words.split()], check=True)


def start(work: Callable[..., None], *arguments: object) -> None:
    threading.Thread(target=work, args=arguments, daemon=True).start()


def bind_in(namespace: str, kind: socket.SocketKind, address: tuple[str, int]) -> socket.socket:
    def on_own_thread() -> socket.socket:
        with open(f"/run/netns/{namespace}") as file:
            if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNET) != 0:
                raise OSError(ctypes.get_errno(), f"cannot enter the namespace {namespace}")
        bound = socket.socket(socket.AF_INET, kind)
        bound.bind(address)
        return bound

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(on_own_thread).result()


def connect(target: tuple[str, int] | Path) -> socket.socket:
    if isinstance(target, Path):
        local = socket.socket(socket.AF_UNIX)
        local.connect(str(target))
        return local
    remote = socket.create_connection(target, CONNECT_TIMEOUT_SECONDS)
    remote.settimeout(None)
    return remote


def relay(listener: socket.socket, target: tuple[str, int] | Path) -> None:
    def copy(source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_WR)

    def serve(client: socket.socket) -> None:
        # A failed connection reaches the client as a closed one.
        with contextlib.suppress(OSError), client, connect(target) as server:
            start(copy, client, server)
            copy(server, client)

    listener.listen()
    while True:
        start(serve, listener.accept()[0])


def answer_queries(server: socket.socket, addresses: dict[str, str]) -> None:
    """Resolves the mirrors, and answers NXDOMAIN for all other names."""
    while True:
        query, client = server.recvfrom(512)
        labels, at = [], 12
        while at < len(query) and (length := query[at]):
            labels.append(query[at + 1 : at + 1 + length].decode("ascii", "replace").lower())
            at += 1 + length
        address, question = addresses.get(".".join(labels)), query[12 : at + 5]
        record = b""
        if address and question.endswith(b"\0\1\0\1"):
            record = b"\xc0\x0c\0\1\0\1\0\0\0\x3c\0\4" + socket.inet_aton(address)
        flags = bytes([0x81, 0x80 if address else 0x83])
        server.sendto(query[:2] + flags + bytes([0, 1, 0, bool(record), 0, 0, 0, 0]) + question + record, client)
