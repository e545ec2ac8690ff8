"""Times `echo` in a running machine by plain HTTP and by the agent's protocol, in turn.

usage: PYTHONPATH=python python3 bench/exec.py TEMPLATE NODE... > samples.json

FARFORK_SOCKET is the socket of a node. The machine runs on each NODE in turn. Every sample opens a new connection.
"""

import json
import math
import os
import socket
import sys
import time
from collections.abc import Callable
from http.client import HTTPConnection

from farfork import Client, Machine

TEMPLATE, *NODES = sys.argv[1:]
SAMPLES = 200
COMMAND = ["echo", "42"]


def by_http(machine: Machine) -> str:
    connection = HTTPConnection("node")
    with socket.socket(socket.AF_UNIX) as connection.sock:
        connection.sock.connect(os.environ["FARFORK_SOCKET"])
        connection.request("POST", f"/v1/machines/{machine.id}/exec", json.dumps({"command": COMMAND}).encode())
        return str(json.load(connection.getresponse())["stdout"])


def by_protocol(machine: Machine) -> str:
    return machine.run(COMMAND).stdout


def main() -> None:
    ways: list[Callable[[Machine], str]] = [by_http, by_protocol]
    samples_ms: dict[str, list[float]] = {}
    for node in NODES:
        with Client().fork(TEMPLATE, on=node) as (machine,):
            for _ in range(SAMPLES):
                ways.reverse()
                for way in ways:
                    # Let the guest finish with the previous program.
                    time.sleep(0.03)
                    began = time.perf_counter()
                    assert way(machine) == "42\n"
                    samples_ms.setdefault(f"{node} {way.__name__}", []).append((time.perf_counter() - began) * 1000)
    for name, samples in samples_ms.items():
        p50, p99 = (sorted(samples)[math.ceil(len(samples) * share) - 1] for share in (0.5, 0.99))
        print(f"{name}: n = {len(samples)}, p50 {p50:.2f} ms, p99 {p99:.2f} ms", file=sys.stderr)
    json.dump(samples_ms, sys.stdout)


if __name__ == "__main__":
    main()
