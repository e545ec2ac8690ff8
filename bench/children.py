"""Measures large forks of a Python template on one node with default settings, and prints a Markdown table.

Every child must answer with its own host name. CPU time and memory are those of the whole host, so it must be idle.
"""

import argparse
import signal
import statistics
import sys
import tempfile
import time
from pathlib import Path

from branches import cluster as clusters
from branches import host
from branches.cluster import TEMPLATE, Cluster
from branches.options import GUESTS, Setup, at_least
from branches.steps import elapsed_ms
from farfork import Machine
from programs.forks import GUEST, echo_hostname, learn

# Requests that the client has under way at once.
AT_ONCE = 8
# Longer than the default of `--park-after`.
PARKING_S = 12
IDLE_S = 10
WOKEN_CHILDREN = 20
MIB = 1 << 20

Column = dict[str, str]
"""The figures of one fork, by the name of their row."""


def main() -> None:
    # Unwind on SIGTERM too: the node would outlive this process.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--farfork", type=Path, required=True, help="the program to measure")
    parser.add_argument("--counts", type=at_least(1), nargs="+", default=[100, 1000, 10000], help="children of each fork")
    parser.add_argument("--cpu", choices=["soft", "kvm"], default="soft", help="CPU back end (default: soft)")
    parser.add_argument("--user", help="run the node as this user; needs root")
    options = parser.parse_args()

    columns = []
    with tempfile.TemporaryDirectory() as templates:
        setup = Setup(options.farfork, options.cpu, options.user, GUESTS, Path(templates), None)
        for count in options.counts:
            with clusters.start(setup, GUEST, node_count=1) as node:
                columns.append(measure(node, count))

    print(f"{host.describe()}\n")
    print("| children |", " | ".join(f"{count:,}" for count in options.counts), "|")
    print("|---" * (len(columns) + 1) + "|")
    for name in columns[0]:
        print(f"| {name} |", " | ".join(column[name] for column in columns), "|")


def measure(node: Cluster, count: int) -> Column:
    learn(node)
    node.wait_until_idle()
    before_bytes = host.used_bytes()
    before_s = host.busy_seconds()

    began = time.perf_counter()
    with host.watch_memory() as readings, node.client.fork(TEMPLATE, count) as machines:
        returned_ms = elapsed_ms(began)
        echo_hostname(machines[-1])
        first_ms = elapsed_ms(began)

        machines.map(echo_hostname, at_once=AT_ONCE)
        answered_ms = elapsed_ms(began)

        time.sleep(PARKING_S)
        busy_s = host.busy_seconds() - before_s
        idle_bytes = host.used_bytes() - before_bytes

        # Reading the memory would count as the children's CPU time, so only the node's processes count here.
        parked_s = node.cpu_seconds()
        time.sleep(IDLE_S)
        idle_cores = (node.cpu_seconds() - parked_s) / IDLE_S

        wake_ms = statistics.median(map(time_answer, machines[:WOKEN_CHILDREN]))

    return {
        "the fork returns": f"{returned_ms:,.0f} ms",
        "a child that had not started has answered": f"{first_ms:,.0f} ms",
        "all children have answered": f"{answered_ms / 1000:.1f} s",
        "CPU time for each, until it is parked": f"{busy_s * 1000 / count:.1f} ms",
        "peak memory of all": f"{(max(readings) - before_bytes) / MIB:,.0f} MiB",
        "memory of each, once it is parked": f"{idle_bytes / MIB / count:.2f} MiB",
        "CPU use of the node with all of them parked": f"{idle_cores:.3f} cores",
        "a parked child answers": f"{wake_ms:.1f} ms",
    }


def time_answer(machine: Machine) -> float:
    began = time.perf_counter()
    echo_hostname(machine)
    return elapsed_ms(began)


if __name__ == "__main__":
    main()
