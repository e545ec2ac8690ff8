"""The ways to run a command on the same files: in a child of farfork's template, or in a chroot on the host.

The template is made as that of `code-interpreter` is, with its warm-up and no other. A child's page cache therefore has only
what that warm-up has read, and the rest comes from its disk. On the host, all files are in the page cache.
"""

import contextlib
import ctypes
import dataclasses
import os
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol

from branches import cluster
from branches.cluster import NEAR, TEMPLATE, Cluster, Guest
from branches.options import Setup

from .commands import ENVIRONMENT, WORK
from .options import PORTABLE_CPU_MODEL, Options
from .rootfs import DISK_SIZE_MIB, Rootfs, run

RAM_MIB = 1024
WARM_UP = "/usr/lib/farfork/warm"
COMMAND_TIMEOUT_S = 900
CLONE_NEWNS = 0x0002_0000
CLONE_NEWNET = 0x4000_0000


@dataclass(frozen=True)
class Shell:
    run: Callable[[str], str]
    """Runs a command, and returns its output. Raises an exception if it fails."""
    host_address: str = "127.0.0.1"
    """The address at which commands reach this process."""


class Engine(Protocol):
    def new_shell(self) -> contextlib.AbstractContextManager[Shell]:
        """Provides a machine in which no timed command has run."""


class Farfork:
    def __init__(self, nodes: Cluster, has_network: bool = False) -> None:
        self.nodes = nodes
        self.has_network = has_network

    @contextlib.contextmanager
    def new_shell(self) -> Iterator[Shell]:
        with self.nodes.client.fork(TEMPLATE, on=NEAR, network=self.has_network) as (machine,):

            def run_command(command: str) -> str:
                shell = ["/bin/sh", "-ec", command]
                return machine.run(shell, env=ENVIRONMENT, cwd=WORK, user="root", timeout=COMMAND_TIMEOUT_S).stdout

            if self.has_network:
                # The route reads "default via ADDRESS ...".
                yield Shell(run_command, run_command("ip route show default").split()[2])
            else:
                yield Shell(run_command)


class Host:
    """A read-only chroot. As in a guest, the working directory is on a disk and /tmp is in memory."""

    def __init__(self, rootfs: Rootfs) -> None:
        self.tree = rootfs.tree
        run("mount", "--bind", "--read-only", self.tree, self.tree)
        run("mount", "--types", "proc", "proc", self.tree / "proc")
        run("mount", "--bind", "/dev", self.tree / "dev")
        run("mount", "--types", "tmpfs", "tmpfs", self.tree / "tmp")

    @contextlib.contextmanager
    def new_shell(self) -> Iterator[Shell]:
        work = self.tree / WORK.lstrip("/")
        with tempfile.TemporaryDirectory(dir=self.tree.parent) as directory:
            run("mount", "--bind", directory, work)
            try:
                yield Shell(lambda command: self.run(["/bin/sh", "-ec", command]))
            finally:
                run("umount", "--lazy", work)

    def run(self, command: Sequence[str], variables: dict[str, str] | None = None) -> str:
        # A timeout would make `subprocess` poll for the exit, which adds up to 50 ms.
        return subprocess.run(
            ["unshare", f"--root={self.tree}", f"--wd={WORK}", *command],
            env=ENVIRONMENT | (variables or {}),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            text=True,
            check=True,
        ).stdout


def isolate() -> None:
    """Gives this process its own mounts and network, so that the chroot's mounts and the guests' interfaces vanish with it."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS | CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), f"cannot create namespaces: {os.strerror(ctypes.get_errno())}")
    run("mount", "--make-rprivate", "/")
    run("ip", "link", "set", "lo", "up")


def programs_guest(rootfs: Rootfs) -> Guest:
    flags = ("--disk", f"{DISK_SIZE_MIB}MiB", "--warm", WARM_UP)
    return Guest("programs", str(rootfs.archive), RAM_MIB, build_flags=flags, is_preset=False)


def builds(options: Options) -> dict[str, Options]:
    """Returns the options for each chosen engine that is a farfork."""
    by_engine = {"farfork": options}
    if options.baseline:
        by_engine["baseline"] = dataclasses.replace(
            options,
            farfork=options.baseline,
            cpu_model=PORTABLE_CPU_MODEL,
            kernel_arguments="",
            node_flags=[],
            template_tag=cluster.identify(options.baseline),
        )
    return {engine: build for engine, build in by_engine.items() if engine in options.engines}


def start(options: Options, guest: Guest, *flags: str) -> contextlib.AbstractContextManager[Cluster]:
    """Starts a new cluster whose template stays in memory, however long the controls take."""
    node_flags = ["--image-idle-timeout=24h", *flags, *options.node_flags]
    return cluster.start(setup_of(options), configure(guest, options), options.nodes, node_flags)


def setup_of(options: Options) -> Setup:
    return Setup(options.farfork, "soft", options.user, options.guests, options.templates, options.directory)


def configure(guest: Guest, options: Options) -> Guest:
    flags = [*guest.build_flags, f"--cpu-model={options.cpu_model}"]
    if options.kernel_arguments:
        flags.append(f"--kernel-arguments={options.kernel_arguments}")
    return dataclasses.replace(guest, build_flags=tuple(flags), tag=options.template_tag)
