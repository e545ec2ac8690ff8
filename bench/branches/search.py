"""Peak memory of a search that keeps few machines: random branches, checkpoints, rollbacks, pauses and moves."""

import random
from dataclasses import dataclass, field

from farfork import Checkpoint

from . import cluster as clusters
from . import host
from .cluster import NEAR, NODES, Cluster, Sample
from .heap import Heap
from .options import Options
from .report import Report, condition

RAM_MIB = 256
HEAP_MIB = 12
MACHINES_MAX = 7
# A node removes older checkpoints itself.
CHECKPOINTS_MAX = 32
PEAK_MEMORY = condition(1024, " MiB")


@dataclass(eq=False)
class Candidate:
    heap: Heap
    node: str
    checkpoints: list[Checkpoint] = field(default_factory=list)
    saved_heap: Heap | None = None
    """The heap at the newest checkpoint."""


class Search:
    def __init__(self, cluster: Cluster) -> None:
        self.client = cluster.client
        self.rng = random.Random(0)
        self.candidates = [Candidate(Heap.fill(cluster.fork(), HEAP_MIB), NEAR)]

    def step(self) -> None:
        """Changes a random machine, applies a random operation, and checks the machine that results."""
        candidate = self.rng.choice(self.candidates)
        operations = [self.branch, self.checkpoint, self.pause, self.move] + [self.roll_back] * bool(candidate.checkpoints)
        candidate.heap.change_mib()
        heap = self.rng.choice(operations)(candidate)
        heap.verify(heap.machine)

    def branch(self, parent: Candidate) -> Heap:
        if len(self.candidates) == MACHINES_MAX:
            self.discard(self.rng.choice([other for other in self.candidates if other is not parent]))

        node = self.rng.choice(NODES)
        machine = parent.heap.machine
        (child,) = machine.branch() if node == parent.node else machine.branch(on=node)
        self.candidates.append(Candidate(parent.heap.copy_for(child), node))
        return self.candidates[-1].heap

    def checkpoint(self, candidate: Candidate) -> Heap:
        heap = candidate.heap
        candidate.checkpoints = [*candidate.checkpoints, heap.machine.checkpoint()][-CHECKPOINTS_MAX:]
        candidate.saved_heap = heap.copy_for(heap.machine)
        return heap

    def roll_back(self, candidate: Candidate) -> Heap:
        assert candidate.saved_heap
        machine = candidate.heap.machine
        machine.rollback(candidate.checkpoints[-1])
        candidate.heap = candidate.saved_heap.copy_for(machine)
        return candidate.heap

    def pause(self, candidate: Candidate) -> Heap:
        candidate.node = self.rng.choice(NODES)
        candidate.heap.machine.pause()
        candidate.heap.machine.resume(on=candidate.node)
        return candidate.heap

    def move(self, candidate: Candidate) -> Heap:
        candidate.node = self.rng.choice([node for node in NODES if node != candidate.node])
        candidate.heap.machine.move(candidate.node)
        return candidate.heap

    def discard(self, candidate: Candidate) -> None:
        self.candidates.remove(candidate)
        candidate.heap.machine.kill()
        for checkpoint in candidate.checkpoints:
            self.client.remove_checkpoint(checkpoint)


def peak_memory(options: Options, report: Report) -> None:
    # The baseline precedes the nodes, so their own memory counts.
    baseline: Sample = {"host_bytes": host.used_bytes(), "attributed_bytes": host.attributed_bytes([])}
    with clusters.start(options, clusters.python_guest(RAM_MIB)) as cluster:
        cluster.wait_until_idle()
        idle = cluster.usage_since(baseline)

        search = Search(cluster)
        samples = []
        with host.watch_memory() as readings:
            for _ in range(options.operations):
                search.step()
                images = sum(value for key, value in cluster.metrics() if key == "farfork_images")
                samples.append(cluster.usage_since(baseline) | {"images": images})

    peak = {name: max(sample[name] for sample in samples) for name in ("host_bytes", "attributed_bytes", "images")}
    peak["host_bytes"] = max(peak["host_bytes"], max(readings) - baseline["host_bytes"])
    report.keep("search", samples)
    report.keep("search, peak", [peak])
    report.keep("search, idle nodes", [idle])

    subject = f"peak host memory of {options.operations} operations, with up to {peak['images']:.0f} images, beside idle nodes"
    report.add("M10", subject, "host_bytes", [peak], [idle], PEAK_MEMORY)
    report.add("M10", "of that, shared or in the nodes' processes", "attributed_bytes", [peak], [idle], None)
    report.add("M10", "host memory after each operation", "host_bytes", samples, [idle], None)
