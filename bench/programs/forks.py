"""The rows of short-lived children, with the guest and the node settings of `farfork-bench`.

Each sample has a new node, apart from those of `forks`. A figure that is named `host` counts the whole host, and needs one that
is otherwise idle. One that is named `nodes` counts only the nodes' processes.
"""

import time
from collections.abc import Callable

from branches import host
from branches.cluster import TEMPLATE, Cluster, Guest
from farfork import Machine

from . import engines
from .options import Options
from .report import Report
from .workloads import check, elapsed_ms, run_job

GUEST = Guest("python", "python.ext4", 192, "python3 /usr/lib/farfork/main.py json")
NO_SPARE_CHILDREN = "--spare-children=0"
ECHO_HOSTNAME = ["/bin/sh", "-c", "read line < /proc/sys/kernel/hostname; echo $line"]
# Untimed forks, from which the node learns the template's shared code.
LEARNING_FORKS = 8
REST_S = 0.15
# The kernel adds a worker's CPU time to its parent's only after that has reaped it.
REAP_DELAY_S = 0.5

Figures = dict[str, list[float]]
"""Samples by the name of their line in the report."""


def measure(options: Options, report: Report) -> None:
    measurements: dict[str, Callable[[Options], Figures]] = {"tasks": tasks, "forks": forks}
    for row in filter(measurements.__contains__, options.rows):
        for _ in range(1 if row == "forks" else options.samples):
            for engine, build in engines.builds(options).items():
                for line, values in measurements[row](build).items():
                    report.add(f"{row}: {line}", engine, *values)
        report.print_row(row)


def tasks(options: Options) -> Figures:
    count = options.scaled(3000)
    with engines.start(options, GUEST, NO_SPARE_CHILDREN) as nodes:
        learn(nodes)
        host_began_s = host.busy_seconds()
        nodes_began_s = nodes.cpu_seconds()

        outputs = run_job(nodes, "-n", str(count), "--", "/bin/sh", "-c", "echo $FARFORK_TASK")
        host_s = host.busy_seconds() - host_began_s
        time.sleep(REAP_DELAY_S)
        nodes_s = nodes.cpu_seconds() - nodes_began_s

    check(outputs, [f"{task}\n" for task in range(count)])
    return {"host CPU": [host_s * 1000 / count], "nodes CPU": [nodes_s * 1000 / count]}


def forks(options: Options) -> Figures:
    count = options.scaled(144)
    with engines.start(options, GUEST) as nodes:
        learn(nodes)
        return {
            "no rest": [time_fork(nodes, 0) for _ in range(count)],
            "rested": [time_fork(nodes, REST_S) for _ in range(count)],
        }


def learn(nodes: Cluster) -> None:
    for _ in range(LEARNING_FORKS):
        time_fork(nodes, REST_S)
    time.sleep(REAP_DELAY_S)


def time_fork(nodes: Cluster, rest_s: float) -> float:
    time.sleep(rest_s)
    began = time.perf_counter()
    with nodes.client.fork(TEMPLATE) as (machine,):
        echo_hostname(machine)
        return elapsed_ms(began)


def echo_hostname(machine: Machine) -> None:
    check(machine.run(ECHO_HOSTNAME).stdout, f"m-{machine.id.rpartition('-')[2]}\n")
