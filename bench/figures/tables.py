"""Selects and names the rows of each table of docs/performance/results.md."""

import statistics
from collections.abc import Iterator
from typing import Any

import groups
import network
from branches import large, search, series, small

from .parts import Raw
from .record import Row, Series, Table, milliseconds, seconds, sizes

JOBS = {
    "humaneval": "HumanEval's 164 programs",
    "postgres": "100 tests, each with a fresh PostgreSQL",
    "search": "a search of 40 steps over a process with 1 GiB",
}
PROGRAMS = {
    "loop": "Python: three million rounds of integer arithmetic",
    "import": "Python: import `json`, `asyncio` and `unittest`",
    "pandas": "import pandas, and group a million rows",
    "numpy": "NumPy: square a matrix of 1,200 by 1,200",
    "pip": "`pip install` of setuptools, from a local wheel",
    "git": "copy nine Python packages, and `git add` them",
    "shell": "a shell starts 200 processes",
    "xz": "`xz` compresses 2 MB",
    "pytest": "pytest runs 100 tests",
    "gcc": "`gcc -O2` compiles a file of zlib",
    "node": "Node.js: 100,000 JSON round trips",
}
TRANSFERS = {"download": "download 256 MiB from the host", "disk": "write and sync 1 GiB"}
# Targets, as ratios to the control.
CONTAINER = 0.5
RESTED_FORK = 1.5
BACK_TO_BACK_FORK = 1.6
MEAN_BESIDE_HOST = 5
PROGRAM_BESIDE_HOST = 8
PROGRAM_BESIDE_QEMU = 0.5
TRANSFER_BESIDE_QEMU = 1
SCATTERED_COPIED = 5
SCATTERED_SENT = 1.5


class Branches:
    """The samples of the benchmark `branches`."""

    def __init__(self, raw: Raw) -> None:
        self.samples: dict[str, list[dict[str, float]]] = raw["branches"]["samples"]

    def series(self, name: str, value: str = "time_ms", part: slice = slice(None)) -> Series:
        values = [sample[value] for sample in self.samples[name][part]]
        return milliseconds(values) if value.endswith("_ms") else sizes(values)

    def beside_small_heap(self, name: str, value: str = "time_ms") -> tuple[Series, Series]:
        return self.series(name, value), self.series(f"{name}, control", value).named("a heap of 16 MiB")


def rows(raw: Raw) -> Iterator[Row]:
    jobs = raw["jobs"]["jobs"]
    branches = Branches(raw)
    programs = raw["programs"]["samples"]

    yield from job_rows(jobs)
    yield from branch_times(branches)
    yield from branch_costs(branches)
    yield from fork_rows(raw["forks"])
    yield from stream_rows(branches, raw["forks"])
    yield from program_rows(programs)
    yield from container_and_network_rows(raw)


def job_rows(jobs: dict[str, Any]) -> Iterator[Row]:
    for name, title in JOBS.items():
        job = jobs[name]
        methods = job["methods"]
        own = next(method for method in methods.values() if method["role"] == "farfork")
        containers = (method for method in methods.values() if method["role"] == "docker")
        docker = min(containers, key=lambda method: statistics.median(method["seconds"]))

        control = seconds(docker["seconds"]).named("Docker")
        yield Table("jobs").row(title, seconds(own["seconds"]), control, ratio_max=job["time_target"])

        # The highest of all runs: a median would hide the first one, in which the whole template is in memory.
        peak = sizes([max(own["peak_bytes"])])
        docker_peak = sizes([max(docker["peak_bytes"])]).named("Docker")
        yield Table("job-memory").row(title, peak, docker_peak, ratio_max=job["memory_target"])

        for what, method in methods.items():
            yield Table(name).row(what, seconds(method["seconds"]), control)
        for what, took_s in job["preparation_s"].items():
            yield Table(name).row(f"beforehand, once: {what}", seconds([took_s]))


def branch_times(branches: Branches) -> Iterator[Row]:
    row = Table("branches").row
    for what, name, limit in [
        ("the first branch", "first branch", large.FIRST_TIME),
        ("a later branch", "later branch", large.LATER_TIME),
        ("the first branch to another node", "first branch to another node", large.FIRST_TIME),
        ("a later branch to another node", "later branch to another node", large.LATER_TIME),
        ("a later checkpoint", "later checkpoint", large.LATER_TIME),
    ]:
        yield row(what, *branches.beside_small_heap(name), ratio_max=limit.target)

    name = "branch of a resumed machine"
    forked = branches.series(f"{name}, control").named("a forked machine")
    yield row("a branch of a resumed machine with 256 MiB", branches.series(name), forked, ratio_max=large.RESUMED_TIME.target)

    for what, name in ("the 1,000th branch of one machine", "series"), ("a branch at depth 1,000 of a chain", "chain"):
        tenth = branches.series(name, part=series.EARLY_STEPS).named("the tenth")
        yield row(what, branches.series(name, part=series.LATE_STEPS), tenth, ratio_max=series.LATE_TIME.target)

    for name in small.CASES:
        later = slice(1, None)
        local = branches.series(f"{name}, control", part=later).named("on its own node")
        yield row(f"a small machine: {name}", branches.series(name, part=later), local, ratio_max=small.REMOTE_TIME.target)


