"""Python client for farfork: fork() for microVMs."""

from ._client import Client
from ._errors import CommandError, ConflictError, Error, GuestError
from ._history import Change, Checkpoint, Claim, Diff, Effect, Event, Log
from ._jobs import Job, TaskResult
from ._machines import Machine, Machines, Result, Terms
from ._volumes import Volume

__all__ = [
    "Change",
    "Checkpoint",
    "Claim",
    "Client",
    "CommandError",
    "ConflictError",
    "Diff",
    "Effect",
    "Error",
    "Event",
    "GuestError",
    "Job",
    "Log",
    "Machine",
    "Machines",
    "Result",
    "TaskResult",
    "Terms",
    "Volume",
]
