"""Times forks of a small Python guest until the first output of `echo`, on three nodes."""

import argparse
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

FIRST_FORKS = 5

Samples = dict[str, list[float]]
"""Times in milliseconds."""


def main() -> None:
    # Unwind on SIGTERM too: the nodes would outlive this process.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    parser = argparse.ArgumentParser(prog="python3 -m figures.forks", description=__doc__)
    parser.add_argument("--farfork", type=Path, required=True, help="the program to measure")
    parser.add_argument("--user", help="run the nodes as this user; needs root")
    parser.add_argument("--samples", type=at_least(1), default=100, help="samples of the repeated forks (default: 100)")
    parser.add_argument("--json", type=Path, required=True, help="file for the samples")
    options = parser.parse_args()

    with tempfile.TemporaryDirectory() as templates:
        setup = Setup(options.farfork, "soft", options.user, GUESTS, Path(templates), None)
        samples = repeated_forks(setup, options.samples) | first_forks(setup)
    options.json.write_text(json.dumps(samples) + "\n")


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
    main()
