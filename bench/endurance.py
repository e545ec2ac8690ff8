"""Runs forks, branches, checkpoints and jobs on three nodes for an hour, and checks that the nodes neither grow nor slow down.

usage: PYTHONPATH=python:bench python3 bench/endurance.py --farfork PROGRAM

Each round removes all that it has made. After a warm-up, the run has six periods, and the means of the last may exceed those
of the second by at most 10 %. The first period is left out, since caches fill in it. Exits with 1 if a value has grown more.

Times count as a ratio to a control: a second cluster, which is new in each period. The two clusters alternate.
"""

import argparse
import contextlib
import dataclasses
import json
import math
import os
import random
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from branches import cluster as clusters
from branches import host
from branches.cluster import NODES, TEMPLATE, Cluster, Sample
from branches.heap import Heap, ProofError
from branches.options import GUESTS, Setup

PERIODS = 6
GROWTH_MAX = 1.1
GUEST = clusters.python_guest(192)
HEAP_MIB = 8
TASKS = 300
# A node remembers its last 10,000 machines, and the events of about 20,000. While these lists fill, they look like a leak.
# Together with the first period, this many jobs fill them.
WARM_UP_JOBS = 200
WARM_UP_PARALLEL_TASKS = 30
# The stock of pre-built workers follows the largest recent burst of forks, and each worker holds memory and descriptors.
# With this few parallel tasks, the limit decides the size of that burst. With 30, the speed of the host does.
PARALLEL_TASKS = 9
# Repetitions of the short operations in each round. Their times vary more than a job's.
TURNS = 8
# Rounds start at this interval, unless they take longer. At full speed, the size of the logs and of the garbage in the store
# would vary with the speed of the host.
ROUND_S = 40
# The time for one cluster to free what was removed, before the other is measured.
REST_S = 0.5

WORKERS = "pre-built workers"
LOGS = "of which logs"
# These values have no limit of their own. They are shown to explain the others, which include them.
DETAILS = {WORKERS, LOGS}

Series = dict[str, list[float]]
"""Measured values by name, in the order of their measurement."""


@dataclasses.dataclass
class Period:
    seconds: Series
    control_seconds: Series
    resources: Series

    def log_ratios(self, operation: str) -> list[float]:
        """Returns the logarithm of each time's ratio to the control's time in the same turn."""
        pairs = zip(self.seconds[operation], self.control_seconds[operation], strict=True)
        return [math.log(took_s / control_s) for took_s, control_s in pairs]


