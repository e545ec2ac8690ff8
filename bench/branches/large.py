"""Single operations on a machine with a large heap: first and later branches, checkpoints, and branches after a resume."""

import time
from dataclasses import dataclass, field

from farfork import Checkpoint, Machine, Machines

from . import tls_copy
from .cluster import NEAR, Cluster, Sample
from .guest import MIB
from .heap import Heap, ProofError
from .options import CONTROL_HEAP_MIB, Options
from .report import Limit, Report, condition
from .steps import LOCAL, REMOTE, Route, elapsed_ms, measure_branch, warm_cluster

LATER_TIME = Limit(1.5, 3)
FIRST_TIME = Limit(3, 5)
RESUMED_TIME = Limit(1.3, 3)
ARRIVAL_TIME = Limit(1.25, 2)
ARRIVAL_CPU_TIME = Limit(1.5, 2)
ADDED_MEMORY = condition(32, " MiB")
BYTE_COUNT = condition(1.5)
RESUMED_HEAP_MIB = 256
DELAY_AFTER_KILL_S = 10
# Checkpoints are verified in batches, because a machine keeps only its newest 32.
CHECKPOINTS_PER_BATCH = 30


@dataclass
class Parent:
    """A filled machine, and its living branches."""

    heap: Heap
    children: list[Machine] = field(default_factory=list)

    def measure_branch(self, cluster: Cluster, route: Route) -> Sample:
        child, sample = measure_branch(cluster, self.heap, route)
        self.children.append(child)
        return sample

    def kill_children(self) -> None:
        Machines(self.children).kill()
        self.children.clear()

    def kill(self) -> None:
        self.kill_children()
        self.heap.machine.kill()


@dataclass
class Comparison:
    """Samples of a subject and of its control."""

    subject: list[Sample] = field(default_factory=list)
    control: list[Sample] = field(default_factory=list)

    def keep(self, report: Report, name: str) -> None:
        report.keep(name, self.subject)
        report.keep(f"{name}, control", self.control)


def local_branches(options: Options, report: Report) -> None:
    with warm_cluster(options) as cluster:
        large, small = first_branches(options, report, cluster, LOCAL)
        if options.wants("M1", "M3"):
            later_branches(options, report, cluster, LOCAL, large, small)

        if options.wants("M2", "M3"):
            large.kill_children()
            small.kill_children()
            later_checkpoints(options, report, cluster, large.heap, small.heap)


def remote_branches(options: Options, report: Report) -> None:
    with warm_cluster(options) as cluster:
        large, small = first_branches(options, report, cluster, REMOTE)
        if options.wants("M2", "M3"):
            later_branches(options, report, cluster, REMOTE, large, small)
        if options.wants("M8"):
            branches_after_kills(options, report, cluster, large, small)


def resumed_branches(options: Options, report: Report) -> None:
    size_mib = min(RESUMED_HEAP_MIB, options.heap_mib)
    samples = Comparison()
    with warm_cluster(options) as cluster:
        for _ in range(options.first_samples):
            for is_resumed, into in (False, samples.control), (True, samples.subject):
                machine = cluster.fork()
                if is_resumed:
                    machine.pause()
                    machine.resume(on=NEAR)

                parent = Parent(Heap.fill(machine, size_mib))
                into.append(parent.measure_branch(cluster, LOCAL))
                parent.kill()

    samples.keep(report, "branch of a resumed machine")
    subject = f"branch after writing {size_mib} MiB in a resumed machine, beside a forked one"
    report.add("M6", subject, "time_ms", samples.subject, samples.control, RESUMED_TIME)


def first_branches(options: Options, report: Report, cluster: Cluster, route: Route) -> list[Parent]:
    """Fills a large and a small machine for each sample. Returns the last pair, which later rows continue with."""
    measures_arrival = route == REMOTE and options.wants("M7")
    samples = Comparison()
    copies = []
    parents: list[Parent] = []
    for _ in range(options.first_samples if options.wants("M4") or measures_arrival else 1):
        for parent in parents:
            parent.kill()

        parents = [Parent(Heap.fill(cluster.fork(), size_mib)) for size_mib in (options.heap_mib, CONTROL_HEAP_MIB)]
        samples.control.append(parents[1].measure_branch(cluster, route))
        samples.subject.append(parents[0].measure_branch(cluster, route))
        if route == REMOTE:
            check_incompressible(options, samples.subject[-1], "sent_bytes")
        if measures_arrival:
            copies.append(tls_copy.measure(options.heap_mib))

    name = f"first {route.branch}"
    samples.keep(report, name)
    report.add("M4", name, "time_ms", samples.subject, samples.control, FIRST_TIME)
    if measures_arrival:
        report.keep("copy over TLS", copies)
        report.add("M7", f"{name} until its memory has arrived", "arrival_ms", samples.subject, copies, ARRIVAL_TIME)
        report.add("M7", "the host's CPU time for that", "cpu_ms", samples.subject, copies, ARRIVAL_CPU_TIME)
        report.add("M7", "of that, in processes that still run", "attributed_cpu_ms", samples.subject, copies, None)
    return parents


