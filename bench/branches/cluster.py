"""A temporary cluster on the loopback interface, with one template."""

import contextlib
import hashlib
import json
import os
import pwd
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from farfork import Client, Machine
from farfork._http import Node

from . import host
from .options import Setup

NODES = ("node-1", "node-2", "node-3")
NEAR, FAR = NODES[:2]
TEMPLATE = "bench"
ARRIVAL_TIMEOUT_S = 600
ARRIVAL_POLL_S = 0.1
IDLE_TIMEOUT_S = 60
IDLE_WINDOW_S = 0.25
# The share of one CPU that heartbeats and idle guests may use.
IDLE_LOAD = 0.15
# A first branch briefly holds the heap twice, beside the template and the control.
SHARE_PER_GUEST_RAM = 3
# The series of each count. The source's `served` would count a whole extent for a patch, so the receivers count the traffic.
COUNTERS = {
    "copied_bytes": ["farfork_memory_copied_bytes_total"],
    "hashed_bytes": ["farfork_memory_hashed_bytes_total"],
    "sent_bytes": [f'farfork_page_bytes_total{{kind="{kind}"}}' for kind in ("demand", "replay", "stream")],
}

Sample = dict[str, float]
"""Measured values by name. A value that the program does not report is absent."""


@dataclass(frozen=True)
class Guest:
    rootfs: str
    file: str
    ram_mib: int
    main: str | None = None
    build_flags: tuple[str, ...] = ()
    is_preset: bool = True
    """Whether farfork knows `rootfs` by name. If not, `file` is an absolute path."""
    tag: str = ""
    """Separates kept templates that differ only in the program that built them."""


SANDBOX = Guest("sandbox", "sandbox.tar", 1024)


def python_guest(ram_mib: int) -> Guest:
    return Guest("python", "python.ext4", ram_mib, "python3 /usr/lib/farfork/main.py mmap")


class Program:
    """Runs the farfork under test, with all its files in one directory that the nodes' user owns."""

    def __init__(self, options: Setup, directory: Path) -> None:
        self.options = options
        self.directory = directory
        self.account = pwd.getpwnam(options.user) if options.user else None
        if self.account:
            os.chown(directory, self.account.pw_uid, self.account.pw_gid)
        self.path = self.provide(options.farfork)

    def provide(self, file: Path) -> Path:
        """Returns a path under which the nodes' user can read a file."""
        if not self.account:
            return file.absolute()

        copy = self.directory / file.name
        if not copy.exists():
            shutil.copyfile(file, copy)
            copy.chmod(0o755)
        return copy

    def run(self, *arguments: str | Path, stdin: IO[bytes] | None = None, stdout: IO[bytes] | None = None) -> bytes:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("XDG_")} | {
            "HOME": str(self.directory),
            "FARFORK_CONFIG": str(self.directory / "config.toml"),
            "FARFORK_GUESTS": str(self.directory if self.account else self.options.guests.absolute()),
        }
        identity: dict[str, Any] = {}
        if self.account:
            identity = {"user": self.account.pw_uid, "group": self.account.pw_gid, "extra_groups": []}

        done = subprocess.run(
            [self.path, *arguments],
            stdin=stdin or subprocess.DEVNULL,
            stdout=stdout or subprocess.PIPE,
            stderr=subprocess.PIPE,
            cwd=self.directory,
            env=environment,
            **identity,
        )
        if done.returncode:
            raise RuntimeError(f"farfork {' '.join(map(str, arguments))} failed: {done.stderr.decode()}")
        return bytes(done.stdout or b"")


class FreezeRecorder(Node):
    """Keeps the last report of a freeze, which the client's `branch` does not return."""

    freeze: Sample = {}

    def request(self, method: str, path: str, **body: object) -> Any:
        response = super().request(method, path, **body)
        if path.endswith("/branch"):
            self.freeze = response["freeze"] or {}
        return response


