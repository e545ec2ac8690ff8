"""The command line."""

import argparse
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

ROWS = {
    "M1": "later branches",
    "M2": "later branches to another node, and later checkpoints",
    "M3": "memory and bytes for each later branch",
    "M4": "first branches",
    "M5": "bytes for scattered changes",
    "M6": "branches of resumed machines",
    "M7": "arrival of all memory on another node",
    "M8": "bytes sent after the last branch was killed",
    "M9": "long series and deep chains",
    "M10": "peak memory of a search",
    "X2": "a small machine, branched to other nodes",
}
CONTROL_HEAP_MIB = 16
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "farfork"
GUESTS = Path(os.environ.get("FARFORK_GUESTS") or CACHE / "guest/current")


@dataclass(frozen=True)
class Setup:
    """The options that are needed to start a cluster."""

    farfork: Path
    cpu: str
    user: str | None
    guests: Path
    templates: Path | None
    directory: Path | None


@dataclass(frozen=True)
class Options(Setup):
    rows: list[str]
    heap_mib: int
    samples: int
    first_samples: int
    scattered_steps: int
    steps: int
    operations: int
    only: str | None
    json: Path | None

    def wants(self, *rows: str) -> bool:
        return any(row in self.rows for row in rows)


def parse() -> Options:
    parser = argparse.ArgumentParser(
        prog="python3 -m branches",
        description="Measures branches and checkpoints of machines that have done work, on temporary local clusters.",
        epilog="rows:\n" + "\n".join(f"  {key:4} {subject}" for key, subject in ROWS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )

    add = parser.add_argument
    add("--farfork", type=Path, required=True, help="the program to measure")
    add("--rows", type=parse_rows, default=list(ROWS), help="comma-separated rows (default: all)")
    add(
        "--only",
        choices=["local", "remote"],
        help="measure only large heaps that are branched on their own node, or to another",
    )
    add("--heap-mib", type=at_least(CONTROL_HEAP_MIB), default=1024, help="size of the heap (default: 1024)")
    add("--samples", type=at_least(1), default=10, help="samples of M1, M2, M3 and X2 (default: 10)")
    add("--first-samples", type=at_least(1), default=3, help="samples of M4, M6, M7 and M8 (default: 3)")
    add("--scattered-steps", type=at_least(1), default=200, help="steps of M5 (default: 200)")
    add("--steps", type=at_least(15), default=1000, help="steps and depth of M9 (default: 1000)")
    add("--operations", type=at_least(1), default=1000, help="operations of M10 (default: 1000)")
    add("--cpu", choices=["soft", "kvm"], default="soft", help="CPU back end (default: soft)")
    add("--user", help="run the nodes as this user, and therefore without cgroups; needs root")
    add("--guests", type=Path, default=GUESTS, help="guest files")
    add("--templates", type=Path, help="directory in which built templates are kept between runs")
    add("--directory", type=Path, help="directory for the nodes' data (default: TMPDIR)")
    add("--json", type=Path, help="file for the rows and their raw samples")
    return Options(**vars(parser.parse_args()))


def parse_rows(text: str) -> list[str]:
    rows = text.upper().split(",")
    if unknown := [row for row in rows if row not in ROWS]:
        raise argparse.ArgumentTypeError(f"unknown row {unknown[0]}; choose from {', '.join(ROWS)}")
    return rows


def at_least(minimum: int) -> Callable[[str], int]:
    def number(text: str) -> int:
        if int(text) < minimum:
            raise argparse.ArgumentTypeError(f"must be at least {minimum}")
        return int(text)

    return number
