"""Long runs of branches: scattered changes, a series from one parent, and a chain of generations."""

from collections import deque

from farfork import Machine, Machines

from .cluster import NEAR, Cluster, Sample
from .guest import PAGE
from .heap import Heap
from .options import CONTROL_HEAP_MIB, Options
from .report import Limit, Report, condition
from .steps import LOCAL, REMOTE, Route, measure_branch, time_branch, warm_cluster

SCATTERED_PAGES = 2048
KEPT_BRANCHES = 10
# The steps around the tenth, and the last ten.
EARLY_STEPS = slice(5, 15)
LATE_STEPS = slice(-10, None)
LATE_TIME = Limit(1.3)
# The control of scattered changes takes this fraction of the steps: its heap is rewritten within a few of them.
CONTROL_STEP_DIVISOR = 10


def scattered_changes(options: Options, report: Report) -> None:
    routes = [route for route in (LOCAL, REMOTE) if options.only in (None, route.name)]
    with warm_cluster(options) as cluster:
        large = Heap.fill(cluster.fork(), options.heap_mib)
        small = Heap.fill(cluster.fork(), CONTROL_HEAP_MIB)
        for route in routes:
            control = scatter(cluster, small, route, max(1, options.scattered_steps // CONTROL_STEP_DIVISOR))
            samples = scatter(cluster, large, route, options.scattered_steps)
            report_scattered(report, route, samples, control)


def long_series(options: Options, report: Report) -> None:
    samples = []
    children: deque[Machine] = deque()
    with warm_cluster(options) as cluster:
        parent = Heap.fill(cluster.fork(), options.heap_mib)
        for _ in range(options.steps):
            parent.change_mib()
            child, sample = time_branch(cluster, parent, LOCAL)
            samples.append(sample)
            keep_newest(children, child)

    report.keep("series", samples)
    subject = f"step {options.steps} of a series, beside the tenth"
    report.add("M9", subject, "time_ms", samples[LATE_STEPS], samples[EARLY_STEPS], LATE_TIME)


def deep_chain(options: Options, report: Report) -> None:
    samples = []
    with warm_cluster(options) as cluster:
        tip = Heap.fill(cluster.fork(), options.heap_mib)
        for _ in range(options.steps):
            tip.change_mib()
            child, sample = time_branch(cluster, tip, LOCAL)
            samples.append(sample)
            tip.machine.kill()
            tip.machine = child

    report.keep("chain", samples)
    subject = f"depth {options.steps} of a chain, beside the tenth"
    report.add("M9", subject, "time_ms", samples[LATE_STEPS], samples[EARLY_STEPS], LATE_TIME)


def scatter(cluster: Cluster, parent: Heap, route: Route, steps: int) -> list[Sample]:
    """Returns the cost of each step after an unmeasured first branch. Background work counts for the step in which it ends."""
    children = deque([measure_branch(cluster, parent, route)[0]])
    samples = []
    before = cluster.usage()
    for step in range(1, steps + 1):
        parent.change_pages(SCATTERED_PAGES)
        child, sample = time_branch(cluster, parent, route)
        cluster.wait_for_memory(child, route.node or NEAR)
        keep_newest(children, child)
        if step == steps:
            cluster.wait_until_idle()

        added = cluster.usage_since(before)
        before = {name: before.get(name, 0) + value for name, value in added.items()}
        samples.append(sample | added | {"changed_bytes": SCATTERED_PAGES * PAGE})

    Machines(children).kill()
    return samples


def report_scattered(report: Report, route: Route, samples: list[Sample], control: list[Sample]) -> None:
    name = f"{route.branch} after scattered changes"
    report.keep(name, samples)
    report.keep(f"{name}, control", control)

    # A remote branch is copied on two nodes, so only a local one has a limit for that.
    limits = {"copied": condition(5)} if route == LOCAL else {"sent": condition(1.5), "copied": None}
    for count, limit in (limits | {"hashed": None}).items():
        value = f"{count}_bytes"
        for reference, reference_value in (f"{SCATTERED_PAGES:,} pages", "changed_bytes"), ("dirty pages", "dirty_bytes"):
            subject = f"{name}, {count}, beside the {reference}"
            report.add("M5", subject, value, samples, samples, limit, control_value=reference_value, statistic="mean")
        report.add("M5", f"{name}, {count}, beside a small heap", value, samples, control, None, statistic="mean")
    report.add("M5", f"{name}, host memory added", "host_bytes", samples, control, condition(32, " MiB"), statistic="mean")


def keep_newest(children: deque[Machine], child: Machine) -> None:
    children.append(child)
    if len(children) > KEPT_BRANCHES:
        children.popleft().kill()
