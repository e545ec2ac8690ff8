"""Runs forks, branches, checkpoints and jobs on three nodes for an hour, and checks that the nodes neither grow nor slow down.

usage: PYTHONPATH=python:bench python3 bench/endurance.py --farfork PROGRAM

Each round removes all that it has made. After a warm-up, the run has six periods, and the means of the last may exceed those
of the second by at most 10 %. The first period is left out, since caches fill in it. Exits with 1 if a value has grown more.
"""

import argparse
import contextlib
import json
import os
import random
import signal
import statistics
import subprocess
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
RAM_MIB = 192
HEAP_MIB = 8
TASKS = 300
# A node remembers its last 10,000 machines, and the events of about 20,000. While these lists fill, they look like a leak.
# Together with the first period, this many jobs fill them.
WARM_UP_JOBS = 150
# The stock of pre-built workers follows the largest recent burst of forks, and each worker holds memory and descriptors.
# A limit on a job's parallel tasks makes that burst vary less with the speed of the host.
PARALLEL_TASKS = 30
# Rounds start at this interval, unless they take longer. At full speed, the size of the logs and of the garbage in the store
# would vary with the speed of the host.
ROUND_S = 6
# The shortest time for the nodes to free what a round has removed.
REST_S = 1

TIME = "time of a"
WORKERS = "pre-built workers"
LOGS = "of which logs"
# These values have no limit of their own. They are shown to explain the others, which include them.
DETAILS = {WORKERS, LOGS}

# Like the operations, the control starts a process, touches new memory and computes. Its time follows the speed of the host.
CONTROL = [sys.executable, "-I", "-S", "-c", "sum(range(200_000)); bytearray(16 << 20).replace(b'\\0', b'1')"]


class Workload:
    def __init__(self, cluster: Cluster, seed: int) -> None:
        self.cluster = cluster
        self.rng = random.Random(seed)

    def warm_up(self, jobs: int) -> None:
        print(f"warming up with {jobs} jobs", file=sys.stderr, flush=True)
        for _ in range(jobs):
            self.run_job({})

    def round(self) -> Sample:
        """Returns the time of each operation, as a ratio to the control, and what the nodes hold afterwards."""
        deadline = time.monotonic() + ROUND_S

        # The speed of a shared host changes within seconds, so the short operations come right after the control.
        control: Sample = {}
        with timed(control, "host"):
            subprocess.run(CONTROL, check=True)

        seconds: Sample = {}
        self.use_machines(seconds)
        self.run_job(seconds)

        time.sleep(max(REST_S, deadline - time.monotonic()))
        return {f"{TIME} {name}": took_s / control["host"] for name, took_s in seconds.items()} | self.resources()

    def use_machines(self, seconds: Sample) -> None:
        near, far = self.rng.sample(NODES, 2)
        with contextlib.ExitStack() as stack:
            with timed(seconds, "fork"):
                parent = stack.enter_context(self.cluster.fork(near))
                parent.eval("1")
            heap = Heap.fill(parent, HEAP_MIB)

            for name, node in [("branch", near), ("branch to another node", far)]:
                heap.change_mib()
                with timed(seconds, name):
                    (child,) = stack.enter_context(parent.branch(on=node))
                    heap.verify(child)

            with timed(seconds, "checkpoint"):
                checkpoint = parent.checkpoint()
            stack.callback(self.cluster.client.remove_checkpoint, checkpoint)

            saved = heap.copy_for(parent)
            heap.change_mib()
            with timed(seconds, "rollback"):
                parent.rollback(checkpoint)
                saved.verify(parent)

    def run_job(self, seconds: Sample) -> None:
        with timed(seconds, "job"):
            job = self.cluster.client.submit(TEMPLATE, TASKS, eval="INDEX ** 2", max_parallel=PARALLEL_TASKS)
            values = [result.value for result in job.results()]
        if values != [str(task**2) for task in range(TASKS)]:
            raise ProofError(f"job {job.id} has the values {values}")
        self.cluster.recorder.request("DELETE", f"/v1/jobs/{job.id}")

    def resources(self) -> Sample:
        pids = self.cluster.pids
        files = disk_mib_by_file(self.cluster.program.directory / "up")
        return {
            WORKERS: sum(value for key, value in self.cluster.metrics() if key == 'farfork_shells{state="ready"}'),
            "memory in MiB": host.attributed_bytes(pids) / (1 << 20),
            "descriptors": sum(len(os.listdir(f"/proc/{pid}/fd")) for pid in pids),
            "disk in MiB": sum(files.values()),
            LOGS: sum(size for path, size in files.items() if path.match("log") or path.match("audit*.jsonl")),
        }


