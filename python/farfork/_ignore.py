"""The rules of a `.dockerignore` file, as in `crates/dockerfile/src/ignore.rs`."""

import glob
import itertools
import posixpath
import re
from dataclasses import dataclass
from pathlib import Path

from ._text import read_text


@dataclass(frozen=True)
class Rule:
    excludes: bool
    """False for an exception, which is written with `!`."""
    whole: re.Pattern[str]
    """Matches a path and everything below it."""
    leading: list[re.Pattern[str]]
    """The components before any `**`."""


class Ignore:
    """Rules that exclude files from a build context. The last rule that matches a path or one of its parents applies."""

    def __init__(self, file: Path | None) -> None:
        self._rules: list[Rule] = []
        for number, line in enumerate(re.split("[\r\n]", read_text(file)) if file else (), 1):
            pattern = posixpath.normpath("/" + line.strip().removeprefix("!").strip()).lstrip("/")
            if pattern and not line.startswith("#"):
                try:
                    self._rules.append(_compile(pattern, excludes=not line.strip().startswith("!")))
                except ValueError:
                    raise ValueError(f"{file}:{number}: invalid pattern {pattern}") from None

    def excludes(self, path: str) -> bool:
        return next((rule.excludes for rule in reversed(self._rules) if rule.whole.fullmatch(path)), False)

    def may_include_below(self, directory: str) -> bool:
        """Returns whether an exception may match something inside this directory."""
        names = directory.split("/")
        return any(all(map(re.fullmatch, rule.leading, names)) for rule in self._rules if not rule.excludes)


def _compile(pattern: str, *, excludes: bool) -> Rule:
    # Docker lets `**` cross directories also at the start of a name, as in `**.log`.
    parts = re.sub(r"(^|/)\*\*(?=[^/])", r"\1**/*", pattern).split("/")
    directories = "".join("(?:.*/)?" if part == "**" else _component(part) + "/" for part in parts[:-1])
    whole = directories + (".*" if parts[-1] == "**" else _component(parts[-1])) + "(?:/.*)?"
    leading = [re.compile(_component(part)) for part in itertools.takewhile(lambda part: part != "**", parts)]
    return Rule(excludes, re.compile(whole, re.DOTALL), leading)


def _component(pattern: str) -> str:
    """Converts the pattern for one component of a path to a regular expression."""
    pattern = re.sub(r"\\(.?)|\[\^", lambda found: "[!" if found[0] == "[^" else glob.escape(found[1] or "\\"), pattern)
    return re.sub(r"\*+|\[(?:!.|[^!])[^\]]*\]|.", lambda found: _token(found[0]), pattern)


def _token(token: str) -> str:
    if token == "[":
        raise ValueError("unclosed character class")
    if token[0] != "[":
        return {"*": "[^/]*", "?": "[^/]"}.get(token[0], re.escape(token))
    is_negated = token[1] == "!"
    ranges = [(low, high or low) for low, high in re.findall("(.)(?:-(.))?", token[1 + is_negated : -1])]
    members = "".join(f"{re.escape(low)}-{re.escape(high)}" for low, high in ranges if low <= high)
    return f"[^/{members}]" if is_negated else f"(?!/)[/{members}]"
