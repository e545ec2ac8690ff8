"""Jobs, which run one machine per task across all nodes."""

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
    """Reason why the task has no exit status, such as `OOM`."""
    stdout: str
    stderr: str
    value: str | None
    """The `repr` of the evaluated code's value."""
    is_whole: bool
    """False if the output was truncated at the limit, or lost with the nodes that stored it."""
    detail: str | None = None
    """Details: the cause of a failure, processes killed for lack of memory, and outputs that could not be stored."""


class Job:
    """A submitted job. It keeps running after this program exits."""

    def __init__(self, via: Node, id: str) -> None:
        self._api, self.id = via, id

    def __iter__(self) -> Iterator[TaskResult]:
        """Yields results in the order in which their tasks finish."""
        for row in self._api.lines(f"/v1/jobs/{self.id}/results?follow=true"):
            ended = row["task"], row.get("input"), row["is_success"], row.get("status"), row.get("reason")
            is_whole = not row.get("cut_bytes") and not row.get("is_output_lost")
            output = _text(row, "stdout"), _text(row, "stderr"), row.get("value")
            yield TaskResult(*ended, *output, is_whole, row.get("detail"))

    def results(self) -> list[TaskResult]:
        """Waits for all results, and returns them in the order of the inputs."""
        return sorted(self, key=lambda result: result.task)

    def cancel(self) -> None:
        self._api.request("POST", f"/v1/jobs/{self.id}/cancel")


def _text(row: Mapping[str, Any], name: str) -> str:
    return row.get(name) or base64.b64decode(row.get(f"{name}_base64") or "").decode(errors="replace")
