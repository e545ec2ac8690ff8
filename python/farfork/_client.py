"""Operations on a cluster that the blocking client and the asyncio client share."""

import json
import warnings
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from datetime import date
from typing import Any, Generic, TypeVar, Unpack

from ._errors import Error
from ._events import EventCursor
from ._history import Checkpoint, as_list, parse, parse_all
from ._http import Endpoint, error_of, query, segment
from ._machines import BaseMachine, Terms, arguments_of, fields_of, kill_all, milliseconds, raise_first_failure, rate_limits_of
from ._tenants import Quota, Secret, TenantQuota, Usage
from ._volumes import Volume, mounts_of, volume_of

N = TypeVar("N", bound=Endpoint)
M = TypeVar("M", bound=BaseMachine[Any])
G = TypeVar("G", bound=Sequence[BaseMachine[Any]])
J = TypeVar("J")


class BaseClient(ABC, Generic[N, M, G, J]):
    """The operations of a client, given its types of endpoint, machine, group of machines and job.

    `Client` and `AsyncClient` publish the coroutines, without the underscore.
    """

    _api: N
    _caller_level: int
    """The `stacklevel` at which an operation warns its caller."""

    @abstractmethod
    def job(self, id: str) -> J: ...

    @abstractmethod
    def _new_machine(self, about: Mapping[str, Any]) -> M: ...

    @abstractmethod
    def _new_group(self, about: Iterable[Mapping[str, Any]]) -> G: ...

    async def _fork(self, template: str, count: int = 1, **terms: Unpack[Terms]) -> G:
        """Starts `count` machines from a template or `docker://IMAGE`. If any fails, kills the others and raises `Error`."""
        template = await self._prepare(template) if template.startswith("docker://") else template
        response = await self._api.call(
            "POST", "/v1/forks", count=count, **{"from": {"template": template}}, **fields_of(terms)
        )
        children = self._new_group(response["children"])
        if response["failures"]:
            await kill_all(children)
            raise_first_failure(response)
        return children

    async def _machines(self, label: str | None = None) -> G:
        """Returns the running machines, oldest first. `label` (`name=value` or `name`) selects machines with that label."""
        response = await self._api.call("GET", "/v1/machines" + ("" if label is None else f"?label={segment(label)}"))
        if unheard := response.get("unheard"):
            raise Error("NO_ANSWER", f"node {unheard[0]} did not respond with its machines", "retry the request")
        return self._new_group(response["machines"])

    async def _paused(self) -> G:
        return self._new_group((await self._api.call("GET", "/v1/paused"))["machines"])

    async def _machine(self, id: str) -> M:
        """Returns a machine that is not paused, by its ID or a suffix of it. Also accepts a sandbox ID from E2B's SDKs."""
        return self._new_machine((await self._api.call("GET", f"/v1/machines/{segment(id)}"))["machine"])

    async def _prepare(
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
        async with self._api.follow("/v1/builds", request if vcpus is None else request | {"vcpus": vcpus}) as lines:
            async for line in lines:
                event = json.loads(line or "{}")
                if "done" in event:
                    return str(event["done"]["template"])
                if "error" in event:
                    raise error_of(event["error"])
                if "warning" in event:
                    warnings.warn(event["warning"], stacklevel=self._caller_level)
        raise Error("NO_ANSWER", "the build ended without a result", "retry: finished steps are cached")

    async def _derive_template(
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
        return str(
            (await self._api.call("POST", f"/v1/templates/{segment(base)}/derive", name=name, **commands, **rules))["name"]
        )

    async def _remove_checkpoint(self, checkpoint: Checkpoint | str) -> None:
        await self._api.call(
            "DELETE", f"/v1/checkpoints/{segment(checkpoint if isinstance(checkpoint, str) else checkpoint.id)}"
        )

    async def _remove_template(self, name: str) -> None:
        await self._api.call("DELETE", f"/v1/templates/{segment(name)}")

    async def _volumes(self) -> list[Volume]:
        return [volume_of(row) for row in (await self._api.call("GET", "/v1/volumes"))["volumes"]]

    async def _remove_volume(self, name: str) -> None:
        await self._api.call("DELETE", f"/v1/volumes/{segment(name)}")

    async def _submit(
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
    ) -> J:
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
            warnings.warn(
                f"${{index}} and ${{input}} contain placeholders, which are replaced: {advice}", stacklevel=self._caller_level
            )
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
        return self.job(
            (await self._api.call("POST", "/v1/jobs", template=template, inputs=tasks, work=work, **more))["job"]["id"]
        )

    async def _event_position(self) -> str:
        """Returns the present position in the stream of events. `events(after=...)` then yields all that happen from now on."""
        cursor = EventCursor(None, (), follow=False)
        async with self._api.follow(cursor.path()) as lines:
            async for line in lines:
                cursor.feed(line)
        if cursor.after is None:
            raise Error("NO_ANSWER", "the stream of events ended without a position", "retry the request")
        return cursor.after

    async def _quotas(self) -> list[TenantQuota]:
        """Returns the limits of the caller's tenants, and the resources that they hold."""
        return parse_all(TenantQuota, (await self._api.call("GET", "/v1/quotas"))["tenants"])

    async def _set_quota(self, tenant: str, **limits: Unpack[Quota]) -> None:
        """Replaces the quota of a tenant, or the default quota if `tenant` is `*`. Without limits, removes it."""
        await self._api.call("PUT", f"/v1/quotas/{segment(tenant)}", **limits)

    async def _usage(
        self,
        *,
        since: date | str | None = None,
        until: date | str | None = None,
        label: str | None = None,
        tenant: str | None = None,
    ) -> list[Usage]:
        """Returns resource-seconds by tenant and by value of `label`. `since` and `until` are days in UTC, inclusive."""
        response = await self._api.call("GET", "/v1/usage" + query(since=since, until=until, label=label, tenant=tenant))
        if unheard := response["unheard"]:
            raise Error("NO_ANSWER", f"node {unheard[0]} did not respond with its usage", "retry the request")
        return parse_all(Usage, response["rows"])

    async def _set_secret(
        self,
        name: str,
        value: str,
        *,
        hosts: str | Iterable[str] = (),
        header: str | None = None,
        prefix: str | None = None,
        allow_http: bool = False,
        metadata: Mapping[str, str] | None = None,
    ) -> Secret:
        """Stores or replaces a secret, which nodes add to the requests of the tenant's guests to `hosts`.

        By default it is sent as `Authorization: Bearer VALUE`, and only over HTTPS.
        """
        rules = {"hosts": as_list(hosts), "header": header, "prefix": prefix, "allow_http": allow_http}
        path = f"/v1/secrets/{segment(name)}"
        return parse(Secret, await self._api.call("PUT", path, value=value, metadata=dict(metadata or {}), **rules))

    async def _secrets(self) -> list[Secret]:
        """Returns the secrets of the caller's tenants, without their values."""
        return parse_all(Secret, (await self._api.call("GET", "/v1/secrets"))["secrets"])

    async def _remove_secret(self, name: str) -> None:
        await self._api.call("DELETE", f"/v1/secrets/{segment(name)}")
