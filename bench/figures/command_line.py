"""The command line of the parts that this package measures itself."""

import argparse
import json
import signal
import sys
from collections.abc import Callable
from pathlib import Path

from branches.options import GUESTS, Setup, at_least

Samples = dict[str, list[float]]
"""Times in milliseconds, by what was timed."""


def run(description: str | None, measure: Callable[[Setup, int], Samples], default_count: int) -> None:
    """Calls `measure` with the number of samples to take, and writes them to the file of `--json`."""
    # Unwind on SIGTERM too: the nodes would outlive this process.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))

    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--farfork", type=Path, required=True, help="the program to measure")
    parser.add_argument("--user", help="run the nodes as this user; needs root")
    parser.add_argument("--samples", type=at_least(1), default=default_count, help="samples to take (default: %(default)s)")
    parser.add_argument("--json", type=Path, required=True, help="file for the samples")
    options = parser.parse_args()

    setup = Setup(options.farfork, "soft", options.user, GUESTS, None, None)
    options.json.write_text(json.dumps(measure(setup, options.samples)) + "\n")
