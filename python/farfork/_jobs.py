"""Jobs, which run one machine per task across all nodes."""

import base64
import contextlib
import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from ._errors import Error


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


class IncompleteResultsError(Error):
    """Tasks have succeeded, but their output is lost or exceeds the default limit.

    If `Job.results` raises it, `results` has what that would have returned.
    """

    def __init__(self, tasks: list[int]) -> None:
        message = f"the output of task {min(tasks)}" + (f" and {len(tasks) - 1} more" if len(tasks) > 1 else "")
        super().__init__("RESULTS_MISSING", f"{message} is cut off or lost", "set output_limit, or use this error's results")
        self.args = (tasks,)
        self.results: list[TaskResult] = []


class ResultReader:
    """Parses a job's results, and notes the successful tasks that lack output."""

    def __init__(self) -> None:
        self._incomplete: list[int] = []

    def read(self, line: bytes) -> TaskResult:
        row = json.loads(line)
        is_cut = row.get("cut_bytes") and not row.get("is_cut_requested")
        if row["is_success"] and (is_cut or row.get("is_output_lost")):
            self._incomplete.append(row["task"])
        return _result_of(row)

    def finish(self) -> None:
        if self._incomplete:
            raise IncompleteResultsError(self._incomplete)


@contextlib.contextmanager
def in_task_order() -> Iterator[list[TaskResult]]:
    """Provides a list for results. Sorts it afterwards, and attaches it to an `IncompleteResultsError`."""
    results: list[TaskResult] = []
    try:
        yield results
    except IncompleteResultsError as error:
        error.results = results
        raise
    finally:
        results.sort(key=lambda result: result.task)


def _result_of(row: Mapping[str, Any]) -> TaskResult:
    ended = row["task"], row.get("input"), row["is_success"], row.get("status"), row.get("reason")
    is_whole = not row.get("cut_bytes") and not row.get("is_output_lost")
    output = _text(row, "stdout"), _text(row, "stderr"), row.get("value")
    return TaskResult(*ended, *output, is_whole, row.get("detail"))


def _text(row: Mapping[str, Any], name: str) -> str:
    return row.get(name) or base64.b64decode(row.get(f"{name}_base64") or "").decode(errors="replace")
