"""The command line."""

import argparse
import os
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

from branches.options import CACHE, GUESTS, at_least

from .commands import COMMANDS, DISK_MIB, DOWNLOAD_MIB

OTHER_ROWS = {
    "humaneval": "HumanEval as a job, with a new python3 for each task",
    "download": f"{DOWNLOAD_MIB} MiB over TCP from the host to the guest (X8)",
    "disk": f"writing and syncing {DISK_MIB} MiB (X8)",
    "tasks": "CPU time for each of 3,000 `echo` tasks (X3)",
    "forks": "144 forks until their first output, without a rest (X9) and with one (X1)",
}
ROWS = [*COMMANDS, *OTHER_ROWS]
GROUPS = {"T1": list(COMMANDS), "T3": ["humaneval"], "T4": ["download", "disk"], "T5": ["tasks", "forks"]}
ENGINES = ["farfork", "host", "qemu", "baseline"]
PORTABLE_CPU_MODEL = "x86-64-v2"
QEMU_CPUS = {PORTABLE_CPU_MODEL: "Nehalem", "x86-64-v3": "Haswell-noTSX"}


@dataclass(frozen=True)
class Options:
    farfork: Path
    baseline: Path | None
    rows: list[str]
    engines: list[str]
    samples: int
    scale: float
    parallelism: int
    cpu_model: str
    kernel_arguments: str
    node_flags: list[str]
    nodes: int
    user: str | None
    qemu: str
    guests: Path
    templates: Path
    template_tag: str
    directory: Path | None
    controls: Path | None
    raw: Path | None

    def scaled(self, count: int) -> int:
        return max(1, round(count * self.scale))


def parse(arguments: list[str]) -> Options:
    rows = [f"  {', '.join(COMMANDS)}", *(f"  {name:10} {subject}" for name, subject in OTHER_ROWS.items())]
    groups = [f"  {name}  {', '.join(members)}" for name, members in GROUPS.items()]
    parser = argparse.ArgumentParser(
        prog="python3 -m programs",
        description="Measures real programs on the software CPU, beside the host and QEMU. Needs root.",
        epilog="\n".join(["rows:", *rows, "", "groups of rows:", *groups]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )

    add = parser.add_argument
    add("--farfork", type=Path, required=True, help="the program to measure")
    add("--baseline", type=Path, help=f"an earlier farfork, which runs with {PORTABLE_CPU_MODEL} and without --node-flag")
    add("--rows", type=list_of(ROWS, GROUPS), default=ROWS, help="comma-separated rows and groups (default: all)")
    add("--engines", type=list_of(ENGINES, {}), help=f"some of {','.join(ENGINES)} (default: all; with --controls, not qemu)")
    add("--samples", type=at_least(1), default=3, help="samples of each row but `forks` (default: 3)")
    add("--scale", type=float, default=1, help="factor for the numbers of tasks and forks (default: 1)")
    add("--parallelism", type=at_least(1), default=len(os.sched_getaffinity(0)), help="host processes (default: the CPUs)")
    add("--cpu-model", choices=list(QEMU_CPUS), default=PORTABLE_CPU_MODEL, help="CPU of the guests (default: %(default)s)")
    add("--kernel-arguments", default="", help="extra kernel arguments for farfork's templates")
    add("--node-flag", dest="node_flags", action="append", default=[], metavar="FLAG", help="as --node-flag=--NAME; repeatable")
    add("--nodes", type=at_least(1), default=1, help="nodes of the cluster (default: 1)")
    add("--user", help="run the nodes as this user, and therefore without cgroups; not for `download` and `disk`")
    add("--qemu", default="qemu-system-x86_64", help="the QEMU program (Debian package qemu-system-x86)")
    add("--guests", type=Path, default=GUESTS, help="guest files")
    add("--templates", type=absolute, default=CACHE / "programs", help="keeps the root file system, templates and snapshots")
    add("--template-tag", default="", help="keep templates under this name too; change it if farfork builds them differently")
    add("--directory", type=Path, help="directory for the nodes' data (default: TMPDIR)")
    add("--controls", type=Path, help="raw file of an earlier run, from which to take the controls that are not in --engines")
    add("--raw", type=Path, help="file for the raw samples, in the order in which they were taken")
    values = parser.parse_args(arguments)

    if values.engines is None:
        is_left_out = {"qemu": values.controls, "baseline": not values.baseline}
        values.engines = [engine for engine in ENGINES if not is_left_out.get(engine)]
    if "baseline" in values.engines and not values.baseline:
        parser.error("the engine `baseline` needs --baseline")
    if os.geteuid() != 0:
        parser.error("the chroot and the network namespace need root; --user runs the nodes without it")
    return Options(**vars(values))


def list_of(names: Collection[str], groups: Mapping[str, list[str]]) -> Callable[[str], list[str]]:
    def parse_list(text: str) -> list[str]:
        chosen = [name for word in text.split(",") for name in groups.get(word.upper(), [word])]
        if unknown := [name for name in chosen if name not in names]:
            raise argparse.ArgumentTypeError(f"unknown name {unknown[0]}; choose from {', '.join([*names, *groups])}")
        return list(dict.fromkeys(chosen))

    return parse_list


def absolute(text: str) -> Path:
    return Path(text).absolute()
