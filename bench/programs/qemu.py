"""QEMU's TCG, with farfork's kernel, one vCPU and the same RAM.

A guest is booted once, runs the template's warm-up, and is saved. Each sample restores it in a new process, so its page cache
is that of farfork's child. QEMU keeps no translations across processes; an untimed empty command translates the common paths
of the kernel and the shell. Commands go through the serial port.
"""

import contextlib
import hashlib
import json
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from branches.cluster import identify, wait_for

from .commands import ENVIRONMENT, WORK
from .engines import COMMAND_TIMEOUT_S, RAM_MIB, WARM_UP, Shell
from .options import QEMU_CPUS, Options
from .rootfs import DISK_SIZE_MIB, Rootfs, run

TAP = "qemu0"
HOST_ADDRESS = "10.91.0.1"
GUEST_ADDRESS = "10.91.0.2"
# farfork turns the mitigations off too.
COMMAND_LINE = (
    "console=ttyS0 quiet reboot=k panic=-1 tsc=reliable no_timer_check random.trust_cpu=on rcupdate.rcu_expedited=1 "
    "mitigations=off root=/dev/vda rw rootflags=noinit_itable init=/bin/sh"
)
# The marker is split, so that the terminal's echo of this line does not contain it.
READ_COMMANDS = """stty raw -echo; newline='
'; echo "@"done 0; while read -r line; do eval "$line"; echo "@"done $?; done"""
PREPARE = f"""
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mountpoint -q /dev || mount -t devtmpfs dev /dev
mkdir -p /dev/shm
for directory in /tmp /run /dev/shm; do mount -t tmpfs tmpfs $directory; done
mount -o remount,noatime /
dmesg --console-off
ip link set lo up
ip address add {GUEST_ADDRESS}/30 dev eth0
ip link set eth0 up
{WARM_UP}
sync"""


class Qemu:
    def __init__(self, options: Options, rootfs: Rootfs) -> None:
        self.options = options
        version = subprocess.run([options.qemu, "--version"], stdout=subprocess.PIPE, text=True, check=True).stdout
        files = [options.guests / "vmlinux", rootfs.archive]
        inputs = repr([version, QEMU_CPUS[options.cpu_model], COMMAND_LINE, ENVIRONMENT, PREPARE, *map(identify, files)])
        self.snapshot = options.templates / f"qemu-{hashlib.sha256(inputs.encode()).hexdigest()[:12]}"

        if not self.snapshot.exists():
            print("booting QEMU for its snapshot", file=sys.stderr)
            new = self.snapshot.with_suffix(".new")
            if new.exists():
                shutil.rmtree(new)
            self._take_snapshot(rootfs, new)
            new.rename(self.snapshot)

        # farfork's hot template is in the host's memory too.
        subprocess.run(["cat", self.snapshot / "ram"], stdout=subprocess.DEVNULL, check=True)

    @contextlib.contextmanager
    def new_shell(self) -> Iterator[Shell]:
        with self._spawn(self.snapshot, is_restored=True) as guest:
            guest.control("migrate-incoming", uri=f"exec:cat {shlex.quote(str(self.snapshot / 'state'))}")
            guest.wait_for_migration()
            guest.control("cont")
            guest.run("true")
            yield Shell(guest.run, HOST_ADDRESS)

    def _take_snapshot(self, rootfs: Rootfs, snapshot: Path) -> None:
        snapshot.mkdir()
        # Like farfork's disks, it has no journal. Unlike the tree, the archive has no mounts of the chroot in it.
        with tempfile.TemporaryDirectory(dir=snapshot) as tree:
            run("tar", "--extract", "--numeric-owner", "--file", rootfs.archive, "--directory", tree)
            run("mke2fs", "-qt", "ext4", "-b", "4096", "-O", "^has_journal", "-d", tree, snapshot / "disk", f"{DISK_SIZE_MIB}M")

        with self._spawn(snapshot, is_restored=False) as guest:
            guest.control("cont")
            guest.read_until(b"# ")
            guest.send_line(READ_COMMANDS)
            guest.send_line(f"cd {WORK}; export {shlex.join(f'{name}={value}' for name, value in ENVIRONMENT.items())}")
            guest.run(PREPARE)

            guest.control("stop")
            guest.control("migrate", uri=f"exec:cat >{shlex.quote(str(snapshot / 'state'))}")
            guest.wait_for_migration()

    @contextlib.contextmanager
    def _spawn(self, snapshot: Path, is_restored: bool) -> Iterator["Guest"]:
        """Starts QEMU with its guest paused. A restored guest maps the snapshot's memory and disk copy-on-write."""
        is_shared, has_overlay = ("off", "on") if is_restored else ("on", "off")
        monitor, monitor_end = socket.socketpair()
        console, console_end = socket.socketpair()
        arguments = [
            *("-M", "microvm,acpi=off,auto-kernel-cmdline=on,memory-backend=ram", "-accel", "tcg", "-smp", "1"),
            *("-cpu", QEMU_CPUS[self.options.cpu_model], "-m", str(RAM_MIB)),
            *("-object", f"memory-backend-file,id=ram,size={RAM_MIB}M,share={is_shared},mem-path={snapshot / 'ram'}"),
            *("-nodefaults", "-no-user-config", "-display", "none", "-no-reboot", "-S"),
            *("-kernel", str(self.options.guests / "vmlinux"), "-append", COMMAND_LINE),
            *("-drive", f"id=root,if=none,format=raw,cache=unsafe,snapshot={has_overlay},file={snapshot / 'disk'}"),
            *("-device", "virtio-blk-device,drive=root"),
            *("-netdev", f"tap,id=net,ifname={TAP},script=no,downscript=no,vnet_hdr=on"),
            *("-device", "virtio-net-device,netdev=net"),
            *("-chardev", f"socket,id=console,fd={console_end.fileno()}", "-serial", "chardev:console"),
            *("-chardev", f"socket,id=monitor,fd={monitor_end.fileno()}", "-mon", "monitor,mode=control"),
            *(("-incoming", "defer") if is_restored else ()),
        ]

        # QEMU warns of each feature of the CPU model that TCG lacks, so its log is shown only after a failure.
        with monitor, console, tempfile.TemporaryFile("w+") as log:
            with monitor_end, console_end:
                ends = [monitor_end.fileno(), console_end.fileno()]
                process = subprocess.Popen([self.options.qemu, *arguments], stdin=subprocess.DEVNULL, stderr=log, pass_fds=ends)
            try:
                guest = Guest(monitor, console)
                run("ip", "address", "add", f"{HOST_ADDRESS}/30", "dev", TAP)
                run("ip", "link", "set", TAP, "up")
                yield guest
            except Exception:
                log.seek(0)
                print(log.read(), file=sys.stderr)
                raise
            finally:
                process.kill()
                process.wait()


