"""Results of diffs, merges, checkpoints, rollbacks and claims."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Literal, TypeVar

from ._errors import Error

T = TypeVar("T")


@dataclass(frozen=True)
class Change:
    """A path that differs. `patch` is in Git's format, if one was requested and the path is a file or a link."""

    path: str
    change: Literal["added", "changed", "removed"]
    patch: str | None


@dataclass(frozen=True)
class Effect:
    """Outbound traffic of one machine with one destination."""

    machine: str
    name: str | None
    address: str
    port: int
    protocol: str
    connections: int
    sent_bytes: int
    received_bytes: int


@dataclass(frozen=True)
class Diff:
    changes: list[Change]
    effects: list[Effect]
    left_out: dict[str, str] = dataclasses.field(default_factory=dict)
    """Paths and patterns that were not compared, with the reasons: `volume`, `mount`, `excluded`, `symlink` or `missing`."""

    @property
    def patch(self) -> str:
        """The patch of all changes, for `git apply`."""
        return "".join(change.patch or "" for change in self.changes)


class IncompleteError(Error):
    """A diff or merge lacks some changes. `paths` maps each to the cause. `result` has the rest, which a merge applies."""

    def __init__(self, paths: dict[str, str], result: Diff) -> None:
        path, cause = next(iter(paths.items()))
        more = f" and {len(paths) - 1} more" if len(paths) > 1 else ""
        super().__init__("INCOMPLETE", f"the result lacks {path!r} ({cause}){more}", "copy these paths, or exclude them")
        self.paths = paths
        self.result = result


@dataclass(frozen=True)
class Checkpoint:
    id: str
    machine: str
    unix_ms: int
    message: str | None
    template: str
    """The name under which the checkpoint can be forked."""


@dataclass(frozen=True)
class Event:
    id: str
    kind: str
    machine: str
    unix_ms: int
    source: str | None
    message: str | None


@dataclass(frozen=True)
class Claim:
    """The winning claim of a key. It is true only for the call that has won."""

    key: str
    machine: str
    result: str | None
    is_won: bool | None

    def __bool__(self) -> bool:
        return bool(self.is_won)


@dataclass(frozen=True)
class Log:
    events: list[Event]
    checkpoints: list[Checkpoint]
    effects: list[Effect]
    claims: list[Claim]


def parse(kind: type[T], fields: Mapping[str, Any]) -> T:
    """Builds a dataclass from a response, which may omit fields or have new ones."""
    assert dataclasses.is_dataclass(kind)
    return kind(**{field.name: fields.get(field.name) for field in dataclasses.fields(kind)})


def parse_all(kind: type[T], items: Iterable[Mapping[str, Any]]) -> list[T]:
    return [parse(kind, fields) for fields in items]


def parse_diff(response: Mapping[str, Any]) -> Diff:
    """Returns the result of a diff or merge, or raises `IncompleteError`."""
    result = Diff(parse_all(Change, response["changes"]), parse_all(Effect, response["effects"]), response.get("left_out", {}))
    if paths := response.get("incomplete"):
        raise IncompleteError(paths, result)
    return result


def as_list(texts: str | Iterable[str]) -> list[str]:
    return [texts] if isinstance(texts, str) else [str(text) for text in texts]
