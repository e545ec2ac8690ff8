"""Times diffs, merges, checkpoints and moves, each in turn with its control.

usage: PYTHONPATH=python python3 bench/history.py NODE NODE TEMPLATE... > samples.json

FARFORK_SOCKET is the socket of the first of the two nodes. Each TEMPLATE is a Linux guest with a shell.
"""

import json
import math
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager

from farfork import Client, Machine

NEAR, FAR, *TEMPLATES = sys.argv[1:]
SAMPLES = 20
CHANGE = "for name in 0 1 2 3 4 5 6 7 8 9; do echo $0 > /repo/$name; done"
client = Client()
samples_ms: dict[str, list[float]] = defaultdict(list)


@contextmanager
def timed(name: str) -> Iterator[None]:
    # Let the previous machine finish exiting.
    time.sleep(0.3)
    began = time.perf_counter()
    yield
    samples_ms[name].append((time.perf_counter() - began) * 1000)


def fork(template: str, on: str = NEAR) -> Machine:
    """Forks with a CPU limit that is never reached, so that no fork gets a spare child."""
    return client.fork(template, on=on, cpu_limit=32)[0]


def check(machine: Machine, token: str) -> None:
    assert machine.run(["cat", "/repo/9"]).stdout == f"{token}\n"


def measure(template: str) -> None:
    with timed(f"{template}: fork and echo"):
        parent = fork(template)
        assert parent.run(["echo", "42"]).stdout == "42\n"
    with parent:
        parent.run(["sh", "-c", f"mkdir /repo; {CHANGE}", "parent"])
        with parent.branch() as (child,):
            child.run(["sh", "-c", CHANGE, "child"])
            with timed(f"{template}: diff of 10 files"):
                assert len(child.diff().changes) == 10
            with timed(f"{template}: merge of 10 files"):
                assert len(parent.merge(child).changes) == 10
        with timed(f"{template}: branch to another node and cat"):
            branches = parent.branch(on=FAR)
            check(branches[0], "child")
        branches.kill()
        with timed(f"{template}: move and cat"):
            parent.move(FAR)
            check(parent, "child")
    with fork(template) as machine:
        machine.run(["sh", "-c", f"mkdir /repo; {CHANGE}", "saved"])
        with timed(f"{template}: checkpoint"):
            saved = machine.checkpoint()
        machine.run("rm -r /repo")
        with timed(f"{template}: rollback and cat"):
            machine.rollback()
            check(machine, "saved")
        client.remove_checkpoint(saved)


def main() -> None:
    for template in TEMPLATES:
        # Both nodes keep all of the template in memory while it has children.
        with client.fork(template, 2, on=NEAR), client.fork(template, 2, on=FAR) as far:
            while far[0].info()["settled_percent"] < 100:
                time.sleep(0.5)
            for _ in range(SAMPLES):
                measure(template)
    for name, samples in samples_ms.items():
        p50, p99 = (sorted(samples)[math.ceil(len(samples) * share) - 1] for share in (0.5, 0.99))
        print(f"{name}: n = {len(samples)}, p50 {p50:.1f} ms, p99 {p99:.1f} ms", file=sys.stderr)
    json.dump(samples_ms, sys.stdout)


if __name__ == "__main__":
    main()
