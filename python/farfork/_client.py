"""Operations on a cluster that the blocking client and the asyncio client share."""

import json
import os
import re
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from datetime import date
from pathlib import Path
from typing import Any, Generic, Literal, TextIO, TypeVar

from ._builds import (
    Login,
    Template,
    build,
    build_when_room,
    credentials_of,
    is_image,
    open_dockerfile,
    request_for,
    sizes_of,
    template_of,
)
from ._compat import Unpack
from ._errors import Error, warn
from ._events import EventCursor
from ._history import Checkpoint, Effect, as_list, parse, parse_all
from ._http import Endpoint, query, segment
from ._machines import BaseMachine, Terms, fields_of, id_of, kill_all, milliseconds, raise_first_failure, rate_limits_of
from ._networks import Group, GroupSnapshot, Network, network_of
from ._programs import arguments_of
from ._tenants import Quota, Secret, TenantQuota, Usage
from ._volumes import Volume, mounts_of, open_archive, volume_of, volume_path

N = TypeVar("N", bound=Endpoint)
M = TypeVar("M", bound=BaseMachine[Any])
G = TypeVar("G", bound=Sequence[BaseMachine[Any]])
J = TypeVar("J")
# Nodes show this label as a machine's template, instead of the name of an entry in the build cache.
TEMPLATE_LABEL = "farfork.template"


