"""Runs each job with farfork and with the Docker engine at DOCKER_HOST, in turn."""

import contextlib
import json
import signal
import sys
from collections.abc import Callable
from dataclasses import asdict

from branches import host

from . import docker, evaluation, fresh_databases, tree_search
from .measurement import Job, Result, measure, print_result
from .options import Options, parse

JOBS: dict[str, Callable[[Options], contextlib.AbstractContextManager[Job]]] = {
    "humaneval": evaluation.prepare,
    "postgres": fresh_databases.prepare,
    "search": tree_search.prepare,
}


def main() -> None:
    # Unwind on SIGTERM too: the node would outlive this process.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    options = parse(list(JOBS))
    about = {"host": host.describe(), "cpu": options.cpu, "docker": docker.version(), "containers at once": options.at_once}
    print("; ".join(f"{name}: {value}" for name, value in about.items()), flush=True)

    results: dict[str, Result] = {}
    for name in options.jobs:
        with JOBS[name](options) as job:
            results[name] = measure(job, options.samples)

        print_result(name, results[name])
        if options.json:
            jobs = {name: asdict(result) for name, result in results.items()}
            options.json.write_text(json.dumps({"about": about, "jobs": jobs}, indent=1) + "\n")


main()
