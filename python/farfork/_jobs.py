"""Jobs, which run one machine per task across all nodes."""

import base64
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any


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


def result_of(row: Mapping[str, Any]) -> TaskResult:
    ended = row["task"], row.get("input"), row["is_success"], row.get("status"), row.get("reason")
    is_whole = not row.get("cut_bytes") and not row.get("is_output_lost")
    output = _text(row, "stdout"), _text(row, "stderr"), row.get("value")
    return TaskResult(*ended, *output, is_whole, row.get("detail"))


def _text(row: Mapping[str, Any], name: str) -> str:
    return row.get(name) or base64.b64decode(row.get(f"{name}_base64") or "").decode(errors="replace")
