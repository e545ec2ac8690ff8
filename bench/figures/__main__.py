"""Runs the benchmarks of docs/performance/results.md in turn, and writes their rows to OUTPUT/current.json.

The raw samples of each finished part stay in OUTPUT/COMMIT, so an interrupted run continues with the next part.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
from dataclasses import asdict
from pathlib import Path

from . import parts, tables
from .record import describe_run


def main() -> None:
    # Unwind on SIGTERM too, so that the running part is stopped.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    parser = argparse.ArgumentParser(prog="python3 -m figures", description=__doc__)
    parser.add_argument("--farfork", type=Path, required=True, help="a release build of this checkout")
    parser.add_argument("--output", type=Path, required=True, help="directory for the results")
    parser.add_argument("--user", default="nobody", help="the user that runs the nodes (default: %(default)s)")
    parser.add_argument("--commit", help="measure nothing, and make the rows from the samples of this commit's finished run")
    options = parser.parse_args()

    commit = options.commit or git("rev-parse", "--short=8", "HEAD")
    directory = options.output.resolve() / commit
    # This file is written last, so it marks a finished run.
    description = directory / "machine.json"
    if not description.exists():
        if options.commit:
            parser.error(f"{directory} has no finished run")
        if os.geteuid() != 0:
            parser.error("the controls, such as dockerd, need root")
        if missing := parts.missing_programs():
            parser.error(f"not on the PATH: {', '.join(missing)}")
        if git("status", "--porcelain", "--untracked-files=no"):
            parser.error("the figures name their commit, so commit or stash your changes first")

        parts.measure(options.farfork.resolve(), options.user, directory)
        description.write_text(json.dumps(describe_run(commit)) + "\n")

    raw = parts.read(directory)
    rows = [asdict(row) for row in tables.rows(raw)]
    file = options.output / "current.json"
    file.write_text(json.dumps({"machine": raw["machine"], "results": rows, "notes": []}, indent=1) + "\n")
    print(file)


def git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=parts.ROOT, text=True).strip()


if __name__ == "__main__":
    main()
