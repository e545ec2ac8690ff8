"""Times `docker run --rm IMAGE true` on three nodes, in turn with the Docker engine at DOCKER_HOST, which has the image."""

import argparse
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from branches import cluster as clusters
from branches.options import GUESTS, Setup, at_least
from branches.steps import elapsed_ms

# The BusyBox image of `cluster/tests/docker/record.sh`.
IMAGE = "box"
REST_S = 0.15


def main() -> None:
    # Unwind on SIGTERM too: the nodes would outlive this process.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    parser = argparse.ArgumentParser(prog="python3 -m figures.containers", description=__doc__)
    parser.add_argument("--farfork", type=Path, required=True, help="the program to measure")
    parser.add_argument("--user", help="run the nodes as this user; needs root")
    parser.add_argument("--samples", type=at_least(1), default=50, help="containers of each engine (default: 50)")
    parser.add_argument("--json", type=Path, required=True, help="file for the samples")
    options = parser.parse_args()

    setup = Setup(options.farfork, "soft", options.user, GUESTS, None, None)
    with clusters.start_nodes(setup, len(clusters.NODES), ["--guest-router"]) as cluster:
        for name in "vmlinux", "initrd":
            cluster.program.provide(GUESTS / name)

        socket = cluster.program.directory / "docker.sock"
        with subprocess.Popen([options.farfork, "--socket", cluster.socket, "docker", "--listen", socket]) as server:
            try:
                clusters.wait_for("the socket of `farfork docker`", lambda: socket.exists() or server.poll() is not None)
                samples = measure({"farfork": f"unix://{socket}", "dockerd": os.environ["DOCKER_HOST"]}, options.samples)
            finally:
                server.terminate()
    options.json.write_text(json.dumps(samples) + "\n")


def measure(hosts: dict[str, str], count: int) -> dict[str, list[float]]:
    """Returns the times of each engine in milliseconds. The first container of each is not counted."""
    archive = docker(hosts["dockerd"], "save", IMAGE)
    docker(hosts["farfork"], "load", stdin=archive)

    samples: dict[str, list[float]] = {name: [] for name in hosts}
    for _ in range(1 + count):
        for name, host in hosts.items():
            time.sleep(REST_S)
            began = time.perf_counter()
            docker(host, "run", "--rm", IMAGE, "true")
            samples[name].append(elapsed_ms(began))
    return {name: times[1:] for name, times in samples.items()}


def docker(host: str, *arguments: str, stdin: bytes = b"") -> bytes:
    return subprocess.check_output(["docker", "--host", host, *arguments], input=stdin)


if __name__ == "__main__":
    main()
