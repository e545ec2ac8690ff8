"""One context of the code interpreter: an IPython shell that runs cells and reports their events as JSON lines."""

import base64
import codecs
import contextlib
import functools
import io
import json
import os
import random
import select
import signal
import site
import socket
import ssl
import sys
import tempfile
import threading
import time
import traceback
from pathlib import Path
from typing import Any

import numpy
import pandas
from IPython.core.displayhook import DisplayHook
from IPython.core.displaypub import DisplayPublisher
from IPython.core.interactiveshell import InteractiveShell
from traitlets.config import Config

MACHINE_VARIABLES = Path("/run/farfork-variables")
# The variables that name the CA for secrets, and those of the machine.
VARIABLES = (Path("/dev/.farfork-ca/variables"), MACHINE_VARIABLES)
FORMATS = {
    "text/plain": "text",
    "text/html": "html",
    "text/markdown": "markdown",
    "text/latex": "latex",
    "image/svg+xml": "svg",
    "image/png": "png",
    "image/jpeg": "jpeg",
    "application/pdf": "pdf",
    "application/json": "json",
    "application/javascript": "javascript",
}
WARM_UP = """
import matplotlib.pyplot as plt, pandas
plt.plot([0, 1])
plt.show()
pandas.DataFrame({"a": [1.5]})
"""
PIPE_BYTES = 1 << 16


