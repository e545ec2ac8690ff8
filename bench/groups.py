"""Times the branch of a group of two, in turn with its members branched side by side.

usage: PYTHONPATH=python python3 bench/groups.py (--farfork PROGRAM | --socket PATH)

A sample lasts from the first request until all copies are ready. The cluster needs two nodes and a guest network.
"""

import argparse
import contextlib
import json
import math
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from farfork import Client, Machine, Machines
from farfork._http import Node
from farfork._methods import blocking

TARGET = 1.3
# Time for the nodes to finish the work that follows a branch and a kill.
REST_S = 0.3
# Gives each freeze some changed pages.
CHANGE = "head -c 1000000 /dev/urandom > /dev/shm/changed"

release_images = blocking(Machine._release_images)

Samples = dict[str, list[float]]
"""Times in milliseconds: first of the group, then of its control."""


class Bench:
    def __init__(self, socket: str, network: str, members: Machines, pool: ThreadPoolExecutor) -> None:
        self.client = Client(socket)
        self.api = Node(socket, None, None)
        self.network = network
        self.members = members
        self.pool = pool

    def measure(self, on: str | None, count: int) -> Samples:
        samples: Samples = {"group": [], "side by side": []}
        steps = [("group", self.branch_group), ("side by side", self.branch_members)]
        for _ in range(count + 1):
            for name, step in steps:
                for member in self.members:
                    member.run(CHANGE)
                time.sleep(REST_S)
                samples[name].append(step(on))
            steps.reverse()

        # The first samples include loading the template on the other node.
        return {name: times[1:] for name, times in samples.items()}

    def branch_group(self, on: str | None) -> float:
        began = time.perf_counter()
        (copy,) = self.client.branch_network(self.network, on=on)
        took_ms = (time.perf_counter() - began) * 1000

        self.client.kill_network(copy.network)
        assert len(copy.members) == len(self.members), copy
        return took_ms

    def branch_members(self, on: str | None) -> float:
        # The client's `branch` would add requests that remove images.
        def branch(id: str) -> Any:
            return self.api.request("POST", f"/v1/machines/{id}/branch", count=1, on=on, network=True)

        began = time.perf_counter()
        responses = list(self.pool.map(branch, [member.id for member in self.members]))
        took_ms = (time.perf_counter() - began) * 1000

        for member, response in zip(self.members, responses, strict=True):
            (child,) = (self.client.machine(child["id"]) for child in response["children"])
            release_images(member, response, [child])
            child.kill()
        return took_ms


def main() -> None:
    # Unwind on SIGTERM too: the nodes would outlive this process.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    cluster = parser.add_mutually_exclusive_group(required=True)
    cluster.add_argument("--farfork", type=Path, help="start a temporary cluster with this program")
    cluster.add_argument("--socket", help="use the running cluster whose first node has this socket")
    parser.add_argument("--nodes", nargs=2, default=["node-1", "node-2"], help="names of that node and of another")
    parser.add_argument("--template", default="base", help="a Linux template with a shell")
    parser.add_argument("--samples", type=int, default=30)
    parser.add_argument("--json", type=Path, help="write the samples to this file")
    options = parser.parse_args()
    near, far = options.nodes

    with contextlib.ExitStack() as stack:
        socket = options.socket or stack.enter_context(temporary_cluster(options.farfork))
        client = Client(socket)
        network = client.create_network(f"bench-{os.getpid()}").name
        stack.callback(client.remove_network, network)
        members = stack.enter_context(client.fork(options.template, 2, on=near, join=[network]))

        # Both nodes keep all of the template in memory while it has children.
        stack.enter_context(client.fork(options.template, 2, on=far))
        bench = Bench(socket, network, members, stack.enter_context(ThreadPoolExecutor(len(members))))
        rows = {"same node": bench.measure(None, options.samples), "another node": bench.measure(far, options.samples)}

    report(rows)
    if options.json:
        options.json.write_text(json.dumps(rows))


@contextlib.contextmanager
def temporary_cluster(program: Path) -> Iterator[str]:
    """Starts two nodes, and yields the socket of the first."""
    with tempfile.TemporaryDirectory(prefix="farfork-") as directory:
        environment = os.environ | {"FARFORK_CONFIG": f"{directory}/config.toml"}
        data = ["--data", f"{directory}/up"]
        up = [str(program), "up", *data, "--nodes", "2", "--output", "json", "--no-guest-network", "--", "--guest-router"]
        nodes = json.loads(subprocess.check_output(up, env=environment))["nodes"]
        try:
            yield nodes[0]["socket"]
        finally:
            subprocess.run([str(program), "down", "--kill", *data], env=environment, check=True, stdout=subprocess.DEVNULL)


def report(rows: dict[str, Samples]) -> None:
    print("| branch to | n | p50 | p99 | control's p50 | control's p99 | result | target |")
    print("|---|---|---|---|---|---|---|---|")
    for name, samples in rows.items():
        group, control = samples.values()
        times = " | ".join(f"{percentile(series, share):.1f} ms" for series in (group, control) for share in (0.5, 0.99))
        ratio = percentile(group, 0.5) / percentile(control, 0.5)
        print(f"| {name} | {len(group)} | {times} | {ratio:.2f}x | {TARGET}x |")


def percentile(samples: list[float], share: float) -> float:
    return sorted(samples)[math.ceil(len(samples) * share) - 1]


if __name__ == "__main__":
    main()
