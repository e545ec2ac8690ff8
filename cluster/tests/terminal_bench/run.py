"""Runs the tasks of Terminal-Bench 1 with Harbor's oracle agent, with package mirrors as the only network. Needs root.

Each task gets a new node. Its base image is replaced with one from images.py; nothing else is changed. Tasks that install the
fewest packages run first. A repeated run continues with the tasks that have no result yet.
"""

import argparse
import collections
import contextlib
import json
import os
import queue
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import IO

import images
import mirrors
import registry
import scripts

FROM = re.compile(r"^FROM\s+(?:--\S+\s+)?(\S+)", re.IGNORECASE | re.MULTILINE)
REPLACEABLE = re.compile(r"(.*/)?(ubuntu|debian|python)([-:@][^/]*)?")
UNRESOLVED = re.compile(r"(?:resolve host(?: address)?:?|Failed to resolve|Could not resolve|ENOTFOUND) ['‘]?([\w-]+\.[\w.-]+)")
# The installer of uv, which the base image already has.
HARMLESS_HOST = "astral.sh"
PASSED = "passed"
PS_TIMEOUT_SECONDS = 60


@dataclass
class Result:
    outcome: str
    detail: str = ""
    seconds: int = 0
    base: str = ""


@dataclass
class Slot:
    """The ports and registry socket of one concurrent task."""

    number: int
    registry_socket: Path
    registry_port: int
    # The words that run a command on the host of the private network.
    on_host: list[str]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tasks", type=Path, help="the directory `tasks` of a Terminal-Bench 1 checkout")
    parser.add_argument("results", type=Path, help="directory for the converted tasks, the logs and report.md")
    parser.add_argument("--mirror", action="append", required=True, help="host name of a package mirror; may be repeated")
    parser.add_argument("--farfork", type=Path, required=True)
    parser.add_argument("--harbor", type=Path, required=True)
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="tasks that run at once")
    parser.add_argument("--task-timeout", type=int, default=3600, metavar="SECONDS")
    parser.add_argument("--stop-after", type=float, default=float("inf"), metavar="SECONDS", help="start no task after this")
    parser.add_argument("--preinstall", action="store_true", help="add each task's packages to its base image, on this host")
    parser.add_argument("--suite", choices=images.SUITES, help="use this Debian suite as the base image of every task")
    parser.add_argument(
        "--only", action="append", metavar="TASK", help="run this task, even if it has a result; may be repeated"
    )
    options = parser.parse_args()
    # Like Ctrl-C: the running tasks finish, and everything is removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    options.results, options.farfork = options.results.resolve(), options.farfork.resolve()
    converted = options.results / "tasks"
    if not converted.exists():
        new = converted.with_suffix(".new")
        subprocess.run(["rm", "-rf", new], check=True)
        subprocess.run([options.harbor, "task", "migrate", "-i", options.tasks, "-o", new], stdout=subprocess.DEVNULL)
        new.rename(converted)
    names = sorted(task.parent.name for task in options.tasks.glob("*/task.yaml"))
    results = {name: load(options.results, name) or obstacle(converted / name, options.mirror) for name in names}
    for name in options.only or ():
        if name not in names:
            parser.error(f"{options.tasks} has no task {name}")
        if reason := obstacle(converted / name, options.mirror):
            parser.error(f"{name} cannot run: {reason.outcome} {reason.detail}")
    todo = options.only or sorted((name for name in names if not results[name]), key=lambda name: cost(converted / name))
    # Build the base images first, so that concurrent tasks do not race to build them.
    for suite in images.SUITES:
        images.base(suite)
    deadline, slots = time.monotonic() + options.stop_after, queue.SimpleQueue[Slot]()

    def work(name: str) -> None:
        if time.monotonic() < deadline:
            slot = slots.get()
            try:
                results[name] = result = run_task(options, slot, converted / name)
            finally:
                slots.put(slot)
            (options.results / f"{name}.json").write_text(json.dumps(asdict(result)))
            print(f"{name}: {result.outcome} in {result.seconds} s {result.detail}", flush=True)

    with tempfile.TemporaryDirectory() as directory:
        registries = {5000 + number: Path(directory, f"{number}.sock") for number in range(options.jobs)}
        with mirrors.network(options.mirror, registries) as on_host, ThreadPoolExecutor(options.jobs) as pool:
            for number, (port, socket) in enumerate(registries.items()):
                slots.put(Slot(number, socket, port, on_host))
            with contextlib.suppress(KeyboardInterrupt):
                list(pool.map(work, todo))
    counts = report(options.results / "report.md", {name: result or Result("not run") for name, result in results.items()})
    print(", ".join(f"{count} {outcome}" for outcome, count in counts.most_common()))
    return 0 if counts[PASSED] else 1


