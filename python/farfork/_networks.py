"""Private networks, on which the machines of a tenant reach one another."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from ._history import parse_all

M = TypeVar("M")


@dataclass(frozen=True)
class NetworkMember:
    """A machine on a private network. `machine` and `node` are IDs, and `node` is None while the machine is paused."""

    machine: str
    name: str | None
    aliases: list[str]
    address: str
    node: str | None


@dataclass(frozen=True)
class Network:
    """A private network. An internal one gives its members no way out. `members` are running or paused, oldest first."""

    name: str
    tenant: str
    is_internal: bool
    created_unix_ms: int
    members: list[NetworkMember]


@dataclass(frozen=True)
class Group(Generic[M]):
    """Machines that private networks connect. Requests name it by `network`, and `group["db"]` is the machine of a service."""

    network: str
    tenant: str
    members: list[tuple[str, M]]
    """Each machine after its service, which several may share."""

    def __getitem__(self, service: str) -> M:
        """Returns the first machine of a service."""
        for name, machine in self.members:
            if name == service:
                return machine
        raise KeyError(service)


@dataclass(frozen=True)
class GroupSnapshot:
    """The state of a group at one instant. An incomplete snapshot can only be removed."""

    name: str
    tenant: str
    network: str
    created_unix_ms: int
    is_complete: bool
    services: list[str]


def network_of(row: Any) -> Network:
    members = parse_all(NetworkMember, row["members"])
    return Network(row["name"], row["tenant"], row["is_internal"], row["created_unix_ms"], members)


def joins_of(networks: Sequence[str], aliases: Sequence[str]) -> list[dict[str, object]]:
    """Converts the options `join` and `aliases` to the API's form. The aliases apply to every network."""
    if isinstance(networks, str) or isinstance(aliases, str):
        raise TypeError("join and aliases must be lists")
    if aliases and not networks:
        raise ValueError("aliases need join")

    return [{"name": name, "aliases": list(aliases)} for name in networks]