class Events:
    """Sends events. stdout and stderr go through pipes, so that the output of subprocesses is captured too."""

    def __init__(self, channel: socket.socket) -> None:
        self.channel = channel
        self.lock = threading.RLock()
        self.is_cell_running = False
        self.pipes = {}
        for number, name in (1, "stdout"), (2, "stderr"):
            ours, its = os.pipe()
            os.dup2(its, number)
            os.close(its)
            os.set_blocking(ours, False)
            self.pipes[ours] = name, codecs.getincrementaldecoder("utf-8")("replace")
        assert isinstance(sys.stdout, io.TextIOWrapper)
        sys.stdout.reconfigure(line_buffering=True)
        threading.Thread(target=self._listen, daemon=True).start()

    def send(self, kind: str, **fields: object) -> None:
        """Sends an event after any output that was printed before it."""
        for stream in sys.stdout, sys.stderr:
            with contextlib.suppress(ValueError, OSError):
                stream.flush()
        # Block SIGINT, so that an interrupt cannot leave a partial line.
        before = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
        try:
            with self.lock:
                self._drain()
                self.is_cell_running |= kind == "number_of_executions"
                self._write(type=kind, **fields)
                self.is_cell_running &= kind != "end_of_execution"
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)

    def _write(self, **event: object) -> None:
        if self.is_cell_running:
            self.channel.sendall(json.dumps(event, default=str).encode() + b"\n")

    def _drain(self) -> None:
        for pipe, (name, decoder) in self.pipes.items():
            with contextlib.suppress(BlockingIOError):
                if text := decoder.decode(os.read(pipe, PIPE_BYTES)):
                    self._write(type=name, text=text, timestamp=time.time_ns())

    def _listen(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
        while select.select(list(self.pipes), [], []):
            with self.lock:
                self._drain()


events: Events | None = None


def show(data: dict[str, Any], is_main: bool, /, **more: object) -> None:
    data = {kind: base64.b64encode(value).decode() if isinstance(value, bytes) else value for kind, value in data.items()}
    known = {name: data.pop(kind) for kind, name in FORMATS.items() if kind in data}
    if events:
        events.send("result", **(known | more), extra=data, is_main_result=is_main)


class MainResult(DisplayHook):
    def write_output_prompt(self) -> None:
        pass

    def compute_format_data(self, result: object) -> Any:
        self.more: dict[str, object] = {}
        with contextlib.suppress(TypeError, ValueError):
            if isinstance(result, str):
                self.more["text"] = result
            elif isinstance(result, dict | list):
                self.more["json"] = json.loads(json.dumps(result, allow_nan=False))
            elif isinstance(result, pandas.DataFrame):
                columns = {str(name): column.to_json(orient="values", date_format="iso") for name, column in result.items()}
                self.more["data"] = {name: json.loads(column) for name, column in columns.items()}
        return super().compute_format_data(result)

    def write_format_data(self, format_dict: dict[str, Any], md_dict: object = None) -> None:
        show(format_dict, True, **self.more)


class Displayed(DisplayPublisher):
    def publish(self, data: dict[str, Any], *_: object, **__: object) -> None:
        show(data, False)


class Shell(InteractiveShell):
    """A shell that reports errors as events instead of printing them. `!command` writes to the pipes."""

    system = InteractiveShell.system_raw

    def ask_exit(self) -> None:
        raise SystemExit

    def showtraceback(self, *_: object, **__: object) -> None:
        pass

    showsyntaxerror = showindentationerror = enable_gui = showtraceback


def warm_shell() -> Shell:
    """Returns a shell that was warmed up by rendering a plot and a table, and then reset."""
    # IPython would format its own traceback for each error, which is slow.
    settings = Config({"HistoryManager": {"enabled": False}, "InteractiveShell": {"xmode": "Minimal"}})
    shell: Shell = Shell.instance(config=settings, displayhook_class=MainResult, display_pub_class=Displayed)
    shell.enable_matplotlib("inline")
    shell.run_cell(WARM_UP).raise_error()
    shell.reset()
    sys.path[0] = ""
    return shell


class Reseeder:
    """Reseeds the global random generators once per machine, even while a cell or a thread runs.

    The agent gives a fork its own host name after reseeding the kernel. A resumed machine keeps its name and RNG state.
    """

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.machine: str | None = None
        # Linux reports a host name change as an exceptional condition on this file.
        self.hostname = os.open("/proc/sys/kernel/hostname", os.O_RDONLY)
        threading.Thread(target=self._watch, daemon=True).start()

    def reseed_if_forked(self) -> None:
        with self.lock:
            if self.machine != (machine := socket.gethostname()):
                random.seed()
                numpy.random.seed()
                ssl.RAND_add(os.urandom(32), 32.0)
                # tempfile recreates its name generator on demand.
                vars(tempfile)["_name_sequence"] = None
                self.machine = machine

    def _watch(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
        while select.select([], [], [self.hostname]):
            self.reseed_if_forked()


@functools.cache
def hold_open(file: Path) -> int:
    return os.open(file, os.O_RDONLY)


def load_variables() -> None:
    # The open file tells the node that a snapshot of this process would give the variables away.
    with contextlib.suppress(FileNotFoundError):
        hold_open(MACHINE_VARIABLES)

    for file in VARIABLES:
        with contextlib.suppress(FileNotFoundError):
            os.environ.update(one.partition("=")[::2] for one in file.read_text().split("\0") if "=" in one)


def run(shell: Shell, code: str, variables: dict[str, str]) -> None:
    before = {name: os.environ.get(name) for name in variables}
    try:
        os.environ.update(variables)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        shell.run_cell(code, store_history=True).raise_error()
    finally:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        for name, value in before.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


def traceback_of(error: BaseException) -> str:
    """Formats the traceback, starting at the cell's frame."""
    frames = error.__traceback__
    while frames and not frames.tb_frame.f_code.co_filename.startswith("<ipython-input"):
        frames = frames.tb_next
    return "".join(traceback.format_exception(type(error), error, frames))


def serve(shell: Shell, channel: socket.socket) -> None:
    """Runs cells until the channel is closed."""
    global events
    os.setsid()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    requests = channel.makefile("rb")
    os.chdir(json.loads(requests.readline()))
    channel.sendall(b"%d\n" % os.getpid())
    # Reads the .pth files of packages that were installed since the template was built.
    for directory in site.getusersitepackages(), *site.getsitepackages():
        if os.path.isdir(directory):
            site.addsitedir(directory)
    events, reseeder, machine = Events(channel), Reseeder(), None
    for request in map(json.loads, requests):
        events.send("number_of_executions", execution_count=shell.execution_count)
        try:
            reseeder.reseed_if_forked()
            # Load the variables only when a cell runs: the gateway writes them after the fork.
            if machine != (machine := socket.gethostname()):
                load_variables()
            run(shell, request["code"], request["variables"])
        except BaseException as error:
            events.send("error", name=type(error).__name__, value=str(error), traceback=traceback_of(error))
        events.send("end_of_execution")
