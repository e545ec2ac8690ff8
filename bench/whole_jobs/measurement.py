"""Times the methods of a job in turn, checks their answers, and prints the results."""

import contextlib
import json
import math
import statistics
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Literal

from branches import cluster, host
from branches.cluster import Cluster

from .options import Options

# Time for the removal of the previous method's machines or containers.
REST_S = 2
GUEST_FILES = ("vmlinux", "initrd", "python.ext4")

Role = Literal["farfork", "docker", "other"]
"""The target compares `farfork` with the fastest method of `docker`. The others are only reported."""


@dataclass(frozen=True)
class Method:
    name: str
    role: Role
    run: Callable[[], object]
    """Does the whole job, and returns its answer."""
    idle_bytes: int | None = None
    """The host's used memory without this method's servers. By default they are not counted."""
    before: Callable[[], object] | None = None
    """Is called before each run, and is not timed."""


@dataclass(frozen=True)
class Job:
    methods: list[Method]
    answer: object
    preparation_s: dict[str, float]
    time_target: float
    memory_target: float | None = None


@dataclass
class Samples:
    role: Role
    seconds: list[float] = field(default_factory=list)
    peak_bytes: list[int] = field(default_factory=list)


@dataclass(frozen=True)
class Result:
    methods: dict[str, Samples]
    preparation_s: dict[str, float]
    time_target: float
    memory_target: float | None


@dataclass(frozen=True)
class Node:
    cluster: Cluster
    idle_bytes: int
    """The host's used memory before the node has started."""

    def method(
        self, name: str, run: Callable[[], object], role: Role = "farfork", before: Callable[[], object] | None = None
    ) -> Method:
        return Method(f"farfork: {name}", role, run, self.idle_bytes, before)

    def call(self, *arguments: str) -> bytes:
        return self.cluster.program.run("--socket", self.cluster.socket, *arguments)

    def close_template(self, name: str) -> None:
        """Frees a template's memory and translated code, as the node does when it has been unused for a while."""
        images = json.loads(self.call("--output=json", "image", "ls"))["images"]
        [image] = [image["id"] for image in images if image["name"] == name]
        self.call("image", "rm", image)


@contextlib.contextmanager
def start_node(options: Options) -> Iterator[Node]:
    idle_bytes = host.used_bytes()
    with cluster.start_nodes(options, 1) as started:
        for name in GUEST_FILES:
            started.program.provide(options.guests / name)
        yield Node(started, idle_bytes)


@contextlib.contextmanager
def timed(seconds: dict[str, float], name: str) -> Iterator[None]:
    began = time.perf_counter()
    yield
    seconds[name] = time.perf_counter() - began


def measure(job: Job, count: int) -> Result:
    """No run is left out as a warm-up, so the first sample is that of a user's first job."""
    methods = {method.name: Samples(method.role) for method in job.methods}
    for _ in range(count):
        for method in job.methods:
            if method.before:
                method.before()
            time.sleep(REST_S)
            idle_bytes = method.idle_bytes or host.used_bytes()
            with host.watch_memory() as readings:
                began = time.perf_counter()
                answer = method.run()
                took_s = time.perf_counter() - began

            if answer != job.answer:
                raise RuntimeError(f"{method.name} answered {answer!r:.2000} instead of {job.answer!r:.2000}")
            methods[method.name].seconds.append(took_s)
            methods[method.name].peak_bytes.append(max(readings) - idle_bytes)
    return Result(methods, job.preparation_s, job.time_target, job.memory_target)


def print_result(job: str, result: Result) -> None:
    own = next(samples for samples in result.methods.values() if samples.role == "farfork")
    control = min((samples for samples in result.methods.values() if samples.role == "docker"), key=median_seconds)

    print(f"\n| {job} | n | first | p50 | p99 | ratio | peak memory |\n|---|---|---|---|---|---|---|")
    for name, samples in result.methods.items():
        seconds = samples.seconds
        p99 = sorted(seconds)[math.ceil(len(seconds) * 0.99) - 1]
        times = " | ".join(f"{value:.2f} s" for value in (seconds[0], median_seconds(samples), p99))
        ratio = median_seconds(samples) / median_seconds(control)
        print(f"| {name} | {len(seconds)} | {times} | {ratio:.2f}x | {peak_bytes(samples) / (1 << 20):,.0f} MiB |")

    print("\nprepared:", ", ".join(f"{name} in {seconds:.1f} s" for name, seconds in result.preparation_s.items()))
    print_verdict("time", median_seconds(own) / median_seconds(control), result.time_target)
    if result.memory_target:
        print_verdict("memory", peak_bytes(own) / peak_bytes(control), result.memory_target)


def print_verdict(subject: str, ratio: float, target: float) -> None:
    print(f"{subject}: {ratio:.3f}x, target {target:.2f}x: {'met' if ratio <= target else 'MISSED'}", flush=True)


def median_seconds(samples: Samples) -> float:
    return statistics.median(samples.seconds)


def peak_bytes(samples: Samples) -> int:
    """The highest of all runs. A median would hide the first run, in which the whole template is in memory."""
    return max(samples.peak_bytes)