class BaseClient(ABC, Generic[N, M, G, J]):
    """The operations of a client, given its types of endpoint, machine, group of machines and job.

    `Client` and `AsyncClient` publish the coroutines, without the underscore.
    """

    _api: N

    @abstractmethod
    def job(self, id: str) -> J: ...

    @abstractmethod
    def _new_machine(self, about: Mapping[str, Any]) -> M: ...

    @abstractmethod
    def _new_group(self, about: Iterable[Mapping[str, Any]]) -> G: ...

    async def _fork(
        self,
        template: str | Checkpoint,
        count: int = 1,
        *,
        ram: int | None = None,
        vcpus: int | None = None,
        disk: int | None = None,
        login: Login | None = None,
        pull: bool = False,
        tenant: str | None = None,
        **terms: Unpack[Terms],
    ) -> G:
        """Starts `count` machines from a template, `docker://IMAGE`, or a checkpoint or its ID.

        If any fails to start, kills the others and raises `Error`. The arguments from `ram` to `tenant` work as in `prepare`.
        """
        source = template.template if isinstance(template, Checkpoint) else await self._resolve_checkpoint(template)
        sizes = sizes_of(ram, vcpus, disk)
        needs_build = is_image(source) or bool(sizes)
        if needs_build and source == template:
            terms["labels"] = {**terms.get("labels", {}), TEMPLATE_LABEL: source}
        fields = fields_of(terms)
        if needs_build:
            request = request_for(source, sizes, login, pull) | {"tenant": tenant}
            source = (await build_when_room(self._api, request, terms.get("wait") or 0))["template"]
        response = await self._api.call(
            "POST", "/v1/forks", count=count, tenant=tenant, **{"from": {"template": source}}, **fields
        )
        children = self._new_group(response["children"])
        if response["failures"]:
            await kill_all(children)
            raise_first_failure(response)
        return children

    async def _resolve_checkpoint(self, source: str) -> str:
        """Returns the template of the checkpoint with this ID or ID suffix. A template's name takes precedence."""
        if not (digits := _id_digits(source)):
            return source
        try:
            objects = (await self._api.call("GET", "/v1/store/objects"))["objects"]
        except Error:
            # A node outside a cluster has no list of objects.
            return source
        names = [one["name"] for one in objects if one["kind"] == "checkpoint" and one["name"].endswith(digits)]
        if not names or any(one["name"].rpartition("/")[2] == source for one in objects):
            return source
        return str(_only(names, source))

    async def _machines(self, label: str | None = None) -> G:
        """Returns the running machines, oldest first. `label` (`name=value` or `name`) selects machines with that label."""
        response = await self._api.call("GET", "/v1/machines" + ("" if label is None else f"?label={segment(label)}"))
        _check_complete(response)
        return self._new_group(response["machines"])

    async def _paused(self) -> G:
        return self._new_group((await self._api.call("GET", "/v1/paused"))["machines"])

    async def _machine(self, id: str) -> M:
        """Returns a machine that is not paused, by its name, ID or ID suffix. Also accepts a sandbox ID from E2B's SDKs."""
        return self._new_machine((await self._api.call("GET", f"/v1/machines/{segment(id)}"))["machine"])

    async def _paused_machine(self, id: str) -> M:
        """Returns a paused machine, by its name, ID or ID suffix."""
        paused = (await self._api.call("GET", "/v1/paused"))["machines"]
        if digits := _id_digits(id):
            found = [one for one in paused if one["id"].replace("-", "").endswith(digits)]
        else:
            tenant, _, name = id.rpartition("/")
            tenant = tenant or (await self._api.call("GET", "/v1/whoami")).get("tenant") or "default"
            found = [one for one in paused if (one["tenant"], one.get("name")) == (tenant, name)]
        if not found:
            raise Error("UNKNOWN_MACHINE", f"paused machine {id} not found", "list paused machines with paused()")
        return self._new_machine(_only(found, id))

    async def _prepare(
        self,
        source: str,
        *,
        ram: int | None = None,
        vcpus: int | None = None,
        disk: int | None = None,
        login: Login | None = None,
        pull: bool = False,
        tenant: str | None = None,
    ) -> str:
        """Returns a template for `fork` and `submit`, made from `docker://IMAGE` or from a template of another size.

        The cluster pulls and boots it once. `ram` and `disk` are in bytes. `login` is a host, a user and a password. `pull`
        asks the registry for a newer version of a cached image. `tenant` is the owner, by default the caller's tenant.
        """
        request = request_for(source, sizes_of(ram, vcpus, disk), login, pull)
        return str((await build(self._api, request | {"tenant": tenant}))["template"])

    async def _build_template(
        self,
        name: str,
        base: str | None = None,
        *,
        context: str | os.PathLike[str] | None = None,
        dockerfile: str | os.PathLike[str] | None = None,
        target: str | None = None,
        build_args: Mapping[str, str] | None = None,
        secrets: Mapping[str, str | bytes] | None = None,
        login: Login | None = None,
        pull: bool | None = None,
        no_cache: bool = False,
        cpu_model: Literal["host", "x86-64-v2", "x86-64-v3"] | None = None,
        ram: int | None = None,
        vcpus: int | None = None,
        disk: int | None = None,
        warm: str | None = None,
        ready: str | None = None,
        main: str | None = None,
        network: bool = False,
        allow_secrets: bool = False,
        allow_connections: bool = False,
        timeout: float | None = None,
        log: TextIO | None = None,
    ) -> str:
        """Builds a template, like `farfork template build`, and returns its full name.

        The source is either `base`, which is `docker://IMAGE` or another template, or a Dockerfile with the directory
        `context`. `dockerfile` is CONTEXT/Dockerfile by default, and `secrets` maps IDs to values. `login` is a host, a user
        and a password, or a list of those. `pull` is true by default only if `base` is an image.

        `warm`, `ready` and `main` are shell commands. Each stage in the guest may take `timeout` seconds (default: 600). The
        steps and their output are written to `log`, except for the commands that derive from another template.
        """
        if (base is None) == (context is None):
            raise TypeError("pass exactly one of base and context")
        if context is None and (dockerfile or target or build_args or secrets):
            raise TypeError("dockerfile, target, build_args and secrets need a context")
        sizes = sizes_of(ram, vcpus, disk)
        commands = {"warm": warm, "ready": ready, "main": main, "deadline_ms": milliseconds(timeout)}
        start = commands | {"network": network, "allow_secrets": allow_secrets, "allow_connections": allow_connections}
        request: dict[str, object] = {"name": name, "cpu_model": cpu_model, "no_cache": no_cache, "start": start}
        if base is None:
            directory = Path(context or ".")
            file = Path(dockerfile or directory / "Dockerfile")
            origin, archive = await self._api.run_blocking(
                lambda: open_dockerfile(directory, file, target, build_args or {}, secrets or {})
            )
            with archive:
                request |= {"from": origin, **sizes, "credentials": credentials_of(login), "pull": bool(pull)}
                return str((await build(self._api, request, archive, log))["template"])
        if is_image(base):
            # As on the command line, the warm-up runs every time.
            request |= request_for(base, sizes, login, pull is not False) | {"no_cache": no_cache or warm is not None}
            return str((await build(self._api, request, log=log))["template"])
        if cpu_model or login or pull or no_cache:
            raise TypeError("cpu_model, login, pull and no_cache need an image or a Dockerfile")
        if sizes:
            base = str((await build(self._api, request_for(base, sizes, None, False), log=log))["template"])
        return str((await self._api.call("POST", f"/v1/templates/{segment(base)}/derive", name=name, **start))["name"])

    async def _templates(self) -> list[Template]:
        """Returns the cluster's templates, sorted by name."""
        response = await self._api.call("GET", "/v1/templates")
        return sorted(map(template_of, response["templates"] + response.get("elsewhere", [])), key=lambda one: one.name)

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
        """Builds a template from the template `base`, as `build_template` does, and returns its full name."""
        return await self._build_template(
            name,
            base,
            warm=warm,
            ready=ready,
            main=main,
            network=network,
            allow_secrets=allow_secrets,
            allow_connections=allow_connections,
            timeout=timeout,
        )

    async def _remove_checkpoint(self, checkpoint: Checkpoint | str) -> None:
        await self._api.call(
            "DELETE", f"/v1/checkpoints/{segment(checkpoint if isinstance(checkpoint, str) else checkpoint.id)}"
        )

    async def _remove_template(self, name: str) -> None:
        await self._api.call("DELETE", f"/v1/templates/{segment(name)}")

    async def _create_volume(
        self, name: str, source: str | os.PathLike[str] | None = None, *, size: int | None = None
    ) -> Volume:
        """Creates a volume of `size` bytes, empty or with a copy of `source`, which is a directory or a tar archive."""
        with await self._api.run_blocking(lambda: open_archive(source)) as archive:
            return volume_of(await self._api.upload(volume_path(name, size), archive))

    async def _volumes(self) -> list[Volume]:
        return [volume_of(row) for row in (await self._api.call("GET", "/v1/volumes"))["volumes"]]

    async def _remove_volume(self, name: str) -> None:
        await self._api.call("DELETE", f"/v1/volumes/{segment(name)}")

    async def _create_network(self, name: str, *, internal: bool = False) -> Network:
        """Creates a private network, which forks can `join`. An internal one gives its members no way out."""
        return network_of(await self._api.call("PUT", f"/v1/networks/{segment(name)}", is_internal=internal))

    async def _networks(self) -> list[Network]:
        """Returns the private networks of the caller's tenants, with their members."""
        response = await self._api.call("GET", "/v1/networks")
        _check_complete(response)
        return [network_of(row) for row in response["networks"]]

    async def _remove_network(self, name: str) -> None:
        """Removes a private network. It must have no running or paused members."""
        await self._api.call("DELETE", f"/v1/networks/{segment(name)}")

    async def _branch_network(self, name: str, count: int = 1, *, on: str | None = None) -> list[Group[M]]:
        """Starts `count` copies of a network's group from one instant, or none. Each has networks of its own."""
        response = await self._api.call("POST", f"/v1/networks/{segment(name)}/branch", count=count, on=on)
        return [self._group_of(copy) for copy in response["copies"]]

    async def _pause_network(self, name: str) -> Group[M]:
        """Pauses all machines of a network's group, or none."""
        return self._group_of(await self._api.call("POST", f"/v1/networks/{segment(name)}/pause"))

    async def _resume_network(self, name: str, *, on: str | None = None) -> Group[M]:
        """Resumes the members of a network that were paused as a group."""
        return self._group_of(await self._api.call("POST", f"/v1/networks/{segment(name)}/resume", on=on))

    async def _move_network(self, name: str, on: str | None = None) -> Group[M]:
        """Moves a network's group to the node `on`, by default any other with room."""
        return self._group_of(await self._api.call("POST", f"/v1/networks/{segment(name)}/move", to=on))

    async def _checkpoint_network(self, name: str, message: str | None = None) -> Checkpoint:
        """Saves a network's group at one instant. Returns the checkpoint of its first machine, which stands for the whole."""
        response = await self._api.call("POST", f"/v1/networks/{segment(name)}/checkpoint", message=message)
        return parse(Checkpoint, response["checkpoints"][0])

    async def _rollback_network(self, name: str, checkpoint: Checkpoint | str | None = None) -> list[Effect]:
        """Returns a network's group to a checkpoint, by default the last one. Returns its effects since then."""
        response = await self._api.call("POST", f"/v1/networks/{segment(name)}/rollback", checkpoint=id_of(checkpoint))
        return parse_all(Effect, (effect for machine in response["machines"] for effect in machine["effects"]))

    async def _kill_network(self, name: str) -> None:
        """Kills the running and paused machines that a network connects. The networks of a copy end with them."""
        await self._api.call("POST", f"/v1/networks/{segment(name)}/kill")

    async def _snapshot_network(self, name: str, snapshot: str, *, allow_variables: bool = False) -> GroupSnapshot:
        """Saves the state of a network's group under the name `snapshot`. Its machines keep running.

        `allow_variables` is as for the snapshot of one machine.
        """
        path = f"/v1/networks/{segment(name)}/snapshot"
        return parse(GroupSnapshot, await self._api.call("POST", path, name=snapshot, allow_variables=allow_variables or None))

    async def _network_snapshots(self) -> list[GroupSnapshot]:
        return parse_all(GroupSnapshot, (await self._api.call("GET", "/v1/network-snapshots"))["snapshots"])

    async def _fork_network_snapshot(self, name: str, count: int = 1, *, on: str | None = None) -> list[Group[M]]:
        """Starts `count` copies of a group from its snapshot, or none."""
        response = await self._api.call("POST", f"/v1/network-snapshots/{segment(name)}/fork", count=count, on=on)
        return [self._group_of(copy) for copy in response["copies"]]

    async def _remove_network_snapshot(self, name: str) -> None:
        """Removes the snapshot of a group, with its templates."""
        await self._api.call("DELETE", f"/v1/network-snapshots/{segment(name)}")

    def _group_of(self, row: Mapping[str, Any]) -> Group[M]:
        members = []
        for member in row["members"]:
            about = {"id": member["machine"], "node": member.get("node"), "private_address": member["address"]}
            members.append((member["service"], self._new_machine(about)))
        return Group(row["network"], row["tenant"], members)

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
        max_parallel: int | None = None,
        output_limit: int | None = None,
        key: str | None = None,
        placeholders: bool = True,
        node_labels: Mapping[str, str] | None = None,
        ram: int | None = None,
        vcpus: int | None = None,
        disk: int | None = None,
        login: Login | None = None,
        pull: bool = False,
        memory_limit: int | None = None,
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

        `task_timeout` is wall-clock time, so it includes the time in which a task waits for a CPU. `max_parallel` limits the
        number of tasks that run at once. `output_limit` is the maximum size of each task's stored output, in bytes.

        `key` is an idempotency key: a retry with it creates no second job. Only nodes that have `node_labels` run tasks. The
        arguments from `ram` on work as in `fork`. The tasks of `docker://IMAGE` have its user and working directory, and its
        own command does not run.
        """
        if (command is None) == (eval is None) or isinstance(inputs, str):
            raise TypeError("pass exactly one of command and eval, and a number or a list as inputs")
        if isinstance(allow, str) or isinstance(deny, str):
            raise TypeError("allow and deny must be lists")
        if (allow or deny) and not network:
            raise ValueError("allow and deny need network=True")
        tasks: object = {"count": inputs}
        is_json = False
        if not isinstance(inputs, int):
            values = list(inputs)
            # Code that uses only placeholders gets strings unquoted, even among other values.
            may_read_input = eval is not None and (
                "INPUT" in eval or not placeholders or not re.search(r"\{input\.|(?<!\$)\{(input|index)\}", eval)
            )
            is_json = may_read_input and not all(isinstance(one, str) for one in values)
            tasks = {"list": [one if isinstance(one, str) and not is_json else json.dumps(one) for one in values]}
        work = {"eval": eval} if command is None else {"exec": list(arguments_of(command))}
        more = {
            "env": dict(env or {}),
            "retries": retries,
            "task_deadline_ms": milliseconds(task_timeout),
            "max_parallel": max_parallel,
            "output_limit_bytes": output_limit,
            "key": key,
            "placeholders": None if placeholders else False,
            "json_inputs": is_json or None,
            "network": network or None,
            "egress": {"allow": list(allow), "deny": list(deny) or ["0.0.0.0/0"]} if allow or deny else None,
            "volumes": mounts_of(volumes) or None,
            "rate_limits": rate_limits_of(cpu_limit, disk_rate, network_rate),
            "memory_bytes": memory_limit,
            "labels": dict(node_labels or {}) or None,
        }
        if (sizes := sizes_of(ram, vcpus, disk)) or is_image(template):
            start = {"no_command": is_image(template)}
            built = await build(self._api, request_for(template, sizes, login, pull) | {"start": start})
            template = built["template"]
            if command is not None:
                more |= {"workdir": built.get("workdir"), "user": built.get("user")}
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

    async def _set_permissions(self, tenant: str, *, submit_builds: bool) -> None:
        """Sets whether a tenant's `submit` users may build images."""
        await self._api.call("PUT", f"/v1/permissions/{segment(tenant)}", submit_builds=submit_builds)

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


def _id_digits(text: str) -> str | None:
    """Returns the hex digits of an ID or ID suffix, or None if the text is not one."""
    digits = text.replace("-", "").lower()
    return digits if re.fullmatch("[0-9a-f]{4,32}", digits) else None


def _only(matches: Sequence[Any], given: str) -> Any:
    if len(matches) > 1:
        raise Error("AMBIGUOUS_ID", f"{given} matches {len(matches)} IDs", "give more digits from the end of the ID")
    return matches[0]


def _check_complete(listing: Mapping[str, Any]) -> None:
    """Raises if a listing lacks the machines of a silent node, and warns if it lacks those of a lost one."""
    if unheard := listing.get("unheard"):
        raise Error("NO_ANSWER", f"node {unheard[0]} did not respond with its machines", "retry the request")

    for node in listing.get("lost", ()):
        warn(f"node {node} is lost; its machines are not listed, but may still run")
