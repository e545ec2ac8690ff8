"""Machines, alone and together."""

from __future__ import annotations

import ast
import codecs
import contextlib
import errno
import itertools
import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any, Literal, Self, TextIO, TypedDict, TypeVar, Unpack

from ._agent import From, connect
from ._errors import CommandError, Error, GuestError
from ._http import Node

T = TypeVar("T")
VARIABLES = "/run/farfork-variables"
# How much longer than a program's timeout its machine is waited for.
GRACE_S = 30
GONE = ("ENDED", "UNKNOWN_MACHINE")


class Terms(TypedDict, total=False):
    """What may be said of new machines, as the flags of `farfork fork`. `lifetime` is in seconds, `limit` in bytes."""

    on: str
    labels: Mapping[str, str]
    lifetime: float
    at_end: Literal["kill", "pause"]
    limit: int
    network: bool
    allow: list[str]
    deny: list[str]
    publish: list[str]


def milliseconds(seconds: float | None) -> int | None:
    return None if seconds is None else math.ceil(seconds * 1000)


def fields_of(given: Terms) -> dict[str, object]:
    if unknown := given.keys() - Terms.__optional_keys__:
        raise TypeError(f"unexpected keyword argument {unknown.pop()!r}")
    has_lists = "allow" in given or "deny" in given
    terms = {
        "labels": dict(given.get("labels", {})),
        "lifetime_ms": milliseconds(given.get("lifetime")),
        "at_end": given.get("at_end", "kill"),
        "publish": given.get("publish", []),
        "egress": {"allow": given.get("allow", []), "deny": given.get("deny", ["0.0.0.0/0"])} if has_lists else None,
    }
    if has_lists and not given.get("network"):
        raise ValueError("allow and deny need network=True")
    return {"on": given.get("on"), "limit_bytes": given.get("limit"), "network": given.get("network"), "terms": terms}


@dataclass(frozen=True)
class Result:
    """How a program ended. `status` is the negative number of the signal, if one ended it."""

    status: int
    stdout: str
    stderr: str


@dataclass
class Leftovers:
    """The images of a branch to another node, which stay while its children may need them."""

    paths: list[str] = field(default_factory=list)
    children: set[str] = field(default_factory=set)


