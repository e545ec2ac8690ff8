"""usage: PYTHONPATH=python:bench python3 -m programs --farfork PATH [--help]"""

import os
import signal
import sys

from branches import host

from . import engines, forks, rootfs, workloads
from .options import parse
from .report import Report


def main() -> None:
    # Unwind on SIGTERM too: the nodes would outlive this process.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    options = parse(sys.argv[1:])
    if options.directory:
        options.directory.mkdir(parents=True, exist_ok=True)

    # Packages can be downloaded only before this process leaves the host's network.
    files = rootfs.provide(options.guests, options.templates)
    engines.isolate()
    chroot = engines.Host(files)

    about = {
        "command": " ".join(sys.argv[1:]),
        "host": f"{host.describe()}, load {os.getloadavg()[0]:.1f}",
        "guests": f"software CPU, {options.cpu_model}, one vCPU",
    }
    report = Report(options, about)
    report.print_header()

    workloads.programs(options, files, chroot, report)
    workloads.humaneval(options, files, chroot, report)
    workloads.transfers(options, files, report)
    forks.measure(options, report)
    report.print_summary()


if __name__ == "__main__":
    main()