class Workload:
    """Runs the operations on one cluster, and records their times."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.seconds: Series = {}

    def use_machines(self, near: str, far: str) -> None:
        with contextlib.ExitStack() as stack:
            with self.timed("fork"):
                parent = stack.enter_context(self.cluster.fork(near))
                parent.eval("1")
            heap = Heap.fill(parent, HEAP_MIB)

            for name, node in [("branch", near), ("branch to another node", far)]:
                heap.change_mib()
                with self.timed(name):
                    (child,) = stack.enter_context(parent.branch(on=node))
                    heap.verify(child)

            with self.timed("checkpoint"):
                checkpoint = parent.checkpoint()
            stack.callback(self.cluster.client.remove_checkpoint, checkpoint)

            saved = heap.copy_for(parent)
            heap.change_mib()
            with self.timed("rollback"):
                parent.rollback(checkpoint)
                saved.verify(parent)

    def run_job(self, parallel_tasks: int) -> None:
        with self.timed("job"):
            job = self.cluster.client.submit(TEMPLATE, TASKS, eval="INDEX ** 2", max_parallel=parallel_tasks)
            values = [result.value for result in job.results()]
        if values != [str(task**2) for task in range(TASKS)]:
            raise ProofError(f"job {job.id} has the values {values}")
        self.cluster.recorder.request("DELETE", f"/v1/jobs/{job.id}")

    @contextlib.contextmanager
    def timed(self, operation: str) -> Iterator[None]:
        began = time.perf_counter()
        yield
        self.seconds.setdefault(operation, []).append(time.perf_counter() - began)


def measure_resources(cluster: Cluster, control: Cluster) -> Sample:
    # All shared memory of the host counts, so that memory is found even if it has leaked from the nodes' processes.
    memory_bytes = host.attributed_bytes(cluster.pids) - host.memfd_bytes(control.pids)
    files = disk_mib_by_file(cluster.program.directory / "up")
    return {
        WORKERS: sum(value for key, value in cluster.metrics() if key == 'farfork_shells{state="ready"}'),
        "memory in MiB": memory_bytes / (1 << 20),
        "descriptors": sum(len(os.listdir(f"/proc/{pid}/fd")) for pid in cluster.pids),
        "disk in MiB": sum(files.values()),
        LOGS: sum(size for path, size in files.items() if path.match("log") or path.match("audit*.jsonl")),
    }


def disk_mib_by_file(directory: Path) -> dict[Path, float]:
    sizes: dict[Path, float] = {}
    for parent, _, names in os.walk(directory):
        for name in names:
            path = Path(parent, name)
            # A node may have deleted the file meanwhile.
            with contextlib.suppress(FileNotFoundError):
                sizes[path] = path.lstat().st_blocks * 512 / (1 << 20)
    return sizes


def run_period(cluster: Cluster, control: Cluster, period_s: float, rng: random.Random) -> Period:
    workloads = [Workload(cluster), Workload(control)]
    period = Period(seconds=workloads[0].seconds, control_seconds=workloads[1].seconds, resources={})

    deadline = time.monotonic() + period_s
    # Even a short period has two rounds, because a standard error needs two jobs.
    while time.monotonic() < deadline or len(period.seconds.get("job", [])) < 2:
        round_deadline = time.monotonic() + ROUND_S

        for _ in range(TURNS):
            near, far = rng.sample(NODES, 2)
            # The order is random, because a cluster's background work can slow down the one that follows it.
            for workload in rng.sample(workloads, 2):
                workload.use_machines(near, far)
                time.sleep(REST_S)

        for workload in rng.sample(workloads, 2):
            workload.run_job(PARALLEL_TASKS)
            time.sleep(REST_S)

        time.sleep(max(REST_S, round_deadline - time.monotonic()))
        for name, value in measure_resources(cluster, control).items():
            period.resources.setdefault(name, []).append(value)
    return period


def report_times(early: Period, late: Period) -> bool:
    """Prints the times of two periods as ratios to the control, and returns whether none has grown too much.

    The means are geometric, so that a single stall has less weight.
    """
    print("\n| time, as a ratio to the control | second period | last period | growth | standard error |")
    print("|---|---|---|---|---|")
    is_steady = True
    for operation in early.seconds:
        before = early.log_ratios(operation)
        after = late.log_ratios(operation)
        growth = math.exp(statistics.fmean(after) - statistics.fmean(before))
        error = math.sqrt(sum(statistics.variance(ratios) / len(ratios) for ratios in (before, after)))

        has_grown = growth > GROWTH_MAX
        is_steady &= not has_grown
        means = [f"{math.exp(statistics.fmean(ratios)):.2f}, n = {len(ratios)}" for ratios in (before, after)]
        print(f"| {operation} | {' | '.join(means)} | {describe_growth(growth, has_grown)} | {error:.1%} |")
    return is_steady


def report_resources(early: Period, late: Period) -> bool:
    """Prints the resources of two periods, and returns whether none has grown too much.

    It compares means. A removed checkpoint stays in the store until it is collected, so the median of the disk space can jump
    by its size.
    """
    print("\n| mean | second period | last period | growth |\n|---|---|---|---|")
    is_steady = True
    for name in early.resources:
        before = statistics.fmean(early.resources[name])
        after = statistics.fmean(late.resources[name])

        has_grown = name not in DETAILS and after > before * GROWTH_MAX
        is_steady &= not has_grown
        print(f"| {name} | {before:.2f} | {after:.2f} | {describe_growth(after / before, has_grown)} |")
    return is_steady


def describe_growth(growth: float, has_grown: bool) -> str:
    return f"{growth:.3f}x{': TOO HIGH' if has_grown else ''}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--farfork", type=Path, required=True, help="the program to measure")
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--warm-up-jobs", type=int, default=WARM_UP_JOBS, help="jobs to run first (default: %(default)s)")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="chooses the nodes and the order")
    parser.add_argument("--cpu", choices=["soft", "kvm"], default="soft", help="CPU back end (default: soft)")
    parser.add_argument("--user", help="run the nodes as this user, and therefore without cgroups; needs root")
    parser.add_argument("--json", type=Path, help="file for the raw samples")
    options = parser.parse_args()
    print(f"seed {options.seed}; {host.describe()}", flush=True)

    # Unwind on SIGTERM too: the nodes would outlive this process.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    rng = random.Random(options.seed)
    periods: list[Period] = []

    with tempfile.TemporaryDirectory() as templates:
        setup = Setup(options.farfork, options.cpu, options.user, GUESTS, Path(templates), None)
        with clusters.start(setup, GUEST) as cluster:
            print(f"warming up with {options.warm_up_jobs} jobs", file=sys.stderr, flush=True)
            for _ in range(options.warm_up_jobs):
                Workload(cluster).run_job(WARM_UP_PARALLEL_TASKS)

            for number in range(1, PERIODS + 1):
                with clusters.start(setup, GUEST) as control:
                    periods.append(run_period(cluster, control, options.minutes * 60 / PERIODS, rng))

                if options.json:
                    options.json.write_text(json.dumps([dataclasses.asdict(period) for period in periods]))
                print(f"period {number} of {PERIODS}: {len(periods[-1].seconds['job'])} rounds", file=sys.stderr, flush=True)

    are_times_steady = report_times(periods[1], periods[-1])
    are_resources_steady = report_resources(periods[1], periods[-1])
    return 0 if are_times_steady and are_resources_steady else 1


if __name__ == "__main__":
    sys.exit(main())
