"""The benchmarks that make up one run. Each has a process of its own, because some enter new namespaces."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
PROGRAMS = ("containerd", "docker", "docker-init", "dockerd", "iptables", "mmdebstrap", "openssl", "qemu-system-x86_64", "runc")
WITH_DOCKERD = ROOT / "cluster/tests/docker/record.sh"
PROGRAMS_OPTIONS = ("--rows=T1,T3,T4", "--cpu-model=x86-64-v3")

Raw = dict[str, Any]
"""What each part has written, by its name."""


def missing_programs() -> list[str]:
    return [program for program in PROGRAMS if not shutil.which(program)]


def measure(farfork: Path, user: str, directory: Path) -> None:
    """Runs the parts that have no file in `directory` yet."""
    python = sys.executable
    nodes = [f"--farfork={farfork}", f"--user={user}"]
    # Each command is followed by the file for its samples.
    commands = {
        "jobs": [str(WITH_DOCKERD), python, "-m", "whole_jobs", *nodes, "--json"],
        "containers": [str(WITH_DOCKERD), python, "-m", "figures.containers", *nodes, "--json"],
        "branches": [python, "-m", "branches", *nodes, "--json"],
        "groups": [python, str(ROOT / "bench/groups.py"), f"--farfork={farfork}", "--json"],
        "router": [python, str(ROOT / "bench/network.py"), str(farfork), "--cpu=soft", "--json"],
        "forks": [python, "-m", "figures.forks", *nodes, "--json"],
        "programs": [python, "-m", "programs", *nodes, *PROGRAMS_OPTIONS, "--raw"],
    }
    directory.mkdir(parents=True, exist_ok=True)
    run([python, "-m", "whole_jobs.download"])

    for name, command in commands.items():
        file = directory / f"{name}.json"
        if not file.exists():
            # The parts also write their files before they have finished.
            unfinished = file.with_suffix(".unfinished")
            began = time.monotonic()
            run([*command, str(unfinished)])
            unfinished.rename(file)
            print(f"({name} took {(time.monotonic() - began) / 60:.0f} minutes)", flush=True)


def read(directory: Path) -> Raw:
    return {file.stem: json.loads(file.read_text()) for file in directory.glob("*.json")}


def run(command: list[str]) -> None:
    # In a session of its own, a part gets exactly one signal, and can stop its nodes undisturbed.
    with subprocess.Popen(command, env=os.environ | {"FARFORK_CPU": "soft"}, start_new_session=True) as process:
        try:
            status = process.wait()
        except BaseException:
            # `unshare` does not pass signals on, so the whole group gets it.
            os.killpg(process.pid, signal.SIGTERM)
            process.wait()
            raise
    if status:
        sys.exit(f"`{' '.join(command)}` has failed; repeat the command to continue from there")
