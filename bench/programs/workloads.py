"""The rows that run real programs.

The engines take turns. The clock runs from the request for a command until its output and status have arrived. The machine is
forked or restored before that, except in HumanEval's job.
"""

import contextlib
import dataclasses
import functools
import json
import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from branches.cluster import TEMPLATE, Cluster

from . import commands, engines
from .commands import COMMANDS, DISK_MIB, DOWNLOAD_MIB
from .engines import Engine, Farfork, Host, Shell
from .options import Options
from .qemu import Qemu
from .report import Report
from .rootfs import Rootfs

GUEST_NETWORKS = {"farfork": "10.90.0.0/24", "baseline": "10.90.1.0/24"}
CONNECT_TIMEOUT_S = 60
RUN_INPUT = ["python3", "-c", "import json, os; exec(json.loads(os.environ['FARFORK_INPUT'])['program'])"]


def programs(options: Options, rootfs: Rootfs, host: Host, report: Report) -> None:
    rows = [row for row in options.rows if row in COMMANDS]
    if not rows:
        return

    with start_guests(options, rootfs, has_network=False) as chosen:
        if "host" in options.engines:
            chosen["host"] = host

        for row in rows:
            # This also fills the host's page cache.
            with host.new_shell() as shell:
                expected = shell.run(COMMANDS[row])

            take_turns(options, chosen, report, row, functools.partial(time_command, command=COMMANDS[row], expected=expected))


def transfers(options: Options, rootfs: Rootfs, report: Report) -> None:
    measurements: dict[str, Callable[[Shell], float]] = {"download": time_download, "disk": time_disk_write}
    rows = [row for row in options.rows if row in measurements]
    if not rows:
        return

    # Only root can give guests a network.
    with start_guests(dataclasses.replace(options, user=None), rootfs, has_network=True) as chosen:
        for row in rows:
            take_turns(options, chosen, report, row, measurements[row])


def humaneval(options: Options, rootfs: Rootfs, host: Host, report: Report) -> None:
    """Times all programs, in a job with the default settings, and on the host with a process for each CPU."""
    if "humaneval" not in options.rows:
        return

    sources = dict(list(rootfs.humaneval().items())[: options.scaled(164)])
    expected = [f"{name}\n" for name in sources]
    records = [json.dumps({"program": source}) for source in sources.values()]

    def run_on_host(record: str) -> str:
        return host.run(RUN_INPUT, {"FARFORK_INPUT": record})

    with contextlib.ExitStack() as stack:
        clusters = {
            name: stack.enter_context(engines.start(build, engines.programs_guest(rootfs)))
            for name, build in engines.builds(options).items()
        }
        for nodes in clusters.values():
            (nodes.program.directory / "inputs").write_text("".join(f"{record}\n" for record in records))
        run_on_host(records[0])

        for _ in range(options.samples):
            for name, nodes in clusters.items():
                began = time.perf_counter()
                outputs = run_job(nodes, "--jsonl=inputs", "--", *RUN_INPUT)
                report.add("humaneval", name, elapsed_ms(began))
                check(outputs, expected)

            if "host" in options.engines:
                began = time.perf_counter()
                with ThreadPoolExecutor(options.parallelism) as pool:
                    outputs = list(pool.map(run_on_host, records))
                report.add("humaneval", "host", elapsed_ms(began))
                check(outputs, expected)
    report.print_row("humaneval")


def run_job(nodes: Cluster, *arguments: str) -> list[str]:
    """Runs a job with `farfork run`, and returns the outputs in the order of the tasks."""
    lines = nodes.program.run("--socket", nodes.socket, "run", TEMPLATE, "--quiet", *arguments).splitlines()
    return [result.get("stdout", "") for result in sorted(map(json.loads, lines), key=lambda result: result["task"])]


@contextlib.contextmanager
def start_guests(options: Options, rootfs: Rootfs, has_network: bool) -> Iterator[dict[str, Engine]]:
    """Starts the chosen engines, apart from the host."""
    with contextlib.ExitStack() as stack:
        chosen: dict[str, Engine] = {}
        for name, build in engines.builds(options).items():
            flags = [f"--guest-network={GUEST_NETWORKS[name]}"] if has_network else []
            nodes = stack.enter_context(engines.start(build, engines.programs_guest(rootfs), *flags))
            chosen[name] = Farfork(nodes, has_network)

        if "qemu" in options.engines:
            chosen["qemu"] = Qemu(options, rootfs)
        yield chosen


def take_turns(
    options: Options, chosen: dict[str, Engine], report: Report, row: str, measure: Callable[[Shell], float]
) -> None:
    for _ in range(options.samples):
        for name, engine in chosen.items():
            with engine.new_shell() as shell:
                report.add(row, name, measure(shell))
    report.print_row(row)


def time_command(shell: Shell, command: str, expected: str) -> float:
    began = time.perf_counter()
    output = shell.run(command)
    took_ms = elapsed_ms(began)

    check(output, expected)
    return took_ms


def time_disk_write(shell: Shell) -> float:
    return time_command(shell, commands.WRITE_DISK, f"{DISK_MIB << 20}\n")


def time_download(shell: Shell) -> float:
    """Times a download at its server, from the connection until the guest has closed it."""

    def serve() -> float:
        block = bytes([7]) * (1 << 20)
        with listener.accept()[0] as connection:
            connection.settimeout(engines.COMMAND_TIMEOUT_S)
            began = time.perf_counter()
            for _ in range(DOWNLOAD_MIB):
                connection.sendall(block)
            connection.shutdown(socket.SHUT_WR)
            connection.recv(1)
            return elapsed_ms(began)

    with socket.create_server((shell.host_address, 0)) as listener, ThreadPoolExecutor(1) as pool:
        listener.settimeout(CONNECT_TIMEOUT_S)
        served = pool.submit(serve)
        check(shell.run(commands.download(*listener.getsockname())), f"{DOWNLOAD_MIB << 20} 7\n")
        return served.result()


def check(output: object, expected: object) -> None:
    if output != expected:
        raise RuntimeError(f"wrong output: {output!r} instead of {expected!r}")


def elapsed_ms(began: float) -> float:
    return (time.perf_counter() - began) * 1000
