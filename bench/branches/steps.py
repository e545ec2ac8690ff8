"""The measured operations that several rows share."""

import contextlib
import time
from collections.abc import Iterator
from dataclasses import dataclass

from farfork import Machine

from . import cluster as clusters
from . import host
from .cluster import FAR, NEAR, Cluster, Sample
from .guest import PAGE
from .heap import Heap
from .options import CONTROL_HEAP_MIB, Options

# RAM of a guest beyond its heap.
SPARE_RAM_MIB = 512


@dataclass(frozen=True)
class Route:
    """The place of a branch. `node` is None for its parent's node."""

    name: str
    branch: str
    node: str | None


LOCAL = Route("local", "branch", None)
REMOTE = Route("remote", "branch to another node", FAR)


@contextlib.contextmanager
def warm_cluster(options: Options) -> Iterator[Cluster]:
    """Starts a cluster for large heaps, in which two nodes have the template in memory and have run the guest's code."""
    ram_mib = options.heap_mib + options.heap_mib % 2 + SPARE_RAM_MIB
    with clusters.start(options, clusters.python_guest(ram_mib)) as cluster:
        cluster.make_template_hot(FAR)

        # These machines stay alive, so that the template is not unloaded between samples.
        for node in NEAR, FAR:
            heap = Heap.fill(cluster.fork(node), CONTROL_HEAP_MIB)
            heap.change_mib()
            heap.verify(heap.machine)
        yield cluster


def time_branch(cluster: Cluster, parent: Heap, route: Route) -> tuple[Machine, Sample]:
    """Times a branch until it has returned the last change, and then checks more of its memory."""
    began = time.perf_counter()
    (child,) = parent.machine.branch(on=route.node) if route.node else parent.machine.branch()
    parent.verify_last_change(child)
    sample = {"time_ms": elapsed_ms(began)}

    parent.verify(child)
    if freeze := cluster.recorder.freeze:
        sample |= {"stall_ms": freeze["stall_us"] / 1000, "dirty_bytes": freeze["dirty_pages"] * PAGE}
    return child, sample


def measure_branch(cluster: Cluster, parent: Heap, route: Route) -> tuple[Machine, Sample]:
    """Changes 1 MiB and times a branch on idle nodes. Counts all that it costs until they are idle again."""
    parent.change_mib()
    cluster.wait_until_idle()
    before = cluster.usage()
    began_nodes_cpu_s = cluster.cpu_seconds()
    began_cpu_s = host.busy_seconds() - time.process_time()
    began = time.perf_counter()

    child, sample = time_branch(cluster, parent, route)
    cluster.wait_for_memory(child, route.node or NEAR)
    sample["arrival_ms"] = elapsed_ms(began)
    sample["cpu_ms"] = (host.busy_seconds() - time.process_time() - began_cpu_s) * 1000
    sample["attributed_cpu_ms"] = (cluster.cpu_seconds() - began_nodes_cpu_s) * 1000

    cluster.wait_until_idle()
    return child, sample | cluster.usage_since(before)


def elapsed_ms(began: float) -> float:
    return (time.perf_counter() - began) * 1000
