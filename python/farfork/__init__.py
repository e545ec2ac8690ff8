"""Python client for farfork: fork() for microVMs."""

from ._client import Client
from ._errors import CommandError, Error, GuestError
from ._jobs import Job, TaskResult
from ._machines import Machine, Machines, Result, Terms
from ._volumes import Volume

__all__ = [
    "Client",
    "CommandError",
    "Error",
    "GuestError",
    "Job",
    "Machine",
    "Machines",
    "Result",
    "TaskResult",
    "Terms",
    "Volume",
]