class Machine:
    """A microVM. As a context manager it is killed in the end."""

    def __init__(self, via: Node, about: Mapping[str, Any], parent: Machine | None = None) -> None:
        self._via, self._parent, self._leftovers = via, parent, Leftovers()
        self.id: str = about["id"]
        self.node: str | None = about.get("node")
        """The id of the node on which it was seen last, in a cluster."""
        self.varied: dict[str, Any] = {}
        """What `branch` has chosen for it."""

    def __repr__(self) -> str:
        return f"<Machine {self.id[-8:]}{''.join(f' {name}={value!r}' for name, value in self.varied.items())}>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Machine) and other.id == self.id

    def __hash__(self) -> int:
        return hash(self.id)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def info(self) -> dict[str, Any]:
        """What the API says of it: state, labels, published ports and more."""
        return dict(self._via.ask("GET", f"/v1/machines/{self.id}")["machine"])

    def run(
        self,
        command: str | Sequence[str],
        *,
        env: Mapping[str, str] | None = None,
        cwd: str | None = None,
        user: str = "",
        timeout: float | None = None,
        check: bool = True,
    ) -> Result:
        """Runs a command of the shell, or a program with its arguments. After `timeout` seconds it is killed."""
        output = {int(From.STDOUT): bytearray(), int(From.STDERR): bytearray()}
        with connect(self._via, self.id, None if timeout is None else timeout + GRACE_S) as agent:
            agent.spawn(arguments_of(command), env or {}, cwd, user, timeout)
            while (said := agent.hear(From.STDOUT, From.STDERR, From.EXITED, From.OVERDUE)).kind in output:
                output[said.kind] += said.content()
        if said.kind == From.OVERDUE:
            raise Error("DEADLINE_EXCEEDED", f"the program was killed after {timeout} s")
        status = (-1 if said.number() else 1) * said.signed()
        result = Result(status, *(text.decode(errors="replace") for text in output.values()))
        if check and status:
            raise CommandError(f"the program ended with status {status}: {(result.stderr or result.stdout)[-2000:].strip()}")
        return result

    def start(
        self, command: str | Sequence[str], *, env: Mapping[str, str] | None = None, cwd: str | None = None, user: str = ""
    ) -> int:
        """Starts a program that runs on, also in branches, and returns its process id."""
        with connect(self._via, self.id) as agent:
            return agent.spawn(arguments_of(command), env or {}, cwd, user, None)

    def eval(
        self, code: str, *, timeout: float | None = None, stdout: TextIO | None = None, stderr: TextIO | None = None
    ) -> Any:
        """Evaluates code in the template's warm interpreter. Returns its value if that is a literal, or else its `repr`.

        Its output, and that of its subprocesses, is written to `stdout` and `stderr` if they are given. A timeout or Ctrl-C
        interrupts the code.
        """
        decoders = [codecs.getincrementaldecoder("utf-8")("replace") for _ in range(2)]

        def output(is_stderr: bool, data: bytes) -> None:
            if data and (file := stderr if is_stderr else stdout):
                file.write(decoders[is_stderr].decode(data))

        with connect(self._via, self.id, timeout) as agent:
            answer = agent.evaluate(code, output)
        if not answer.get("ok"):
            raise CommandError(answer.get("traceback") or answer.get("error", ""))
        try:
            return ast.literal_eval(answer.get("value") or "None")
        except (ValueError, TypeError, SyntaxError, MemoryError, RecursionError):
            return answer["value"]

    def read(self, path: str, *, user: str = "") -> bytes:
        with connect(self._via, self.id) as agent:
            return agent.read(str(path), user)

    def write(self, path: str, data: bytes | str, *, user: str = "") -> None:
        """Writes a file, and makes its directory if need be."""
        with connect(self._via, self.id) as agent:
            agent.write(str(path), data.encode() if isinstance(data, str) else bytes(data), user)

    def branch(self, count: int = 1, *, vary: Mapping[str, Iterable[Any]] | None = None, **terms: Unpack[Terms]) -> Machines:
        """Copies it as it is now: `count` times for each combination of the values in `vary`.

        A child's values are in `child.varied`, and are environment variables of the programs that are started in it: texts as
        they are, anything else as JSON.
        """
        vary = vary or {}
        if any(isinstance(values, str | bytes) for values in vary.values()):
            raise TypeError("vary takes a list of values for each name")
        chosen = [dict(zip(vary, values, strict=True)) for values in itertools.product(*vary.values()) for _ in range(count)]
        texts = [variables_of(one) for one in chosen]
        inherited = self._variables() if vary else b""
        answer = self._via.ask("POST", f"/v1/machines/{self.id}/branch", count=len(chosen), **fields_of(terms))
        children = Machines(Machine(self._via, child, self) for child in answer["children"])
        with contextlib.ExitStack() as unless_done:
            unless_done.enter_context(children)
            self._leave_images(answer, children)
            check_all(answer)
            for child, varied in zip(children, chosen, strict=True):
                child.varied = varied
            if vary:
                text_of = dict(zip(children, texts, strict=True))
                children.map(lambda child: child.write(VARIABLES, inherited + text_of[child], user="0"))
            unless_done.pop_all()
        return children

    def _variables(self) -> bytes:
        try:
            return self.read(VARIABLES)
        except GuestError as error:
            if error.errno != errno.ENOENT:
                raise
            return b""

    def _leave_images(self, answer: Mapping[str, Any], children: Machines) -> None:
        def path(image: str, node: str | None) -> str:
            return f"/v1/images/{image}" + (f"?on={node}" if node else "")

        if not answer["on"]:
            # Its memory goes with the last child.
            self._via.ask("DELETE", path(answer["image"]["id"], children[0].node))
            return
        paths = [path(answer["image"]["digest"], node) for node in (children[0].node, self.node)]
        leftovers = Leftovers(paths, {child.id for child in children})
        for child in children:
            child._leftovers = leftovers

    def lineage(self) -> list[Machine]:
        """The machines that it descends from by branches, oldest first, and itself."""
        line = [self]
        while parent := line[-1]._parent or line[-1]._known_parent():
            line.append(parent)
        return line[::-1]

    def _known_parent(self) -> Machine | None:
        try:
            parent = self.info()["parent"]
        except Error as error:
            if error.code not in (*GONE, "NOT_READY"):
                raise
            return None
        return Machine(self._via, {"id": parent}) if parent else None

    def set_lifetime(self, seconds: float | None) -> None:
        """From now on; None: until somebody ends it."""
        self._via.ask("POST", f"/v1/machines/{self.id}/lifetime", lifetime_ms=milliseconds(seconds))

    def pause(self) -> None:
        self._via.ask("POST", f"/v1/machines/{self.id}/pause")

    def resume(self, *, on: str | None = None, lifetime: float | None = None) -> None:
        self.node = self._via.ask("POST", f"/v1/paused/{self.id}/resume", on=on, lifetime_ms=milliseconds(lifetime))["node"]

    def snapshot(self, name: str) -> None:
        """Makes a template of it."""
        self._via.ask("POST", f"/v1/machines/{self.id}/snapshot", name=name)

    def kill(self) -> None:
        """Ends it, if it has not ended."""
        Machines([self]).kill()


