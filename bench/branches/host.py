"""Memory and CPU time, as the host's kernel reports them."""

import contextlib
import os
import re
import threading
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path

# Anonymous, shared and kernel memory. Unlike `MemAvailable`, this does not move with the page cache.
USED_MEMORY = ("AnonPages", "Shmem", "SUnreclaim", "KernelStack", "PageTables", "Percpu", "VmallocUsed")
SAMPLE_INTERVAL_S = 0.05


def used_bytes() -> int:
    return sum_sizes("/proc/meminfo", USED_MEMORY)


@contextlib.contextmanager
def watch_memory() -> Iterator[list[int]]:
    """Collects readings of the host's used memory in the background, to catch peaks within operations."""
    readings = [used_bytes()]
    done = threading.Event()

    def watch() -> None:
        while not done.wait(SAMPLE_INTERVAL_S):
            readings.append(used_bytes())

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield readings
    finally:
        done.set()
        thread.join()


def attributed_bytes(roots: Iterable[int]) -> int:
    """Returns all shared memory, plus the private memory and page tables of these processes and their descendants.

    Other programs disturb this much less than `used_bytes`, but it lacks most kernel memory.
    """
    total = sum_sizes("/proc/meminfo", ["Shmem"])
    for pid in cpu_ticks_by_process(roots):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            total += sum_sizes(f"/proc/{pid}/status", ["RssAnon", "VmPTE"])
    return total


def memfd_bytes(pids: Iterable[int]) -> int:
    """Returns the shared memory in the memfds that these processes have open."""
    sizes_by_inode = {}
    for pid in pids:
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            # The process may have closed the descriptor meanwhile.
            with contextlib.suppress(FileNotFoundError):
                if os.readlink(descriptor).startswith("/memfd:"):
                    status = descriptor.stat()
                    sizes_by_inode[status.st_ino] = status.st_blocks * 512
    return sum(sizes_by_inode.values())


def busy_seconds() -> float:
    """Returns the CPU time of the whole host."""
    user, nice, system, _, _, interrupts, soft_interrupts = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + interrupts + soft_interrupts) / os.sysconf("SC_CLK_TCK")


def cpu_seconds(roots: Iterable[int]) -> float:
    """Returns the CPU time of these processes and their descendants.

    It lacks processes that have exited without a parent waiting for them, such as the copiers of freezes.
    """
    return sum(cpu_ticks_by_process(roots).values()) / os.sysconf("SC_CLK_TCK")


def describe() -> str:
    memory_gib = sum_sizes("/proc/meminfo", ["MemTotal"]) >> 30
    return f"{len(os.sched_getaffinity(0))} cores of {cpu_model()}, {memory_gib} GiB of memory, Linux {os.uname().release}"


def cpu_model() -> str:
    return str(re.findall(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)[0])


def sum_sizes(path: str, names: Iterable[str]) -> int:
    sizes_kib = dict(re.findall(r"^(\w+):\s+(\d+) kB", Path(path).read_text(), re.MULTILINE))
    return sum(int(sizes_kib.get(name, 0)) for name in names) << 10


def cpu_ticks_by_process(roots: Iterable[int]) -> dict[int, int]:
    ticks = {}
    children = defaultdict(list)
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError), open(f"/proc/{pid}/stat", "rb") as file:
            # After the name, the second field is the parent, and the four CPU times begin at the twelfth.
            fields = file.read().rpartition(b")")[2].split()
            children[int(fields[1])].append(pid)
            ticks[pid] = sum(map(int, fields[11:15]))

    family = list(roots)
    for pid in family:
        family.extend(children[pid])
    return {pid: ticks[pid] for pid in family}
