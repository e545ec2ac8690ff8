"""Times vCPUs, CPU limits, page-outs and volumes, each in turn with its control (docs/guide/resources.md).

usage: PYTHONPATH=python python3 bench/resources.py TEMPLATE NODE NODE NODE > samples.json

FARFORK_SOCKET is the socket of the first of the three nodes. TEMPLATE has Python, one vCPU and at least 512 MiB.
"""

import json
import math
import os
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from farfork import Client, Machine

TEMPLATE, NODES = sys.argv[1], sys.argv[2:]
MIB = 1 << 20
VOLUME = f"bench-{os.getpid()}"
COMPILER = "import argparse; compile(open(argparse.__file__).read(), '', 'exec')"
COMPILE = ["sh", "-c", 'python3 -c "$0" & python3 -c "$0" && wait $!', COMPILER]
SYNC = """import os, sys, time
file = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT)
for _ in range(100):
    began = time.perf_counter(); os.write(file, os.urandom(4096)); os.fsync(file); print(time.perf_counter() - began)"""
client = Client()
samples_ms: dict[str, list[float]] = defaultdict(list)


@contextmanager
def timed(name: str) -> Iterator[None]:
    # Let the previous machine finish exiting.
    time.sleep(0.1)
    began = time.perf_counter()
    yield
    samples_ms[name].append((time.perf_counter() - began) * 1000)


def fork(template: str = TEMPLATE, volume: str | None = None, on: str = NODES[0]) -> Machine:
    """Forks with a CPU limit that is never reached, so that no fork gets a spare child."""
    return client.fork(template, on=on, cpu_limit=32, volumes=[volume] if volume else [])[0]


def echo(machine: Machine) -> None:
    assert machine.run(["echo", "42"]).stdout == "42\n"


def usage(machine: Machine) -> int:
    return int(client._api.request("GET", f"/v1/machines/{machine.id}")["usage"]["private_bytes"])


def first_output() -> None:
    ways = {"": (TEMPLATE, None), ", 4 vCPUs": (client.prepare(TEMPLATE, vcpus=4), None)}
    for _ in range(50):
        for name, way in (ways | {f", volume {mode}": (TEMPLATE, f"{VOLUME}:/v:{mode}") for mode in ("ro", "cow", "rw")}).items():
            with timed(f"fork and echo{name}"):
                echo(machine := fork(*way))
            machine.kill()


def compiles() -> None:
    templates = {1: TEMPLATE, 2: client.prepare(TEMPLATE, vcpus=2)}
    for _ in range(3):
        for vcpus, template in templates.items():
            with fork(template) as machine, timed(f"two compilers, {vcpus} vCPUs"):
                machine.run(COMPILE)
        for is_busy in False, True:
            with client.fork(TEMPLATE, on=NODES[0], cpu_limit=0.5)[0] as machine, fork(templates[2]) as neighbor:
                for _ in range(2 * is_busy):
                    neighbor.start("while :; do :; done")
                with timed(f"two compilers, half a CPU, {'busy' if is_busy else 'idle'} neighbor"):
                    machine.run(COMPILE)


def memory() -> None:
    for _ in range(5):
        with fork() as machine:
            echo(machine)
            before = usage(machine)
            machine.run("dd if=/dev/zero of=/dev/shm/freed bs=1M count=200")
            with timed("80 % of 200 MiB back"):
                machine.run("rm /dev/shm/freed")
                while usage(machine) > before + 40 * MIB:
                    time.sleep(0.05)
            client._api.request("POST", f"/v1/machines/{machine.id}/page-out")
            for name in "first", "second":
                with timed(f"{name} echo after a page-out"):
                    echo(machine)


def volume_io() -> None:
    while len(copies := next(volume.copies for volume in client.volumes() if volume.name == VOLUME)) < 2:
        time.sleep(0.5)
    (remote,) = set(NODES) - set(copies)
    for part in range(8):
        for name, node in ("node with a copy", NODES[0]), ("node without", remote):
            with fork(volume=f"{VOLUME}:/v:ro", on=node) as machine:
                machine.run("ls /v; dd if=/dev/zero of=/dev/null count=1")
                with timed(f"first read of 32 MiB, {name}"):
                    machine.run(f"dd if=/v/{part} of=/dev/null bs=1M")
    with fork(volume=f"{VOLUME}:/v") as machine:
        for name, path in ("root disk", "/root/synced"), ("volume", "/v/synced"):
            seconds = machine.run(["python3", "-c", SYNC, path]).stdout.split()
            samples_ms[f"append 4 KiB and fsync, {name}"] = [float(each) * 1000 for each in seconds]


with tempfile.TemporaryDirectory() as directory:
    for number in range(8):
        Path(directory, str(number)).write_bytes(os.urandom(32 * MIB))
    client.create_volume(VOLUME, directory, size=100 << 30)
try:
    for measure in volume_io, first_output, compiles, memory:
        measure()
finally:
    client.remove_volume(VOLUME)
    json.dump(samples_ms, sys.stdout)
    for name, samples in samples_ms.items():
        p50, p99 = (sorted(samples)[math.ceil(share * len(samples)) - 1] for share in (0.5, 0.99))
        print(f"{name}: n = {len(samples)}, p50 {p50:.1f} ms, p99 {p99:.1f} ms", file=sys.stderr)