def load(directory: Path, name: str) -> Result | None:
    file = directory / f"{name}.json"
    return Result(**json.loads(file.read_text())) if file.exists() else None


def obstacle(task: Path, reachable: list[str]) -> Result | None:
    """Returns why a converted task cannot run, if that is known in advance."""
    if not (task / "task.toml").exists():
        return Result("not convertible by Harbor")
    if (task / "environment/docker-compose.yaml").exists():
        return Result("needs Docker Compose")
    bases = FROM.findall((task / "environment/Dockerfile").read_text())
    if len(bases) != 1:
        return Result("has several stages, which E2B's SDK refuses")
    if not REPLACEABLE.fullmatch(bases[0]):
        return Result("needs another base image", bases[0])
    hosts = sorted(scripts.hosts(scripts.read(task)) - {HARMLESS_HOST, *reachable})
    return Result("downloads from a host that is no package mirror", " ".join(hosts)) if hosts else None


def cost(task: Path) -> tuple[int, int]:
    text = scripts.read(task)
    return sum(len(packages) for _, packages in scripts.installs(text)), len(text)


def run_task(options: argparse.Namespace, slot: Slot, task: Path) -> Result:
    job, began = options.results / "jobs" / task.name, time.monotonic()
    subprocess.run(["rm", "-rf", job], check=True)
    job.mkdir(parents=True)
    with tempfile.TemporaryDirectory() as directory, open(job / "output.log", "w") as log:
        home = Path(directory)
        copy = shutil.copytree(task, home / task.name, symlinks=True)
        dockerfile = copy / "environment/Dockerfile"
        text = dockerfile.read_text()
        (image,) = FROM.findall(text)
        # On E2B, Harbor ignores the working directory of a base image.
        dockerfile.write_text(FROM.sub(f"FROM 127.0.0.1:{slot.registry_port}/{registry.REPOSITORY}\nWORKDIR /app", text))
        suites = (options.suite,) if options.suite else images.suites_for(image)
        if options.preinstall:
            suite, layer = images.with_packages(suites, scripts.read(task), home, log)
        else:
            suite, layer = suites[0], images.base(suites[0])
        with registry.serve(slot.registry_socket, home, layer, images.CONFIG):
            result = run_harbor(options, slot, copy, job, log)
    result.base = f"{suite} with packages" if options.preinstall else suite
    result.seconds = round(time.monotonic() - began)
    return result


