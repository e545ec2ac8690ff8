"""A warm main process for Python: imports the modules that a template names, then evaluates code in its forks.

    python3 /usr/lib/farfork/main.py [MODULE...]        with the agent's socket as standard input

Messages are length-prefixed JSON (u32, little-endian); docs/guide/templates.md describes them. Requires Python 3.8
or newer. A module can register a hook for each fork:

    import __main__ as farfork
    farfork.on_fork(lambda seed: ...)       # seed: 32 fresh random bytes
"""

from __future__ import annotations

import _ast
import contextlib
import gc
import importlib
import io
import json
import os
import signal
import socket
import struct
import sys
import traceback

# Importing `typing` would use memory in every template.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import CodeType
    from typing import Any, TextIO

    Hook = Callable[[bytes], object]
    Message = dict[str, Any]

MESSAGE_MAX = 1 << 20
# The agent writes the new machine ID here and sends SIGURG if a branch is taken during a request.
FORK_FILE = "/dev/.farfork-forked"
# The variables that name the CA for secrets, if the machine has one.
CA_VARIABLES = "/dev/.farfork-ca/variables"
# The variables that the machine was given. They arrive after the fork.
MACHINE_VARIABLES = "/run/farfork-variables"
# A real module, so that pickle and multiprocessing can find the definitions of evaluated code.
namespace = vars(sys.modules.setdefault("__farfork__", type(sys)("__farfork__")))
_hooks: list[Hook] = []
# Responses to `forked`, by machine ID, for this machine and its ancestors.
_forks: dict[str, Message] = {}
# The content of MACHINE_VARIABLES that is in the environment, and the values that it has replaced.
_variables = b""
_replaced: dict[bytes, bytes | None] = {}
# Stays open once this process has had the variables. It tells the node that a snapshot would give them away.
_variables_descriptor: int | None = None
_is_evaluating = False
_has_workers = False
_pid = os.getpid()


def on_fork(hook: Hook) -> Hook:
    """Calls hook(seed) in each fork and branch. Returns the hook, so this works as a decorator."""
    _hooks.append(hook)
    return hook


@on_fork
def _reseed_random(seed: bytes) -> None:
    # Only modules that were imported have state.
    if "random" in sys.modules:
        sys.modules["random"].seed(seed + b"random")


@on_fork
def _reseed_tempfile(seed: bytes) -> None:
    if "tempfile" in sys.modules:
        vars(sys.modules["tempfile"])["_name_sequence"] = None


@on_fork
def _reseed_numpy(seed: bytes) -> None:
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed(list(struct.unpack("<8I", seed)))


@on_fork
def _reseed_openssl(seed: bytes) -> None:
    # OpenSSL reseeds itself when the PID changes, but a fork of a machine keeps the PID.
    if "_ssl" in sys.modules:
        sys.modules["_ssl"].RAND_add(seed + b"openssl", float(len(seed)))
    # The cryptography package has its own copy of OpenSSL.
    if bindings := getattr(sys.modules.get("cryptography.hazmat.bindings._rust"), "_openssl", None):
        bindings.lib.RAND_add(seed, len(seed), len(seed))


@on_fork
def _reseed_torch(seed: bytes) -> None:
    if "torch" in sys.modules:
        sys.modules["torch"].default_generator.manual_seed(int.from_bytes(seed[:8], "little"))


@on_fork
def _trust_authority(seed: bytes) -> None:
    # In a new child, an exception costs more than this check.
    if not os.access(CA_VARIABLES, os.R_OK):
        return
    with open(CA_VARIABLES, "rb") as file:
        for entry in file.read().split(b"\0")[:-1]:
            name, _, value = entry.partition(b"=")
            os.environb.setdefault(name, value)


_OWN_HOOKS = list(_hooks)


def _run_hooks(seed: bytes) -> Message:
    failures = []
    for hook in _hooks:
        try:
            hook(seed)
        except Exception as error:
            failures.append(f"{getattr(hook, '__name__', 'a hook')}: {error!r}")
    return {"ok": False, "error": "; ".join(failures)} if failures else {"ok": True}


