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

from . import command_line
from .command_line import Samples

# The BusyBox image of `cluster/tests/docker/record.sh`.
IMAGE = "box"
REST_S = 0.15


def measure(setup: Setup, count: int) -> Samples:
    with clusters.start_nodes(setup, len(clusters.NODES), ["--guest-router"]) as cluster:
        for name in "vmlinux", "initrd":
            cluster.program.provide(GUESTS / name)

        socket = cluster.program.directory / "docker.sock"
        with subprocess.Popen([setup.farfork, "--socket", cluster.socket, "docker", "--listen", socket]) as server:
            try:
                clusters.wait_for("the socket of `farfork docker`", lambda: socket.exists() or server.poll() is not None)
                return take_turns({"farfork": f"unix://{socket}", "dockerd": os.environ["DOCKER_HOST"]}, count)
            finally:
                server.terminate()


def take_turns(hosts: dict[str, str], count: int) -> Samples:
    """Returns the times of each engine in milliseconds. The first container of each is not counted."""
    archive = docker(hosts["dockerd"], "save", IMAGE)
    docker(hosts["farfork"], "load", stdin=archive)

    samples: Samples = {name: [] for name in hosts}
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
    command_line.run(__doc__, measure, default_count=50)
