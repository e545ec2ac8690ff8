"""Finds the hosts and packages that the scripts of a converted task name, without running them."""

import re
from pathlib import Path

FILES = ("environment/Dockerfile", "solution/solve.sh", "tests/test.sh")
# A command that downloads, and its host.
DOWNLOAD = re.compile(
    r"^[^#\n]*?(?:\b(?:git clone|wget|curl) [^\n|;&]*?|-index-url[ =]|\bgit\+|\brepos ?= ?['\"])https?://([\w-]+(?:\.[\w-]+)*\.[a-z]+)",
    re.MULTILINE,
)
INSTALL = re.compile(r"(?<![\w/-])(apt|apt-get|pip3?|uv pip|uv) (?:-\S+ )*(?:install|add) ([^\n;&|#]*)")
PACKAGE = re.compile(r"[A-Za-z0-9][\w.+\[\]-]*(?:[<>~=]=?[\w.+:~*-]+)?")
# Options whose value is no package.
OPTION_WITH_VALUE = re.compile(r"(?<!\S)(?:-[eort]|--target|--python) \S+")
INSTALLERS = {"apt": "apt", "apt-get": "apt", "pip": "pip", "pip3": "pip", "uv pip": "uv", "uv": "uv"}


def read(task: Path) -> str:
    """Returns the text of a task's Dockerfile, solution and test script, without comment lines and continued lines."""
    lines = (line for file in FILES for line in (task / file).read_text(errors="replace").splitlines())
    return "\n".join(line for line in lines if not line.lstrip().startswith("#")).replace("\\\n", " ")


def hosts(text: str) -> set[str]:
    return set(DOWNLOAD.findall(text))


def installs(text: str) -> list[tuple[str, tuple[str, ...]]]:
    """Returns each distinct command that installs packages by name: its installer (apt, pip or uv) and its packages."""
    found = []
    for command, arguments in INSTALL.findall(text):
        words = (word.strip("'\"") for word in OPTION_WITH_VALUE.sub("", arguments).split())
        if packages := tuple(word for word in words if PACKAGE.fullmatch(word)):
            options = ("--no-install-recommends",) if "--no-install-recommends" in arguments else ()
            found.append((INSTALLERS[command], options + packages))
    return list(dict.fromkeys(found))