def _forked(request: Message) -> Message:
    """Runs the hooks, once per machine."""
    machine = request["machine"]
    if machine not in _forks:
        _forks[machine] = _run_hooks(bytes.fromhex(request["seed"]))
        if _has_workers:
            os.killpg(0, signal.SIGURG)
    return _forks[machine]


def _on_branch(*_: object) -> None:
    """Reseeds during a request. Subprocesses created by os.fork(), as in multiprocessing, inherit this handler."""
    if os.getpid() != _pid:
        _run_hooks(os.urandom(32))
        return
    with contextlib.suppress(OSError), open(FORK_FILE) as file:
        machine = file.read()
        # A hook may fail on a partly imported module. The `forked` message after the request then retries.
        if machine not in _forks and (response := _run_hooks(os.urandom(32)))["ok"]:
            _forks[machine] = response


def _is_passive() -> bool:
    """Whether nothing runs in this process until its first request, so that the hooks can wait until then."""
    handlers = [signal.getsignal(number) for number in signal.valid_signals()]
    has_handlers = any(callable(handler) and handler not in (_on_interrupt, _on_branch) for handler in handlers)
    has_threads = len(os.listdir("/proc/self/task")) > 1
    if has_handlers or has_threads or _has_workers or _hooks != _OWN_HOOKS:
        return False

    # A hook that fails must fail the fork.
    return bool(_run_hooks(os.urandom(32))["ok"])


def _note_worker() -> None:
    global _has_workers
    _has_workers = True


def _on_interrupt(*_: object) -> None:
    if _is_evaluating:
        raise KeyboardInterrupt


@contextlib.contextmanager
def _collected(response: Message) -> Iterator[None]:
    """Captures output in the response, for clients that do not stream it."""
    before = sys.stdout, sys.stderr
    buffers = {"stdout": io.BytesIO(), "stderr": io.BytesIO()}
    streams = [io.TextIOWrapper(buffer, "utf-8", "backslashreplace", write_through=True) for buffer in buffers.values()]
    sys.stdout, sys.stderr = streams
    try:
        yield
    finally:
        sys.stdout, sys.stderr = before
        for name, buffer in buffers.items():
            response[name] = "" if buffer.closed else buffer.getvalue().decode(errors="replace")


def _compile(code: str) -> list[CodeType]:
    """Compiles code into parts to run in order. If it ends with an expression, that is the last part."""
    with contextlib.suppress(SyntaxError):
        return [compile(code, "<eval>", "eval")]

    tree: Any = compile(code, "<eval>", "exec", _ast.PyCF_ONLY_AST)
    if not (tree.body and isinstance(tree.body[-1], _ast.Expr)):
        return [compile(tree, "<eval>", "exec")]

    last = _ast.Expression(tree.body.pop().value)
    return [compile(tree, "<eval>", "exec"), compile(last, "<eval>", "eval")]


def _run(code: str) -> str | None:
    global _is_evaluating
    parts = _compile(code)
    _is_evaluating = True
    try:
        for part in parts:
            value = eval(part, namespace)
        return None if value is None else repr(value)
    finally:
        _is_evaluating = False


def _update_variables() -> None:
    """Sets the machine's variables, and takes back those that it no longer has, as in the fork of a snapshot."""
    global _variables, _variables_descriptor
    current = b""
    if os.access(MACHINE_VARIABLES, os.R_OK):
        with open(MACHINE_VARIABLES, "rb") as file:
            current = file.read()
    if current == _variables:
        return

    if current and _variables_descriptor is None:
        _variables_descriptor = os.open(MACHINE_VARIABLES, os.O_RDONLY)

    while _replaced:
        name, earlier = _replaced.popitem()
        if earlier is None:
            os.environb.pop(name, None)
        else:
            os.environb[name] = earlier

    for entry in filter(None, current.split(b"\0")):
        name, _, value = entry.partition(b"=")
        _replaced.setdefault(name, os.environb.get(name))
        os.environb[name] = value
    _variables = current


