"""The code interpreter server for E2B's SDKs, on port 49999 of the guest's loopback. Forks into the background once it is warm.

Each context is a process, forked from a parent that has imported everything and has never run user code.
"""

import contextlib
import gc
import http.client
import json
import os
import select
import signal
import socket
import threading
import uuid
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

ADDRESS = ("127.0.0.1", 49999)
FORKER = "/tmp/.farfork-interpreter"
END = b'{"type": "end_of_execution"}\n'
KEEPALIVE_S = 30
# Prefix added to each cell, by language.
LANGUAGES = {"python": "", "bash": "%%bash\n"}


class Refused(Exception):
    """A rejected request. The arguments are the HTTP status and a message."""


class Context:
    def __init__(self, language: str, cwd: str) -> None:
        if language not in LANGUAGES:
            raise Refused(400, f"farfork does not support the language {language}, only {' and '.join(LANGUAGES)}")
        self.about = {"id": str(uuid.uuid4()), "language": language, "cwd": cwd}
        self.turn = threading.Lock()
        self.start()

    def start(self) -> None:
        self.channel = socket.socket(socket.AF_UNIX)
        self.channel.connect(FORKER)
        self.channel.sendall(json.dumps(self.about["cwd"]).encode() + b"\n")
        if not (pid := self.channel.recv(64)):
            raise Refused(400, f"cannot start a context in {self.about['cwd']}")
        self.pid = int(pid)

    def signal(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, number)

    def restart(self) -> None:
        old = self.pid
        self.signal(signal.SIGKILL)
        with self.turn:
            if self.pid == old:
                self.start()

    def run(self, code: str, variables: dict[str, str], client: socket.socket) -> Iterator[bytes]:
        """Runs a cell and yields its events as whole lines. Interrupts the cell if the client disconnects."""
        request = {"code": LANGUAGES[self.about["language"]] + code, "variables": variables}
        with self.turn:
            watched, unsent = [self.channel, client], bytearray()
            with contextlib.suppress(ConnectionError):
                self.channel.sendall(json.dumps(request).encode() + b"\n")
                while True:
                    ready = select.select(watched, [], [], KEEPALIVE_S)[0]
                    if not ready:
                        yield b'{"type": "keepalive"}\n'
                    elif client in ready:
                        watched.remove(client)
                        self.signal(signal.SIGINT)
                    elif piece := self.channel.recv(1 << 16):
                        unsent += piece
                        if b"\n" in piece:
                            lines, end, unsent = unsent.rpartition(b"\n")
                            yield bytes(lines + end)
                            if (lines + end).endswith(END):
                                return
                    else:
                        break
            value = "the context's process exited, possibly out of memory; its variables are lost"
            yield json.dumps({"type": "error", "name": "ContextRestarting", "value": value, "traceback": ""}).encode() + b"\n"
            if self.about["id"] in contexts:
                self.start()
            yield END


contexts: dict[str, Context] = {}
defaults: dict[str, str] = {}
changing = threading.RLock()


def create(language: str, cwd: str | None = None) -> Context:
    context = Context(language, cwd or os.getcwd())
    contexts[context.about["id"]] = context
    return context


def find(name: str) -> Context:
    """Returns the context with this ID, or the default context if `name` is a language."""
    with changing:
        if name in LANGUAGES and defaults.get(name) not in contexts:
            defaults[name] = create(name).about["id"]
        if context := contexts.get(defaults.get(name, name)):
            return context
    raise Refused(404, f"context {name} not found")


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def serve(self) -> None:
        self.close_connection = True
        try:
            self.route(json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or b"{}"))
        except Refused as refusal:
            self.respond(*refusal.args)
        except (ValueError, KeyError, AttributeError):
            self.respond(400, "invalid request body")

    do_GET = do_POST = do_DELETE = serve

    def route(self, body: dict[str, Any]) -> None:
        language = (body.get("language") or "python").lower()
        match self.command, self.path.strip("/").split("/"):
            case "POST", ["execute"]:
                context = find(body.get("context_id") or language) if language in LANGUAGES else create(language)
                self.stream(context.run(str(body["code"]), body.get("env_vars") or {}, self.connection))
            case "GET", ["contexts"]:
                self.respond(200, [context.about for context in list(contexts.values())])
            case "POST", ["contexts"]:
                self.respond(200, create(language, body.get("cwd")).about)
            case "POST", ["contexts", name, "restart"]:
                find(name).restart()
                self.respond(200, None)
            case "DELETE", ["contexts", name]:
                contexts.pop(find(name).about["id"]).signal(signal.SIGKILL)
                self.respond(200, None)
            case "GET", ["health"]:
                self.respond(200, "OK")
            case _:
                raise Refused(400, f"farfork does not support {self.command} {self.path}")

    def respond(self, status: int, value: object) -> None:
        self.stream(iter([json.dumps(value).encode()]), status)

    def stream(self, pieces: Iterator[bytes], status: int = 200) -> None:
        """Sends a chunked response. Consumes all pieces even after a disconnect, so that the next client does not get them."""
        head = b"HTTP/1.1 %d \r\nContent-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n" % status
        for piece in pieces:
            with contextlib.suppress(OSError):
                self.wfile.write(b"%b%x\r\n%b\r\n" % (head, len(piece), piece))
            head = b""
        with contextlib.suppress(OSError):
            self.wfile.write(b"0\r\n\r\n")


def fork_contexts(listener: socket.socket) -> None:
    import kernel

    shell = kernel.warm_shell()
    # The garbage collector writes to each object that it visits, which copies shared pages in a fork.
    gc.collect()
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while True:
        with listener.accept()[0] as channel:
            if os.fork() == 0:
                listener.close()
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                return kernel.serve(shell, channel)


def main() -> None:
    os.environ["E2B_SANDBOX"] = "true"
    # Each context reseeds its generators itself. Without a handler, the agent sends no signal in each fork.
    signal.signal(signal.SIGURG, signal.SIG_DFL)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(FORKER)
        listener.listen()
        if os.fork() == 0:
            return fork_contexts(listener)
    ThreadingHTTPServer.request_queue_size = 64
    with ThreadingHTTPServer(ADDRESS, Handler) as server:
        if os.fork() == 0:
            return server.serve_forever()
    first = http.client.HTTPConnection(*ADDRESS)
    first.request("POST", "/execute", json.dumps({"code": ""}))
    if not (said := first.getresponse().read()).endswith(END) or b'"error"' in said:
        raise SystemExit(f"the interpreter failed to start: {said!r}")


if __name__ == "__main__":
    main()