class Machines(tuple[Machine, ...]):
    """Machines of one cluster. As a context manager all of them are killed in the end."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def map(self, work: Callable[[Machine], T], *, at_once: int = 32) -> list[T]:
        """Calls a function for each, in threads, and returns what it has returned, in their order."""
        with ThreadPoolExecutor(at_once) as threads:
            return list(threads.map(work, self))

    def keep(self, *kept: Machine) -> Machines:
        """Kills all but these."""
        Machines(set(self) - set(kept)).kill()
        return Machines(kept)

    def keep_best(self, score: Callable[[Machine], float]) -> Machine:
        """Kills all but the one with the highest score."""
        scores = self.map(score)
        return self.keep(self[scores.index(max(scores))])[0]

    def kill(self) -> None:
        """Ends those that have not ended."""
        if not self:
            return
        via = self[0]._via
        try:
            failures = via.ask("POST", "/v1/machines/kill", ids=[machine.id for machine in self])["failures"]
            check_all({"failures": [failure for failure in failures if failure["code"] not in GONE]})
        except Error as error:
            if error.code not in GONE:
                raise
        for machine in self:
            left = machine._leftovers
            left.children.discard(machine.id)
            while left.paths and not left.children:
                # It may have gone with its node.
                with contextlib.suppress(Error):
                    via.ask("DELETE", left.paths.pop(0))


def check_all(answer: Mapping[str, Any]) -> None:
    for failure in answer["failures"]:
        raise Error(failure["code"], f"{failure['id']}: {failure['message']}", failure["remedy"])


def arguments_of(command: str | Sequence[str]) -> Sequence[str]:
    return ["/bin/sh", "-c", command] if isinstance(command, str) else command


def variables_of(chosen: Mapping[str, Any]) -> bytes:
    texts = {name: value if isinstance(value, str) else json.dumps(value) for name, value in chosen.items()}
    if any(not name or "=" in name or "\0" in name + text or len(text.encode()) > 120 << 10 for name, text in texts.items()):
        raise ValueError("vary has something that is no environment variable, or has more than 120 KiB")
    return "".join(f"{name}={text}\0" for name, text in texts.items()).encode()