class Cluster:
    def __init__(self, program: Program, nodes: list[dict[str, Any]]) -> None:
        self.program = program
        self.socket = str(nodes[0]["socket"])
        self.pids = [int(node["pid"]) for node in nodes]
        self.near_store = Path(nodes[0]["data"]) / "store"
        self.endpoints = [Node(node["socket"], None, None) for node in nodes]
        self.recorder = FreezeRecorder(nodes[0]["socket"], None, None)
        self.client = Client(nodes[0]["socket"])
        self.client._api = self.recorder

    def fork(self, on: str = NEAR) -> Machine:
        return self.client.fork(TEMPLATE, on=on)[0]

    def make_template_hot(self, node: str) -> None:
        """Loads all RAM of the template on a node, which a stored template does only from its second child on.

        Otherwise the machines of an imported template would be frozen in another way than those of a newly built one.
        """

        def is_loaded() -> bool:
            residency = self.recorder.request("GET", f"/v1/machines/{second.id}")["residency"]
            # A stored image always counts as settled. It has the time once it is loaded, and no faults if it was never closed.
            return bool(residency["is_settled"]) and (residency["settled_after_us"] is not None or residency["faults"] == 0)

        with self.fork(node), self.fork(node) as second:
            wait_for(f"the template's memory on {node}", is_loaded)

    def wait_for_memory(self, machine: Machine, node: str) -> None:
        """Waits until all memory of a machine has arrived. Its own node is asked, since forwarding would add CPU time."""
        endpoint = self.endpoints[NODES.index(node)]
        path = f"/v1/machines/{machine.id}"
        wait_for(f"the memory of machine {machine.id}", lambda: endpoint.request("GET", path)["residency"]["is_settled"])

    def wait_for_copies(self) -> None:
        """Waits until every template and checkpoint is on as many nodes as the cluster wants."""

        def is_replicated() -> bool:
            objects = self.recorder.request("GET", "/v1/store/objects")["objects"]
            return all(len(stored["nodes"]) >= min(stored["wanted_copies"], len(self.pids)) for stored in objects)

        wait_for("the copies of stored images", is_replicated)

    def wait_until_idle(self) -> None:
        """Waits for the end of background work, such as hashing and replication."""
        deadline = time.monotonic() + IDLE_TIMEOUT_S
        counts = self.counts()
        while time.monotonic() < deadline:
            began_s = self.cpu_seconds()
            time.sleep(IDLE_WINDOW_S)
            load = (self.cpu_seconds() - began_s) / IDLE_WINDOW_S

            earlier_counts = counts
            counts = self.counts()
            if load <= IDLE_LOAD and counts == earlier_counts:
                return
        print(f"warning: the nodes are still busy after {IDLE_TIMEOUT_S} s", file=sys.stderr)

    def cpu_seconds(self) -> float:
        return host.cpu_seconds(self.pids)

    def stored_bytes(self) -> int:
        """Returns the size of the first node's packs. The metric for that is updated only from time to time."""
        return sum(pack.stat().st_size for pack in self.near_store.rglob("*.pack"))

    def counts(self) -> Sample:
        """Returns the sums of `COUNTERS` over all nodes."""
        series = self.metrics()
        counts: Sample = {}
        for name, prefixes in COUNTERS.items():
            if values := [value for key, value in series if key.startswith(tuple(prefixes))]:
                counts[name] = sum(values)
        # A series with a label appears only once it has been counted.
        return {"sent_bytes": 0, **counts}

    def usage(self) -> Sample:
        """Returns the counts and the host's memory."""
        return self.counts() | {"host_bytes": host.used_bytes(), "attributed_bytes": host.attributed_bytes(self.pids)}

    def usage_since(self, before: Sample) -> Sample:
        return {name: value - before.get(name, 0) for name, value in self.usage().items()}

    def metrics(self) -> list[tuple[str, float]]:
        """Returns each series of each node, with its value."""
        series = []
        for endpoint in self.endpoints:
            for line in endpoint.lines("/metrics"):
                if line.startswith(b"farfork_"):
                    key, _, value = line.decode().rpartition(" ")
                    series.append((key, float(value)))
        return series