class Guest:
    """The monitor and the serial console of a QEMU process."""

    def __init__(self, monitor: socket.socket, console: socket.socket) -> None:
        self.monitor = monitor
        self.responses = monitor.makefile("rb")
        self.console = console
        self.console.settimeout(COMMAND_TIMEOUT_S)
        self.unread = b""

        self.control("qmp_capabilities")
        # The memory is in a file of its own, so the saved state leaves it out.
        self.control("migrate-set-capabilities", capabilities=[{"capability": "x-ignore-shared", "state": True}])

    def control(self, command: str, **arguments: object) -> Any:
        self.monitor.sendall(json.dumps({"execute": command, "arguments": arguments}).encode())
        for response in map(json.loads, self.responses):
            if "error" in response:
                raise RuntimeError(f"QEMU refused {command}: {response['error']['desc']}")
            if "return" in response:
                return response["return"]
        raise RuntimeError(f"QEMU exited during {command}")

    def wait_for_migration(self) -> None:
        def is_completed() -> bool:
            progress = self.control("query-migrate")
            if progress.get("status") == "failed":
                raise RuntimeError(f"QEMU's migration failed: {progress}")
            return bool(progress.get("status") == "completed")

        wait_for("QEMU's state", is_completed)

    def run(self, command: str) -> str:
        # The guest reads one line, in which a variable stands for the command's line breaks.
        quoted = shlex.quote(command).replace("\n", "'\"$newline\"'")
        return self.send_line(f"/bin/sh -ec {quoted} </dev/null 2>/tmp/errors || ! cat /tmp/errors")

    def send_line(self, line: str) -> str:
        self.console.sendall(f"{line}\n".encode())
        output = self.read_until(b"@done ").decode(errors="replace")
        if int(self.read_until(b"\n")):
            raise RuntimeError(f"a command failed in QEMU: {line}\n{output}")
        return output

    def read_until(self, marker: bytes) -> bytes:
        while marker not in self.unread:
            received = self.console.recv(65536)
            if not received:
                raise RuntimeError(f"QEMU exited after printing {self.unread!r}")
            self.unread += received

        text, _, self.unread = self.unread.partition(marker)
        return text