def _eval(request: Message) -> Message:
    response: Message = {"ok": True}
    streams = sys.stdout, sys.stderr
    with contextlib.nullcontext() if request.get("stream") else _collected(response):
        try:
            _update_variables()
            for name, text in request.get("variables", {}).items():
                namespace.setdefault(name, json.loads(text))
            response["value"] = _run(request["code"])
        except BaseException as error:
            # Also catch SystemExit and KeyboardInterrupt: the process must serve the next request.
            summary = "".join(traceback.format_exception_only(type(error), error)).strip()
            response.update(ok=False, error=_utf8(summary), traceback=_utf8(traceback.format_exc(limit=-16)))
    for stream in sys.stdout, sys.stderr:
        # The code may have closed or replaced the stream.
        with contextlib.suppress(Exception):
            stream.flush()
    sys.stdout, sys.stderr = (stream if _is_open(stream) else _reopen(fd) for fd, stream in enumerate(streams, 1))
    return response


def _is_open(stream: TextIO) -> bool:
    try:
        return not getattr(stream, "closed", False)
    except ValueError:
        # The stream's buffer was detached.
        return False


def _reopen(fd: int) -> TextIO:
    return open(fd, "w", buffering=1, encoding="utf-8", errors="backslashreplace", closefd=False)


def _utf8(text: str) -> str:
    """Escapes lone surrogates, which JSON parsers in other languages reject."""
    return text.encode(errors="backslashreplace").decode()


def _receive(channel: socket.socket, count: int) -> bytes:
    parts = []
    while count:
        part = channel.recv(min(count, 1 << 16))
        if not part:
            sys.exit(0)
        parts.append(part)
        count -= len(part)
    return b"".join(parts)


def _send(channel: socket.socket, message: Message) -> None:
    body = json.dumps(message).encode()
    if len(body) > MESSAGE_MAX:
        error = f"the response has {len(body)} bytes; at most {MESSAGE_MAX} are allowed"
        body = json.dumps({"ok": False, "error": error}).encode()
    channel.sendall(struct.pack("<I", len(body)) + body)


def main() -> None:
    channel = socket.socket(fileno=os.dup(0))
    # User code must not read from the agent's socket, and its child processes must not keep it open.
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.register_at_fork(after_in_child=channel.close, after_in_parent=_note_worker)
    # Use line buffering, so that a timeout or an OOM kill does not lose output.
    for stream in sys.stdout, sys.stderr:
        assert isinstance(stream, io.TextIOWrapper)
        stream.reconfigure(line_buffering=True, errors="backslashreplace")
    for name in sys.argv[1:]:
        namespace[name.partition(".")[0]] = importlib.import_module(name.partition(".")[0])
        importlib.import_module(name)
    signal.signal(signal.SIGINT, _on_interrupt)
    signal.signal(signal.SIGURG, _on_branch)
    # Python creates its AST types on the first compilation. Trigger that here instead of in each fork.
    _eval({"code": "None", "stream": True})
    is_passive = _is_passive()
    # The garbage collector writes to each object that it visits, which copies shared pages in a fork. Exempt imported objects.
    gc.collect()
    gc.freeze()
    _send(channel, {"op": "ready", "passive": is_passive})
    operations = {"eval": _eval, "forked": _forked}
    while True:
        (length,) = struct.unpack("<I", _receive(channel, 4))
        request = json.loads(_receive(channel, length))
        operation = operations.get(request.get("op"))
        response = operation(request) if operation else {"ok": False, "error": f"unknown operation {request.get('op')!r}"}
        if os.getpid() != _pid:
            # This is a subprocess that the evaluated code created with os.fork().
            os._exit(0)
        _send(channel, response)


if __name__ == "__main__":
    main()