@contextlib.contextmanager
def timed(seconds: Sample, name: str) -> Iterator[None]:
    began = time.perf_counter()
    yield
    seconds[name] = time.perf_counter() - began


def disk_mib_by_file(directory: Path) -> dict[Path, float]:
    sizes: dict[Path, float] = {}
    for parent, _, names in os.walk(directory):
        for name in names:
            path = Path(parent, name)
            # A node may have deleted the file meanwhile.
            with contextlib.suppress(FileNotFoundError):
                sizes[path] = path.lstat().st_blocks * 512 / (1 << 20)
    return sizes


def run(workload: Workload, period_s: float, file: Path | None) -> list[list[Sample]]:
    periods: list[list[Sample]] = []
    for number in range(1, PERIODS + 1):
        deadline = time.monotonic() + period_s
        samples = [workload.round()]
        while time.monotonic() < deadline:
            samples.append(workload.round())

        periods.append(samples)
        if file:
            file.write_text(json.dumps(periods))
        print(f"period {number} of {PERIODS}: {len(samples)} rounds", file=sys.stderr, flush=True)
    return periods


def mean(samples: list[Sample], name: str) -> float:
    """Returns the mean of a value. For times it is the geometric mean, which a single stall hardly changes.

    A median would be less precise. The store holds a removed checkpoint in about half of the rounds, so the median of the disk
    space jumps by the size of one.
    """
    values = [sample[name] for sample in samples]
    return statistics.geometric_mean(values) if name.startswith(TIME) else statistics.fmean(values)


def report(early: list[Sample], late: list[Sample]) -> bool:
    """Prints the means of two periods, and returns whether none has grown too much."""
    print(f"| mean | second period, n = {len(early)} | last period, n = {len(late)} | ratio |\n|---|---|---|---|")
    is_steady = True
    for name in early[0]:
        before = mean(early, name)
        after = mean(late, name)
        has_grown = name not in DETAILS and after > before * GROWTH_MAX
        is_steady &= not has_grown
        print(f"| {name} | {before:.2f} | {after:.2f} | {after / before:.3f}x{': TOO HIGH' if has_grown else ''} |")
    return is_steady


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--farfork", type=Path, required=True, help="the program to measure")
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--warm-up-jobs", type=int, default=WARM_UP_JOBS, help="jobs to run first (default: %(default)s)")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="chooses the nodes of each round")
    parser.add_argument("--cpu", choices=["soft", "kvm"], default="soft", help="CPU back end (default: soft)")
    parser.add_argument("--user", help="run the nodes as this user, and therefore without cgroups; needs root")
    parser.add_argument("--json", type=Path, help="file for the raw samples")
    options = parser.parse_args()
    print(f"seed {options.seed}; {host.describe()}", flush=True)

    # Unwind on SIGTERM too: the nodes would outlive this process.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    with tempfile.TemporaryDirectory() as templates:
        setup = Setup(options.farfork, options.cpu, options.user, GUESTS, Path(templates), None)
        with clusters.start(setup, clusters.python_guest(RAM_MIB)) as cluster:
            workload = Workload(cluster, options.seed)
            workload.warm_up(options.warm_up_jobs)
            periods = run(workload, options.minutes * 60 / PERIODS, options.json)

    return 0 if report(periods[1], periods[-1]) else 1


if __name__ == "__main__":
    sys.exit(main())
