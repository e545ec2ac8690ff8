"""A small, long-lived machine whose branches print a file and are killed."""

import secrets
import time
from concurrent.futures import ThreadPoolExecutor

from farfork import Machine, Machines

from . import cluster as clusters
from .cluster import NODES, Sample
from .heap import ProofError
from .options import Options
from .report import Limit, Report
from .steps import elapsed_ms

INTERVAL_S = 4
REMOTE_TIME = Limit(1.5)
# On the disk, unlike /tmp.
FILE = "/var/tmp/token"
# For each row, the number of children in all, and the nodes that share them.
CASES = {"one branch to another node": (1, NODES[1:2]), "eight branches to two other nodes": (8, NODES[1:3])}


def short_lived_branches(options: Options, report: Report) -> None:
    with clusters.start(options, clusters.SANDBOX) as cluster:
        cluster.wait_until_idle()
        for name, (count, nodes) in CASES.items():
            samples: list[Sample] = []
            control: list[Sample] = []
            with cluster.fork() as parent, cluster.fork() as control_parent:
                for _ in range(1 + options.samples):
                    control.append(measure(control_parent, count, ()))
                    samples.append(measure(parent, count, nodes))

            report.keep(name, samples)
            report.keep(f"{name}, control", control)
            report.add("X2", f"{name}, from the second on", "time_ms", samples[1:], control[1:], REMOTE_TIME)


def measure(parent: Machine, count: int, nodes: tuple[str, ...]) -> Sample:
    """Times branches until all have printed a new file. Takes half the interval, because two parents alternate."""
    next_turn = time.monotonic() + INTERVAL_S / 2
    token = secrets.token_hex()
    parent.write(FILE, token)

    def branch_and_print(node: str | None) -> Machines:
        children = parent.branch(count // len(nodes), on=node) if node else parent.branch(count)
        printed = children.map(lambda child: child.run(["cat", FILE]).stdout)
        if set(printed) != {token}:
            raise ProofError(f"the branches of machine {parent.id} printed {printed}; expected {token}")
        return children

    # A request names at most one node.
    with ThreadPoolExecutor() as threads:
        began = time.perf_counter()
        groups = list(threads.map(branch_and_print, nodes or [None]))
        time_ms = elapsed_ms(began)

    for children in groups:
        children.kill()
    time.sleep(max(0, next_turn - time.monotonic()))
    return {"time_ms": time_ms}