def run_harbor(options: argparse.Namespace, slot: Slot, task: Path, job: Path, log: IO[str]) -> Result:
    """Runs a task on a new node, whose data is in the task's parent directory."""
    gateway, home = f"127.0.0.1:{3000 + slot.number}", task.parent
    flags = ["--e2b", gateway, "--guest-network", f"10.90.{slot.number}.0/24", "--guest-nat", "--guest-open", mirrors.RANGE]
    flags += ["--guest-dns", "{}:{}".format(*mirrors.NAME_SERVER), "--build-private-addresses"]
    data, farfork = f"{home}/cluster", [*slot.on_host, str(options.farfork)]
    try:
        subprocess.run([*farfork, "up", "--nodes", "1", "--data", data, "--", *flags], stdout=log, stderr=log, check=True)
        client = [*farfork, "--socket", f"{data}/node-1/farfork.sock"]
        key = subprocess.check_output(
            [*client, "user", "add", "me", "--level", "admin", "--e2b"], stderr=log, text=True
        ).strip()
        variables = {"PATH": os.environ["PATH"], "HOME": str(home), "HARBOR_TELEMETRY": "off", "E2B_API_KEY": key}
        variables |= dict.fromkeys(("E2B_API_URL", "E2B_SANDBOX_URL"), f"http://{gateway}")
        harbor = [options.harbor, "run", "--path", task, "--agent", "oracle", "--env", "e2b", "--timeout-multiplier", "100"]
        harbor += ["--jobs-dir", job, "--job-name", "job"]
        with subprocess.Popen([*slot.on_host, *harbor], env=variables, stdout=log, stderr=log) as run:
            try:
                run.wait(options.task_timeout)
            except subprocess.TimeoutExpired:
                return Result("timed out", f"{stage(job / 'job')}; {busiest_process(client, log)}")
            finally:
                run.kill()
        return judge(job / "job")
    finally:
        subprocess.run([*farfork, "down", "--purge", "--data", data], stdout=log, stderr=log)


def text_of(job: Path, pattern: str) -> str:
    return "".join(file.read_text(errors="replace") for file in job.glob(f"*/{pattern}"))


def stage(job: Path) -> str:
    if any(job.glob("*/agent/oracle.txt")):
        return "in the tests"
    return "in the solution" if "Using E2B template" in text_of(job, "trial.log") else "in the build"


def busiest_process(client: list[str], log: IO[str]) -> str:
    """Describes the busiest process of the node's newest machine, which tells a slow task from a stuck one."""
    try:
        machines = json.loads(subprocess.check_output([*client, "ls", "--output", "json"], stderr=log))["machines"]
        command = ["exec", machines[-1]["id"], "--", "ps", "-e", "--cumulative", "-o", "times=,args=", "--sort=-times"]
        processes = subprocess.check_output([*client, *command], stderr=log, text=True, timeout=PS_TIMEOUT_SECONDS)
    except (subprocess.SubprocessError, IndexError) as error:
        return f"cannot list the guest's processes: {error}"
    log.write(processes)
    seconds, arguments = processes.splitlines()[0].split(maxsplit=1)
    return f"`{arguments[:100]}` had used {seconds} s of CPU time"


def judge(job: Path) -> Result:
    if text_of(job, "verifier/reward.txt").strip() in ("1", "1.0"):
        return Result(PASSED)
    exception, tests = text_of(job, "exception.txt"), text_of(job, "verifier/test-stdout.txt")
    logs = text_of(job, "trial.log") + exception + text_of(job, "agent/oracle.txt") + tests
    hosts = sorted(set(UNRESOLVED.findall(logs)) - {HARMLESS_HOST})
    if hosts or "Name or service not known" in logs:
        return Result("needs a host that is no package mirror", " ".join(hosts))
    if "Illegal instruction" in logs:
        return Result("needs an instruction that the CPU lacks")
    if exception:
        errors = re.findall(r"^[\w.]+(?:Error|Exception): .*", exception, re.MULTILINE) or [exception.strip()[-200:]]
        return Result("build failed" if "BuildFailed" in errors[-1] else "error", errors[-1][:300])
    failures = re.findall(r"^(?:FAILED|ERROR) .*", tests, re.MULTILINE) or tests.strip().splitlines()[-1:]
    return Result("tests failed", "; ".join(failures)[:300])


def report(file: Path, results: dict[str, Result]) -> collections.Counter[str]:
    def cell(text: str) -> str:
        return " ".join(text.split()).replace("|", "\\|")

    rows = [f"| {name} | {of.outcome} | {of.seconds or ''} | {of.base} | {cell(of.detail)} |" for name, of in results.items()]
    file.write_text("\n".join(["| task | outcome | seconds | base image | detail |", "|---|---|---|---|---|", *rows, ""]))
    return collections.Counter(result.outcome for result in results.values())


if __name__ == "__main__":
    sys.exit(main())
