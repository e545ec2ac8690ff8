"""Exceptions and warnings."""

import inspect
import warnings


class Error(Exception):
    """A request was refused or failed. `code` is a stable error code of the API, and `remedy` suggests a fix."""

    errno = 0

    def __init__(self, code: str, message: str, remedy: str = "") -> None:
        super().__init__(code, message, remedy)
        self.code, self.message, self.remedy = code, message, remedy

    def __str__(self) -> str:
        return f"{self.message}; {self.remedy}" if self.remedy else self.message


class GuestError(Error):
    """An operation failed inside a machine. `errno` is the guest's error number, or 0."""

    def __init__(self, message: str, errno: int = 0, *, code: str = "GUEST", remedy: str = "") -> None:
        super().__init__(code, message, remedy)
        self.args, self.errno = (message, errno), errno


class CommandError(GuestError):
    """A program exited with a non-zero status, or evaluated code raised an exception."""


class ConflictError(Error):
    """A merge has conflicts, and has changed nothing. `conflicts` maps each path to its reason."""

    def __init__(self, conflicts: dict[str, str]) -> None:
        message = f"conflict in {next(iter(conflicts))!r}" + (f" and {len(conflicts) - 1} more" if len(conflicts) > 1 else "")
        super().__init__("CONFLICT", message, 'pass prefer="ours" or prefer="theirs", or exclude them')
        self.conflicts = conflicts


def warn(message: str) -> None:
    """Issues a warning that names the first caller outside this package."""
    level = 1
    frame = inspect.currentframe()
    while frame and frame.f_globals.get("__package__") == __package__:
        frame = frame.f_back
        level += 1
    warnings.warn(message, stacklevel=level)
