"""The command line."""

import argparse
import os
from dataclasses import dataclass
from pathlib import Path

from branches.options import GUESTS, Setup, at_least

# A container that is being created or removed mostly waits.
CONTAINERS_PER_CORE = 2


@dataclass(frozen=True)
class Options(Setup):
    jobs: list[str]
    samples: int
    at_once: int
    json: Path | None


def parse(jobs: list[str]) -> Options:
    parser = argparse.ArgumentParser(
        prog="python3 -m whole_jobs",
        description="Measures three whole jobs on a temporary node, beside the Docker engine at DOCKER_HOST.",
    )
    at_once = CONTAINERS_PER_CORE * len(os.sched_getaffinity(0))

    add = parser.add_argument
    add("--farfork", type=Path, required=True, help="the program to measure")
    add("--jobs", nargs="+", choices=jobs, default=jobs, help="jobs to measure (default: all)")
    add("--samples", type=at_least(1), default=3, help="runs of each job with each method (default: 3)")
    add("--at-once", type=at_least(1), default=at_once, help="containers that run at once (default: two for each core)")
    add("--cpu", choices=["soft", "kvm"], default="soft", help="CPU back end (default: soft)")
    add("--user", help="run the node as this user, and therefore without cgroups; needs root")
    add("--guests", type=Path, default=GUESTS, help="guest files")
    add("--directory", type=Path, help="directory for the node's data and Docker's saved states (default: TMPDIR)")
    add("--json", type=Path, help="file for the raw samples")
    return Options(templates=None, **vars(parser.parse_args()))