@contextlib.contextmanager
def start(options: Setup, guest: Guest, node_count: int = len(NODES), extra_flags: Sequence[str] = ()) -> Iterator[Cluster]:
    """Starts a new cluster, so that the leftovers of one measurement are not freed during the next."""
    with start_nodes(options, node_count, [*memory_flags(guest, node_count), *extra_flags]) as cluster:
        provide_template(cluster.program, cluster.socket, guest)
        cluster.wait_for_copies()
        cluster.make_template_hot(NEAR)
        yield cluster


@contextlib.contextmanager
def start_nodes(options: Setup, node_count: int, node_flags: Sequence[str] = ()) -> Iterator[Cluster]:
    """Starts a new cluster without a template."""
    with tempfile.TemporaryDirectory(prefix="farfork-", dir=options.directory) as directory:
        program = Program(options, Path(directory).absolute())
        data = program.directory / "up"
        flags = ["--nodes", str(node_count), "--cpu", options.cpu, "--no-namespaces"]
        if not any(flag.startswith("--guest-network") for flag in node_flags):
            flags.append("--no-guest-network")
        nodes = json.loads(program.run("up", "--data", data, "--output", "json", *flags, "--", *node_flags))["nodes"]

        try:
            yield Cluster(program, nodes)
        except Exception:
            for node in nodes:
                print(f"log of {node['name']}:", *Path(node["log"]).read_text().splitlines()[-10:], sep="\n  ", file=sys.stderr)
            raise
        finally:
            program.run("down", "--kill", "--data", data)


def memory_flags(guest: Guest, node_count: int) -> list[str]:
    """Lets each node use most of the host's memory, if its usual share is too small for a first branch of the guest."""
    host_mib = host.sum_sizes("/proc/meminfo", ["MemTotal"]) >> 20
    if SHARE_PER_GUEST_RAM * guest.ram_mib <= host_mib // node_count:
        return []
    return [f"--machine-memory={host_mib * 9 // 10}MiB"]


def wait_for(subject: str, has_arrived: Callable[[], bool]) -> None:
    deadline = time.monotonic() + ARRIVAL_TIMEOUT_S
    while not has_arrived():
        if time.monotonic() > deadline:
            raise TimeoutError(f"{subject} did not arrive in {ARRIVAL_TIMEOUT_S} s")
        time.sleep(ARRIVAL_POLL_S)


def provide_template(program: Program, socket: str, guest: Guest) -> None:
    """Imports the template, after building it if it has not been kept."""
    options = program.options
    assert options.templates
    files = [options.guests / name for name in ("vmlinux", "initrd", guest.file)]
    inputs = repr([guest, options.cpu, *map(identify, files)])
    kept = options.templates / f"{guest.rootfs}-{guest.ram_mib}-{hashlib.sha256(inputs.encode()).hexdigest()[:12]}.img"

    if not kept.exists():
        provided = [program.provide(file) for file in files]
        rootfs = guest.rootfs if guest.is_preset else str(provided[-1])
        flags = ["--rootfs", rootfs, "--ram", f"{guest.ram_mib}MiB", *(["--main", guest.main] if guest.main else [])]
        program.run("--socket", socket, "template", "build", TEMPLATE, *flags, *guest.build_flags)

        options.templates.mkdir(parents=True, exist_ok=True)
        with kept.with_suffix(".new").open("wb") as exported:
            program.run("--socket", socket, "template", "export", TEMPLATE, "-", stdout=exported)
        kept.with_suffix(".new").rename(kept)
        return

    with kept.open("rb") as exported:
        program.run("--socket", socket, "template", "import", TEMPLATE, "-", stdin=exported)


def identify(file: Path) -> str:
    """Returns a text that changes whenever a file is replaced or rewritten."""
    status = file.stat()
    return f"{file.resolve()} {status.st_size} {status.st_mtime_ns}"
