"""Times forks of a small Python guest until the first output of `echo`, on three nodes."""

import dataclasses
import json
import signal
import sys
import tempfile
import time
from pathlib import Path

from branches import cluster as clusters
from branches.cluster import FAR, NEAR, TEMPLATE, Cluster
from branches.options import GUESTS, Setup, at_least
from branches.steps import elapsed_ms
from programs.forks import GUEST, REST_S, echo_hostname, learn, time_fork

from . import command_line
from .command_line import Samples

FIRST_FORKS = 5


def measure(setup: Setup, count: int) -> Samples:
    # All clusters import the template that the first one has built.
    with tempfile.TemporaryDirectory() as templates:
        setup = dataclasses.replace(setup, templates=Path(templates))
        return repeated_forks(setup, count) | first_forks(setup)


def repeated_forks(setup: Setup, count: int) -> Samples:
    with clusters.start(setup, GUEST) as cluster:
        cluster.make_template_hot(FAR)
        learn(cluster)

        samples: Samples = {"running": [], "rested": [], "remote": []}
        with cluster.fork() as running:
            echo_hostname(running)
            for _ in range(count):
                time.sleep(REST_S)
                began = time.perf_counter()
                echo_hostname(running)
                samples["running"].append(elapsed_ms(began))

                samples["rested"].append(time_fork(cluster, REST_S))
                samples["remote"].append(time_fork_on(cluster, FAR))

        return samples | {"back to back": [time_fork(cluster, 0) for _ in range(count)]}


def first_forks(setup: Setup) -> Samples:
    """Each sample has a new cluster, in which only the first node has the template."""
    samples: Samples = {"first local": [], "first remote": []}
    for _ in range(FIRST_FORKS):
        with clusters.start_nodes(setup, len(clusters.NODES), ["--template-copies=1"]) as cluster:
            clusters.provide_template(cluster.program, cluster.socket, GUEST)
            for name, node in ("first local", NEAR), ("first remote", FAR):
                cluster.wait_until_idle()
                samples[name].append(time_fork_on(cluster, node))
    return samples


def time_fork_on(cluster: Cluster, node: str) -> float:
    time.sleep(REST_S)
    began = time.perf_counter()
    with cluster.client.fork(TEMPLATE, on=node) as (machine,):
        echo_hostname(machine)
        return elapsed_ms(began)


if __name__ == "__main__":
    command_line.run(__doc__, measure, default_count=100)
