"""Times a guest's transfers through the router beside taps, and forks with the router's network beside forks without one.

usage: PYTHONPATH=python python3 bench/network.py FARFORK

Needs root. The nodes and the server run in new network namespaces. Each sample alternates with one of its control.
"""

import argparse
import contextlib
import json
import math
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from farfork._http import Node

TEMPLATE = "bench"
HOST = "203.0.113.1"
SERVER = "203.0.113.2"
PORT = 5001
BLOCK_BYTES = 1 << 18
NODE_FLAGS = {"taps": ["--guest-network=10.90.0.0/22", "--guest-nat"], "router": ["--guest-router"]}
START_TIMEOUT_S = 60
# Time for a node to finish the work that follows a fork and a kill.
REST_S = 0.3
TRANSFER_TARGET = 1.25
FORK_TARGET = 1.2
# Runs in the guest. A sample lasts from the connect until the last byte, or the server's confirmation of it, has arrived.
CLIENT = f"""
import socket, time
block = bytearray({BLOCK_BYTES})
def transfer(direction, size):
    began = time.perf_counter()
    with socket.socket() as client:
        client.connect(("{SERVER}", {PORT}))
        client.sendall(f"{{direction}} {{size}}\\n".encode())
        if direction == "upload":
            for _ in range(size // len(block)):
                client.sendall(block)
        received = sum(iter(lambda: client.recv_into(block), 0))
    assert received == (1 if direction == "upload" else size), received
    return (time.perf_counter() - began) * 1000
"""

Samples = dict[str, list[float]]
"""Times in milliseconds: first of the subject, then of its control."""


class BenchNode:
    def __init__(self, program: Path, directory: Path) -> None:
        self.program = program
        self.socket = str(directory / "farfork.sock")
        self.api = Node(self.socket, None, None)

    def run(self, *arguments: str | Path) -> str:
        return subprocess.check_output([self.program, "--socket", self.socket, *arguments], text=True)

    def fork(self, count: int, has_network: bool) -> list[str]:
        request = {"from": {"template": TEMPLATE}, "count": count, "network": has_network}
        response = self.api.request("POST", "/v1/forks", **request)
        assert len(response["children"]) == count, response
        return [child["id"] for child in response["children"]]


def main() -> None:
    # Unwind on SIGTERM too: the nodes would outlive this process.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("farfork", type=Path, help="the program to measure")
    parser.add_argument("--cpu", default="auto", help="CPU back end of the nodes (default: %(default)s)")
    parser.add_argument("--mib", type=int, default=32, help="size of a transfer (default: %(default)s)")
    parser.add_argument("--transfers", type=int, default=10, help="samples of each transfer (default: %(default)s)")
    parser.add_argument("--forks", type=int, default=30, help="samples of a single fork (default: %(default)s)")
    parser.add_argument("--bursts", type=int, default=8, help="samples of a burst (default: %(default)s)")
    parser.add_argument("--burst-size", type=int, default=20, help="children in a burst (default: %(default)s)")
    parser.add_argument("--json", type=Path, help="file for the samples")
    parser.add_argument("--role", choices=["host", "server"], help=argparse.SUPPRESS)
    options = parser.parse_args()

    if options.role == "server":
        serve()
    elif options.role == "host":
        measure(options)
    elif os.geteuid() == 0:
        os.execvp("unshare", in_new_namespace("host"))
    else:
        parser.error("network namespaces and taps need root")


def measure(options: argparse.Namespace) -> None:
    rows: dict[str, Samples] = {}
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="farfork-")))
        stack.enter_context(start_server())
        router = stack.enter_context(start_node(options, directory, "router"))
        taps = stack.enter_context(start_node(options, directory, "taps"))

        # Both nodes import the template, so that they hold its memory in the same way.
        file = directory / "template"
        taps.run("template", "build", "built", "--rootfs=python", "--ram=256MiB", "--main=python3 /usr/lib/farfork/main.py")
        taps.run("template", "export", "built", file)
        for node in (router, taps):
            node.run("template", "import", TEMPLATE, file)

        for direction in ("download", "upload"):
            name = f"{direction} of {options.mib} MiB"
            rows[name] = time_transfers({"router": router, "taps": taps}, direction, options.mib << 20, options.transfers)
            report(name, rows[name], TRANSFER_TARGET)

        forks = [
            ("rested fork", 1, options.forks),
            (f"burst of {options.burst_size} forks", options.burst_size, options.bursts),
        ]
        for name, children, count in forks:
            rows[name] = time_forks(router, children, count)
            report(name, rows[name], FORK_TARGET)

    if options.json:
        options.json.write_text(json.dumps(rows))