def later_branches(options: Options, report: Report, cluster: Cluster, route: Route, large: Parent, small: Parent) -> None:
    samples = Comparison()
    for _ in range(options.samples):
        samples.control.append(small.measure_branch(cluster, route))
        samples.subject.append(large.measure_branch(cluster, route))

    # Growth beyond the bytes that were copied or received would mean that the counters miss a copy.
    for sample in samples.subject + samples.control:
        if "copied_bytes" in sample:
            sample["uncounted_bytes"] = sample["host_bytes"] - sample["copied_bytes"] - sample["sent_bytes"]

    name = f"later {route.branch}"
    samples.keep(report, name)
    report.add("M1" if route == LOCAL else "M2", name, "time_ms", samples.subject, samples.control, LATER_TIME)
    counts = [
        ("host memory added", "host_bytes", ADDED_MEMORY),
        ("of that, shared or in the nodes' processes", "attributed_bytes", None),
        ("of that, neither copied nor sent", "uncounted_bytes", ADDED_MEMORY),
        ("copied", "copied_bytes", BYTE_COUNT),
        ("hashed", "hashed_bytes", BYTE_COUNT),
        *([("sent", "sent_bytes", BYTE_COUNT)] if route == REMOTE else []),
    ]
    for subject, value, limit in counts:
        report.add("M3", f"{name}, {subject}", value, samples.subject, samples.control, limit)


def later_checkpoints(options: Options, report: Report, cluster: Cluster, large: Heap, small: Heap) -> None:
    first = Comparison()
    later = Comparison()
    saved = []
    for samples in [first] + [later] * options.samples:
        for heap, into in (small, samples.control), (large, samples.subject):
            checkpoint, sample = measure_checkpoint(cluster, heap)
            into.append(sample)
            saved.append((checkpoint, heap.copy_for(heap.machine)))

        if len(saved) >= 2 * CHECKPOINTS_PER_BATCH:
            verify_checkpoints(cluster, saved)
    verify_checkpoints(cluster, saved)
    check_incompressible(options, first.subject[0], "stored_bytes")

    first.keep(report, "first checkpoint")
    later.keep(report, "later checkpoint")
    report.add("M2", "later checkpoint", "time_ms", later.subject, later.control, LATER_TIME)
    for count in "copied", "hashed", "sent":
        report.add("M3", f"later checkpoint, {count}", f"{count}_bytes", later.subject, later.control, BYTE_COUNT)


def measure_checkpoint(cluster: Cluster, heap: Heap) -> tuple[Checkpoint, Sample]:
    heap.change_mib()
    cluster.wait_until_idle()
    before = cluster.usage()
    stored_before_bytes = cluster.stored_bytes()

    began = time.perf_counter()
    checkpoint = heap.machine.checkpoint()
    time_ms = elapsed_ms(began)

    cluster.wait_for_copies()
    cluster.wait_until_idle()
    sample = {"time_ms": time_ms, "stored_bytes": cluster.stored_bytes() - stored_before_bytes}
    return checkpoint, sample | cluster.usage_since(before)


def verify_checkpoints(cluster: Cluster, saved: list[tuple[Checkpoint, Heap]]) -> None:
    """Forks each checkpoint and checks its heap. Empties the list."""
    for checkpoint, heap in saved:
        with cluster.client.fork(checkpoint, on=NEAR) as (child,):
            heap.verify(child)
    saved.clear()


def branches_after_kills(options: Options, report: Report, cluster: Cluster, large: Parent, small: Parent) -> None:
    samples = Comparison()
    for _ in range(options.first_samples):
        large.kill_children()
        small.kill_children()
        time.sleep(DELAY_AFTER_KILL_S)

        samples.subject.append(large.measure_branch(cluster, REMOTE))
        samples.control.append(small.measure_branch(cluster, REMOTE))

    name = f"{REMOTE.branch}, {DELAY_AFTER_KILL_S} s after the last one was killed"
    samples.keep(report, name)
    report.add("M8", f"{name}, sent", "sent_bytes", samples.subject, samples.control, BYTE_COUNT)


def check_incompressible(options: Options, sample: Sample, count: str) -> None:
    """Fails if compression or deduplication made the first transfer of a heap smaller than the heap."""
    if sample[count] < options.heap_mib * MIB:
        raise ProofError(f"a heap of {options.heap_mib} MiB took only {sample[count] / MIB:.1f} MiB in {count}")
