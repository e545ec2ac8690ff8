"""Python client for farfork: fork() for microVMs."""

from ._async import AsyncClient, AsyncJob, AsyncMachine, AsyncMachines
from ._blocking import Client, Job, Machine, Machines
from ._builds import Template
from ._errors import CommandError, ConflictError, Error, GuestError
from ._events import ClusterEvent
from ._history import Change, Checkpoint, Claim, Diff, Effect, Event, IncompleteError, Log
from ._jobs import IncompleteResultsError, TaskResult
from ._machines import FirstResult, Result, Terms
from ._networks import Group, GroupSnapshot, Network, NetworkMember
from ._tenants import Quota, Secret, TenantQuota, Usage
from ._volumes import Volume

__all__ = [
    "AsyncClient",
    "AsyncJob",
    "AsyncMachine",
    "AsyncMachines",
    "Change",
    "Checkpoint",
    "Claim",
    "Client",
    "ClusterEvent",
    "CommandError",
    "ConflictError",
    "Diff",
    "Effect",
    "Error",
    "Event",
    "FirstResult",
    "Group",
    "GroupSnapshot",
    "GuestError",
    "IncompleteResultsError",
    "IncompleteError",
    "Job",
    "Log",
    "Machine",
    "Machines",
    "Network",
    "NetworkMember",
    "Quota",
    "Result",
    "Secret",
    "TaskResult",
    "Template",
    "TenantQuota",
    "Terms",
    "Usage",
    "Volume",
]