def time_transfers(nodes: dict[str, BenchNode], direction: str, size: int, count: int) -> Samples:
    machines = {name: node.fork(1, has_network=True)[0] for name, node in nodes.items()}
    for name, node in nodes.items():
        node.run("eval", machines[name], CLIENT)

    def sample(name: str) -> float:
        return float(nodes[name].run("eval", machines[name], f"transfer('{direction}', {size})"))

    samples = interleave(list(nodes), sample, count)
    for name, node in nodes.items():
        node.run("kill", machines[name])
    return samples


def time_forks(node: BenchNode, children: int, count: int) -> Samples:
    """Times a request until its response, which the node sends when all children are ready."""

    def sample(name: str) -> float:
        time.sleep(REST_S)
        began = time.perf_counter()
        machines = node.fork(children, has_network=name == "with a network")
        elapsed_ms = (time.perf_counter() - began) * 1000

        node.run("kill", *machines)
        return elapsed_ms

    return interleave(["with a network", "without"], sample, count)


def interleave(names: list[str], sample: Callable[[str], float], count: int) -> Samples:
    """Takes samples in alternating order, after two rounds that warm up."""
    for name in names * 2:
        sample(name)

    samples: Samples = {name: [] for name in names}
    for index in range(count):
        for name in names[::-1] if index % 2 else names:
            samples[name].append(sample(name))
    return samples


def report(row: str, samples: Samples, target: float) -> None:
    subject, control = (percentile(times, 0.5) for times in samples.values())
    ratio = subject / control
    print(f"{row}: {ratio:.2f}x, target {target}x {'met' if ratio <= target else 'missed'}")
    for name, times in samples.items():
        print(
            f"  {name}: n = {len(times)}, p50 {percentile(times, 0.5):.1f} ms, p99 {percentile(times, 0.99):.1f} ms", flush=True
        )


def percentile(times: list[float], share: float) -> float:
    return sorted(times)[math.ceil(len(times) * share) - 1]


@contextlib.contextmanager
def start_node(options: argparse.Namespace, parent: Path, name: str) -> Iterator[BenchNode]:
    directory = parent / name
    directory.mkdir()
    node = BenchNode(options.farfork.absolute(), directory)
    log = directory / "log"
    flags = [f"--data={directory}/data", f"--socket={node.socket}", f"--cpu={options.cpu}", "--guest-dns=127.0.0.1:5353"]
    flags.append("--on-stop=kill")

    with log.open("w") as output, subprocess.Popen([node.program, "node", *flags, *NODE_FLAGS[name]], stderr=output) as process:
        try:
            deadline = time.monotonic() + START_TIMEOUT_S
            while " ready " not in log.read_text():
                if process.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError(f"the node with {name} did not start:\n{log.read_text()}")
                time.sleep(0.05)
            yield node
        finally:
            process.terminate()


@contextlib.contextmanager
def start_server() -> Iterator[None]:
    """Starts the server in a network namespace that is connected to this one."""
    with subprocess.Popen(in_new_namespace("server"), stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout and server.stdout.readline(), "the server did not start"
            commands = [
                "ip link set lo up",
                f"ip link add eth0 up type veth peer name eth0 netns {server.pid}",
                f"ip address add {HOST}/24 dev eth0",
                f"nsenter --net --target {server.pid} ip address add {SERVER}/24 dev eth0",
                f"nsenter --net --target {server.pid} ip link set eth0 up",
            ]
            for command in commands:
                subprocess.run(command.split(), check=True)
            yield
        finally:
            server.terminate()


def serve() -> None:
    """Serves one client at a time, which names a direction and a size."""
    block = bytearray(BLOCK_BYTES)
    listener = socket.create_server(("", PORT))
    print("listening", flush=True)

    while True:
        with listener.accept()[0] as client, client.makefile("rb") as reader:
            direction, size = reader.readline().split()
            blocks = int(size) // BLOCK_BYTES
            if direction == b"download":
                for _ in range(blocks):
                    client.sendall(block)
            elif all(reader.readinto(block) == BLOCK_BYTES for _ in range(blocks)):
                client.sendall(b".")


def in_new_namespace(role: str) -> list[str]:
    return ["unshare", "--net", sys.executable, *sys.argv, f"--role={role}"]


if __name__ == "__main__":
    main()
