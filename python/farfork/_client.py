"""The client, which is the entry point of the package."""

import json
import os
import warnings
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Unpack

from ._errors import Error
from ._history import Checkpoint
from ._http import Node, segment
from ._jobs import Job
from ._machines import Machine, Machines, Terms, arguments_of, fields_of, milliseconds, raise_first_failure, rate_limits_of
from ._volumes import Volume, create, mounts_of, volume_of


class Client:
    """A client for a node and, through it, the node's cluster. Thread-safe.

    `where` is the path of a node's Unix socket (default: FARFORK_SOCKET, or else the default socket of `farfork node`), or
    `https://HOST:PORT`. HTTPS requires a user's `token`, and a `ca` file unless the system trusts the node's certificate.
    """

    def __init__(self, where: str | os.PathLike[str] | None = None, *, token: str | None = None, ca: str | None = None) -> None:
        self._api = Node(os.fspath(where or os.environ.get("FARFORK_SOCKET") or _default_socket()), token, ca)

    def fork(self, template: str, count: int = 1, **terms: Unpack[Terms]) -> Machines:
        """Starts `count` machines from a template or `docker://IMAGE`. If any fails, kills the others and raises `Error`."""
        template = self.prepare(template) if template.startswith("docker://") else template
        response = self._api.request("POST", "/v1/forks", count=count, **{"from": {"template": template}}, **fields_of(terms))
        children = Machines(Machine(self._api, child) for child in response["children"])
        if response["failures"]:
            with children:
                raise_first_failure(response)
        return children

    def machines(self, label: str | None = None) -> Machines:
        """Returns the running machines, oldest first. `label` (`name=value` or `name`) selects machines with that label."""
        response = self._api.request("GET", "/v1/machines" + ("" if label is None else f"?label={segment(label)}"))
        if unheard := response.get("unheard"):
            raise Error("NO_ANSWER", f"node {unheard[0]} did not respond with its machines", "retry the request")
        return Machines(Machine(self._api, machine) for machine in response["machines"])

    def paused(self) -> Machines:
        return Machines(Machine(self._api, machine) for machine in self._api.request("GET", "/v1/paused")["machines"])

    def machine(self, id: str) -> Machine:
        """Returns a machine that is not paused, by its ID or a suffix of it. Also accepts a sandbox ID from E2B's SDKs."""
        return Machine(self._api, self._api.request("GET", f"/v1/machines/{segment(id)}")["machine"])

    def prepare(
        self,
        source: str,
        *,
        memory: int | None = None,
        vcpus: int | None = None,
        disk: int | None = None,
        login: tuple[str, str, str] | None = None,
        pull: bool = False,
    ) -> str:
        """Returns a template for `fork` and `submit`, made from `docker://IMAGE` or from a template of another size.

        The cluster pulls and boots it once. `memory` and `disk` are in bytes. `login` is a host, a user and a password.
        `pull` asks the registry for a newer version of a cached image.
        """
        credentials = {} if login is None else {login[0]: {"user": login[1], "secret": login[2]}}
        origin = {"image" if source.startswith("docker://") else "template": source}
        request = {"from": origin, "memory_bytes": memory, "disk_bytes": disk, "credentials": credentials, "pull": pull}
        for event in self._api.lines("/v1/builds", request if vcpus is None else request | {"vcpus": vcpus}):
            if "done" in event:
                return str(event["done"]["template"])
            if "error" in event:
                raise Error(event["error"]["code"], event["error"]["message"], event["error"]["remedy"])
            if "warning" in event:
                warnings.warn(event["warning"], stacklevel=2)
        raise Error("NO_ANSWER", "the build ended without a result", "retry: finished steps are cached")

    def derive_template(
        self,
        name: str,
        base: str,
        warm: str | None = None,
        *,
        ready: str | None = None,
        main: str | None = None,
        network: bool = False,
        allow_secrets: bool = False,
        allow_connections: bool = False,
        timeout: float | None = None,
    ) -> str:
        """Builds a template from the template `base`, like `farfork template build --from`, and returns its full name.

        `warm`, `ready` and `main` are shell commands, each of which may take `timeout` seconds (default: 600).
        """
        commands = {"warm": warm, "ready": ready, "main": main, "deadline_ms": milliseconds(timeout)}
        rules = {"network": network, "allow_secrets": allow_secrets, "allow_connections": allow_connections}
        return str(self._api.request("POST", f"/v1/templates/{segment(base)}/derive", name=name, **commands, **rules)["name"])

    def remove_checkpoint(self, checkpoint: Checkpoint | str) -> None:
        self._api.request("DELETE", f"/v1/checkpoints/{segment(checkpoint if isinstance(checkpoint, str) else checkpoint.id)}")

    def remove_template(self, name: str) -> None:
        self._api.request("DELETE", f"/v1/templates/{segment(name)}")

    def create_volume(self, name: str, source: str | os.PathLike[str] | None = None, *, size: int | None = None) -> Volume:
        """Creates a volume of `size` bytes, empty or with a copy of `source`, which is a directory or a tar archive."""
        return create(self._api, name, source, size)

    def volumes(self) -> list[Volume]:
        return [volume_of(row) for row in self._api.request("GET", "/v1/volumes")["volumes"]]

    def remove_volume(self, name: str) -> None:
        self._api.request("DELETE", f"/v1/volumes/{segment(name)}")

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
        volumes: Sequence[str] = (),
        cpu_limit: float | None = None,
        disk_rate: int | None = None,
        network_rate: int | None = None,
    ) -> Job:
        """Submits a job that runs a command or evaluates code, either `inputs` times or once per item of `inputs`.

        Code gets its input in `INPUT` and the task's number in `INDEX`. A command gets its input, as JSON unless it is a
        string, in the variable FARFORK_INPUT and in the file named by FARFORK_INPUT_FILE. The placeholders `{index}`,
        `{input}` and `{input.NAME}` are replaced textually, unless `placeholders` is false.

        `key` is an idempotency key: a retry with it creates no second job. The arguments from `network` on work as in `fork`.
        """
        if (command is None) == (eval is None) or isinstance(inputs, str):
            raise TypeError("pass exactly one of command and eval, and a number or a list as inputs")
        if isinstance(allow, str) or isinstance(deny, str):
            raise TypeError("allow and deny must be lists")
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
            "volumes": mounts_of(volumes) or None,
            "rate_limits": rate_limits_of(cpu_limit, disk_rate, network_rate),
        }
        return self.job(self._api.request("POST", "/v1/jobs", template=template, inputs=tasks, work=work, **more)["job"]["id"])

    def job(self, id: str) -> Job:
        return Job(self._api, segment(id))


def _default_socket() -> str:
    return os.path.join((os.geteuid() and os.environ.get("XDG_RUNTIME_DIR")) or "/run", "farfork", "farfork.sock")