def branch_costs(branches: Branches) -> Iterator[Row]:
    row = Table("branch-costs").row
    for name in "later branch", "later branch to another node":
        memory = branches.beside_small_heap(name, "host_bytes")
        yield row(f"host memory that a {name} adds", *memory, mib_max=large.ADDED_MEMORY.target)

    after_kill = f"branch to another node, {large.DELAY_AFTER_KILL_S} s after the last one was killed"
    for what, name, value in [
        ("copied for a later branch", "later branch", "copied_bytes"),
        ("hashed for a later branch", "later branch", "hashed_bytes"),
        ("sent for a later branch to another node", "later branch to another node", "sent_bytes"),
        (f"sent for a {after_kill}", after_kill, "sent_bytes"),
        ("sent for the copy of a later checkpoint", "later checkpoint", "sent_bytes"),
    ]:
        yield row(what, *branches.beside_small_heap(name, value), ratio_max=large.BYTE_COUNT.target)

    for verb, branch, limit in ("copied", "branch", SCATTERED_COPIED), ("sent", "branch to another node", SCATTERED_SENT):
        name = f"{branch} after scattered changes"
        moved = branches.series(name, f"{verb}_bytes")
        changed = branches.series(name, "changed_bytes").named("the changed pages")
        yield row(f"{verb} for a {name} (ratio of the means)", moved, changed, ratio_max=limit, statistic=statistics.mean)

    peak = branches.series("search, peak", "host_bytes")
    idle = branches.series("search, idle nodes", "host_bytes").named("idle nodes")
    yield row("peak host memory of 1,000 mixed operations", peak, idle, mib_max=search.PEAK_MEMORY.target)


def fork_rows(forks: dict[str, list[float]]) -> Iterator[Row]:
    row = Table("forks").row
    running = milliseconds(forks["running"]).named("`echo` in a running machine")
    yield row("a fork after a rest", milliseconds(forks["rested"]), running, ratio_max=RESTED_FORK)
    yield row("forks back to back", milliseconds(forks["back to back"]), running, ratio_max=BACK_TO_BACK_FORK)
    yield row("a fork on another node that has the template", milliseconds(forks["remote"]), running)
    yield row("the first fork of a stored template", milliseconds(forks["first local"]), running)


def stream_rows(branches: Branches, forks: dict[str, list[float]]) -> Iterator[Row]:
    row = Table("stream").row
    name = "first branch to another node"
    copy = branches.series("copy over TLS", "arrival_ms").named("a copy over TLS")
    yield row("a branch with 1 GiB answers on the other node", branches.series(name), copy)
    yield row("all of its memory has arrived", branches.series(name, "arrival_ms"), copy, ratio_max=large.ARRIVAL_TIME.target)

    copy = branches.series("copy over TLS", "cpu_ms").named("a copy over TLS")
    yield row("the host's CPU time until then", branches.series(name, "cpu_ms"), copy, ratio_max=large.ARRIVAL_CPU_TIME.target)

    local = milliseconds(forks["first local"]).named("on a node with it")
    yield row("the first fork of a small template on a node without it", milliseconds(forks["first remote"]), local)


def program_rows(programs: dict[str, Any]) -> Iterator[Row]:
    def times(name: str, engine: str, label: str = "") -> Series:
        return milliseconds(programs[name][engine]).named(label)

    def geometric_mean(engine: str, label: str = "") -> Series:
        """Returns the mean of all programs for each round of samples."""
        rounds = zip(*(programs[name][engine] for name in PROGRAMS), strict=True)
        return milliseconds([statistics.geometric_mean(values) for values in rounds]).named(label)

    row = Table("programs").row
    for name, what in PROGRAMS.items():
        yield row(what, times(name, "farfork"), times(name, "host", "the host"), ratio_max=PROGRAM_BESIDE_HOST)
    mean = "the geometric mean of these programs"
    yield row(mean, geometric_mean("farfork"), geometric_mean("host", "the host"), ratio_max=MEAN_BESIDE_HOST)

    job = "HumanEval as a job, with a new `python3` for each task"
    yield row(job, times("humaneval", "farfork"), times("humaneval", "host", "the host"), ratio_max=PROGRAM_BESIDE_HOST)

    for names, limit in (PROGRAMS, PROGRAM_BESIDE_QEMU), (TRANSFERS, TRANSFER_BESIDE_QEMU):
        for name, what in names.items():
            yield Table("qemu").row(what, times(name, "farfork"), times(name, "qemu", "QEMU"), ratio_max=limit)


def container_and_network_rows(raw: Raw) -> Iterator[Row]:
    row = Table("containers").row
    dockerd = milliseconds(raw["containers"]["dockerd"]).named("dockerd")
    yield row("`docker run --rm IMAGE true`", milliseconds(raw["containers"]["farfork"]), dockerd, ratio_max=CONTAINER)

    for place, what in ("same node", "a branch of a group of two"), ("another node", "the same to another node"):
        group, members = map(milliseconds, raw["groups"][place].values())
        yield row(what, group, members.named("its members side by side"), ratio_max=groups.TARGET)

    for name, samples in raw["router"].items():
        subject, control = map(milliseconds, samples.values())
        if "taps" in samples:
            yield row(f"the router's {name}", subject, control.named("a tap"), ratio_max=network.TRANSFER_TARGET)
        else:
            yield row(f"a {name} with a network", subject, control.named("without one"), ratio_max=network.FORK_TARGET)
