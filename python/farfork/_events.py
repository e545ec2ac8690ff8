"""The stream of a cluster's events."""

import json
from collections.abc import Iterable
from dataclasses import dataclass

from ._errors import Error
from ._history import as_list, parse
from ._http import query

# A node sends a comment every 15 s, so a longer silence means that the connection is dead.
IDLE_TIMEOUT_S = 60
DELAY_MIN_S, DELAY_MAX_S = 0.1, 5.0
TRANSIENT = ("UNREACHABLE", "NO_ANSWER", "DEADLINE_EXCEEDED", "BUSY", "QUOTA_EXCEEDED", "NO_QUORUM", "STOPPING")


@dataclass(frozen=True)
class ClusterEvent:
    """An event of a machine, build, template, node or job. `id` is its position in the stream, for `after`."""

    id: str
    unix_ms: int
    type: str
    tenant: str | None
    node: str | None
    machine: str | None
    parent: str | None
    labels: dict[str, str]
    ready_us: int | None
    job: str | None
    build: str | None
    name: str | None
    reason: str | None
    message: str | None
    lifecycle: str | None


class EventCursor:
    """Parses server-sent events, and keeps the position from which the next connection resumes."""

    def __init__(self, after: str | None, types: str | Iterable[str], *, follow: bool) -> None:
        self.after, self._types, self._follow = after, ",".join(as_list(types)), follow
        self._fields: dict[bytes, bytes] = {}
        self._has_connected, self._delay = False, DELAY_MIN_S

    def path(self) -> str:
        return "/v1/events" + query(after=self.after, type=self._types or None, follow=None if self._follow else "false")

    def feed(self, line: bytes) -> ClusterEvent | None:
        """Returns the event that a line completes, if any."""
        if line:
            name, _, value = line.partition(b":")
            self._fields[name] = value.strip()
            return None
        fields, self._fields = self._fields, {}
        self._has_connected, self._delay = True, DELAY_MIN_S
        if b"id" in fields:
            self.after = fields[b"id"].decode()
        return parse(ClusterEvent, {"labels": {}} | json.loads(fields[b"data"])) if fields.get(b"data") else None

    def can_resume(self, error: Error) -> bool:
        """A failure of the first connection is final, since the address may be wrong."""
        return self._follow and self._has_connected and error.code in TRANSIENT

    def next_delay(self) -> float:
        """Drops an incomplete event, and returns the seconds to wait before reconnecting."""
        self._fields = {}
        delay, self._delay = self._delay, min(2 * self._delay, DELAY_MAX_S)
        return delay
