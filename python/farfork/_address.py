"""The address of a client that was not given one."""

import os
from pathlib import Path

from ._compat import tomllib
from ._text import read_text


def default_address() -> str:
    """Returns FARFORK_SOCKET, or else the default socket if it exists, or else the socket of `farfork up`."""
    if address := os.environ.get("FARFORK_SOCKET"):
        return address
    default = os.path.join((os.geteuid() and os.environ.get("XDG_RUNTIME_DIR")) or "/run", "farfork", "farfork.sock")
    return default if os.path.exists(default) else _socket_of_up() or default


def _socket_of_up() -> str | None:
    """Returns the socket of the context that `farfork up` has added, if that is the current one."""
    directory = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    path = Path(os.environ.get("FARFORK_CONFIG") or os.path.join(directory, "farfork", "config.toml"))
    try:
        contexts = tomllib.loads(read_text(path))
    except (OSError, ValueError):
        # The error is not reported, since it may quote a token.
        return None
    match contexts:
        case {"current": "farfork-up", "contexts": {"farfork-up": {"socket": str(socket)}}} if "://" not in socket:
            return socket
    return None
