"""Jobs: a machine for each task, on all nodes."""

import base64
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from ._http import Node


@dataclass(frozen=True)
class TaskResult:
    task: int
    input: str | None
    is_success: bool
    status: int | None
    reason: str | None
    """Why it has no status, such as `OOM`."""
    stdout: str
    stderr: str
    value: str | None
    """The `repr` of what was evaluated."""
    is_whole: bool
    """False if output was cut off at the limit, or lost with its nodes."""
    detail: str | None = None
    """The cause of a failure, processes that were killed for lack of memory, and what could not be kept."""


class Job:
    """It runs on if this program ends."""

    def __init__(self, via: Node, id: str) -> None:
        self._via, self.id = via, id

    def __iter__(self) -> Iterator[TaskResult]:
        """Results as their tasks end."""
        for said in self._via.lines(f"/v1/jobs/{self.id}/results?follow=true"):
            ended = said["task"], said.get("input"), said["is_success"], said.get("status"), said.get("reason")
            is_whole = not said.get("cut_bytes") and not said.get("is_output_lost")
            output = _text(said, "stdout"), _text(said, "stderr"), said.get("value")
            yield TaskResult(*ended, *output, is_whole, said.get("detail"))

    def results(self) -> list[TaskResult]:
        """Waits for all results, and returns them in the order of the inputs."""
        return sorted(self, key=lambda result: result.task)

    def cancel(self) -> None:
        self._via.ask("POST", f"/v1/jobs/{self.id}/cancel")


def _text(said: Mapping[str, Any], name: str) -> str:
    return said.get(name) or base64.b64decode(said.get(f"{name}_base64") or "").decode(errors="replace")
