"""The rules of a `.dockerignore` file. `crates/dockerfile/tests/dockerignore.json` has the cases that all clients must pass."""

import itertools
import posixpath
import re
from dataclasses import dataclass
from pathlib import Path

from ._text import read_text

# `**` with its slash, a character class, an escaped character, or any other character.
TOKEN = re.compile(r"\*\*/?|\[(?:\\.|[^\\\]])*\]|\\.|.")
# A character or a range in a class.
MEMBER = re.compile(r"(\\.|.)(?:-(\\.|.))?")
# `**` followed by plain text, as in `**.log`.
SUFFIX = re.compile(r"\*\*[^/*?\[\]\\][^*?\[\]\\]*")
# Syntax with which a component may match a slash.
SPANNING = re.compile(r"\*\*|[\[\\]")
WILDCARDS = {"**": "(?:.*/)?", "**/": "(?:.*/)?", "*": "[^/]*", "?": "[^/]"}


@dataclass(frozen=True)
class Rule:
    excludes: bool
    """False for an exception, which is written with `!`."""
    whole: re.Pattern[str]
    """Matches a path and everything below it."""
    leading: list[re.Pattern[str]]
    """The components before the first that may match a slash."""


class Ignore:
    """Rules that exclude files from a build context. The last rule that matches a path or one of its parents applies."""

    def __init__(self, file: Path | None) -> None:
        self._rules: list[Rule] = []
        for number, line in enumerate(re.split("[\r\n]", read_text(file)) if file else (), 1):
            if "\0" in line:
                raise ValueError(f"{file}:{number}: the line contains a NUL character: save the file as UTF-8")
            if line.startswith("#") or not line.strip():
                continue

            try:
                self._rules.append(_compile(line.strip()))
            except (ValueError, re.error):
                raise ValueError(f"{file}:{number}: invalid pattern {line.strip()}") from None

    def excludes(self, path: str) -> bool:
        return next((rule.excludes for rule in reversed(self._rules) if rule.whole.fullmatch(path)), False)

    def may_include_below(self, directory: str) -> bool:
        """Returns whether an exception may match something inside this directory."""
        names = directory.split("/")
        return any(all(map(re.fullmatch, rule.leading, names)) for rule in self._rules if not rule.excludes)


def _compile(line: str) -> Rule:
    if line == "!":
        raise ValueError("an exception needs a pattern")
    pattern = posixpath.normpath(line.removeprefix("!").strip()).lstrip("/")

    whole = re.compile(_translate(pattern) + "(?:/.*)?", re.DOTALL)
    components = itertools.takewhile(lambda component: not SPANNING.search(component), pattern.split("/"))
    return Rule(not line.startswith("!"), whole, [re.compile(_translate(component)) for component in components])


def _translate(pattern: str) -> str:
    """Converts a pattern to a regular expression."""
    if SUFFIX.fullmatch(pattern):
        return ".*" + re.escape(pattern.removeprefix("**"))

    tokens = TOKEN.findall(pattern)
    sources = [_translate_token(token) for token in tokens]
    if tokens[-1:] == ["**"]:
        sources[-1] = ".*"
    return "".join(sources)


def _translate_token(token: str) -> str:
    if token in ("[", "[]", "[^]", "\\"):
        raise ValueError("incomplete class or escape")
    if not token.startswith("["):
        return WILDCARDS.get(token) or re.escape(token[-1])

    opening = "[^" if token.startswith("[^") else "["
    members = MEMBER.findall(token[len(opening) : -1])
    return opening + "".join(f"{re.escape(low[-1])}-{re.escape((high or low)[-1])}" for low, high in members) + "]"
