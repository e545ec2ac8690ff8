"""Where everything begins."""

import json
import os
import warnings
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Unpack

from ._errors import Error
from ._http import Node, segment
from ._jobs import Job
from ._machines import Machine, Machines, Terms, arguments_of, check_all, fields_of, milliseconds


class Client:
    """Asks a node, and through it its cluster. Threads may share it.

    `where` is the path of a node's socket, by default FARFORK_SOCKET or else that of `farfork node`; or `https://HOST:PORT`,
    with a user's `token`, and with the `ca` file of the node's certificate unless the system knows that.
    """

    def __init__(self, where: str | os.PathLike[str] | None = None, *, token: str | None = None, ca: str | None = None) -> None:
        self._via = Node(os.fspath(where or os.environ.get("FARFORK_SOCKET") or _usual_socket()), token, ca)

    def fork(self, template: str, count: int = 1, **terms: Unpack[Terms]) -> Machines:
        """Starts machines from a template: all of them, or none."""
        answer = self._via.ask("POST", "/v1/forks", count=count, **{"from": {"template": template}}, **fields_of(terms))
        children = Machines(Machine(self._via, child) for child in answer["children"])
        if answer["failures"]:
            with children:
                check_all(answer)
        return children

    def machines(self, label: str | None = None) -> Machines:
        """Those that run, oldest first; with a label, as `name=value` or `name`, those that have it."""
        answer = self._via.ask("GET", "/v1/machines" + ("" if label is None else f"?label={segment(label)}"))
        if unheard := answer.get("unheard"):
            raise Error("NO_ANSWER", f"node {unheard[0]} does not say what it runs", "ask again")
        return Machines(Machine(self._via, machine) for machine in answer["machines"])

    def paused(self) -> Machines:
        return Machines(Machine(self._via, machine) for machine in self._via.ask("GET", "/v1/paused")["machines"])

    def machine(self, id: str) -> Machine:
        """One that is not paused, by its id or the end of it. The id of a sandbox of E2B's SDKs will do."""
        return Machine(self._via, self._via.ask("GET", f"/v1/machines/{segment(id)}")["machine"])

    def remove_template(self, name: str) -> None:
        self._via.ask("DELETE", f"/v1/templates/{segment(name)}")

    def submit(
        self,
        template: str,
        inputs: int | Iterable[Any],
        *,
        command: str | Sequence[str] | None = None,
        eval: str | None = None,
        env: Mapping[str, str] | None = None,
        retries: int | None = None,
        task_timeout: float | None = None,
        key: str | None = None,
        placeholders: bool = True,
        network: bool = False,
        allow: Sequence[str] = (),
        deny: Sequence[str] = (),
    ) -> Job:
        """Runs a command, or evaluates code, so many times or for each input.

        Code gets its input in `INPUT` and the task's number in `INDEX`. A command gets its input, as JSON unless it is a
        string, in the variable FARFORK_INPUT and in the file that FARFORK_INPUT_FILE names. `{index}`, `{input}` and
        `{input.NAME}` are replaced as text, unless `placeholders` is false.

        `network`, `allow` and `deny` are those of `fork`. With the same `key` a job is submitted once.
        """
        if (command is None) == (eval is None) or isinstance(inputs, str):
            raise TypeError("a job has either a command or code to eval, and a number or a list of inputs")
        if isinstance(allow, str) or isinstance(deny, str):
            raise TypeError("allow and deny take a list")
        if (allow or deny) and not network:
            raise ValueError("allow and deny need network=True")
        texts = [eval or "", *(() if command is None else arguments_of(command)), *(env or {}).values()]
        if placeholders and any(found in text for text in texts for found in ("${index}", "${input}")):
            advice = "write ${literal:index} or ${literal:input}, or pass placeholders=False"
            warnings.warn(f"${{index}} and ${{input}} contain placeholders, which are replaced: {advice}", stacklevel=2)
        tasks: object = {"count": inputs}
        is_json = False
        if not isinstance(inputs, int):
            values = list(inputs)
            # Code that uses only placeholders is sent without `json_inputs`, which older nodes refuse.
            may_read_input = eval is not None and (
                "INPUT" in eval or not placeholders or not ("{input" in eval or "{index}" in eval)
            )
            is_json = may_read_input and not all(isinstance(one, str) for one in values)
            tasks = {"list": [one if isinstance(one, str) and not is_json else json.dumps(one) for one in values]}
        work = {"eval": eval} if command is None else {"exec": list(arguments_of(command))}
        more = {
            "env": dict(env or {}),
            "retries": retries,
            "task_deadline_ms": milliseconds(task_timeout),
            "key": key,
            "placeholders": None if placeholders else False,
            "json_inputs": is_json or None,
            "network": network or None,
            "egress": {"allow": list(allow), "deny": list(deny) or ["0.0.0.0/0"]} if allow or deny else None,
        }
        return self.job(self._via.ask("POST", "/v1/jobs", template=template, inputs=tasks, work=work, **more)["job"]["id"])

    def job(self, id: str) -> Job:
        return Job(self._via, segment(id))


def _usual_socket() -> str:
    return os.path.join((os.geteuid() and os.environ.get("XDG_RUNTIME_DIR")) or "/run", "farfork", "farfork.sock")
