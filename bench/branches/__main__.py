"""usage: PYTHONPATH=python:bench python3 -m branches --farfork PATH [--help]"""

import dataclasses
import signal
import sys
import tempfile
import time
from pathlib import Path

from . import host, large, search, series, small
from .options import CONTROL_HEAP_MIB, Options, parse
from .report import Report


def main() -> None:
    # Unwind on SIGTERM too: the nodes would outlive this process.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    options = parse()
    if options.directory:
        options.directory.mkdir(parents=True, exist_ok=True)

    with tempfile.TemporaryDirectory(dir=options.directory) as templates:
        run(dataclasses.replace(options, templates=options.templates or Path(templates)))


def run(options: Options) -> None:
    about = {
        "command": " ".join(sys.argv[1:]),
        "host": host.describe(),
        "nodes": f"{options.farfork}, CPU {options.cpu}, as {options.user or 'the current user'}, on the loopback interface",
        "heap": f"{options.heap_mib} MiB; the control's has {CONTROL_HEAP_MIB} MiB",
    }
    for name, text in about.items():
        print(f"{name}: {text}", flush=True)
    report = Report(options.rows, options.json, about)

    measurements = [
        (large.local_branches, options.only != "remote" and options.wants("M1", "M2", "M3", "M4")),
        (large.remote_branches, options.only != "local" and options.wants("M2", "M3", "M4", "M7", "M8")),
        (large.resumed_branches, options.wants("M6")),
        (small.short_lived_branches, options.wants("X2")),
        (series.scattered_changes, options.wants("M5")),
        (series.long_series, options.wants("M9")),
        (series.deep_chain, options.wants("M9")),
        (search.peak_memory, options.wants("M10")),
    ]
    for measure, is_wanted in measurements:
        if is_wanted:
            began = time.monotonic()
            measure(options, report)
            print(f"    ({measure.__name__.replace('_', ' ')} took {time.monotonic() - began:.0f} s)", flush=True)


if __name__ == "__main__":
    main()
