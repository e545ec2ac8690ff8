"""Reseeds the global random number generators of a Python server in each fork of its template.

The agent puts this directory on PYTHONPATH for the programs that a template starts, and sends them SIGURG in each fork. It
reseeds OpenSSL itself.
"""

import os
import signal
import sys

_forks = 0


def _reseed(*_: object) -> None:
    global _forks
    _forks += 1

    if "tempfile" in sys.modules:
        vars(sys.modules["tempfile"])["_name_sequence"] = None

    # A module that is still being imported lacks these attributes, and has no state yet.
    for name in "random", "numpy.random":
        if hasattr(sys.modules.get(name), "seed"):
            sys.modules[name].seed()
    if hasattr(sys.modules.get("torch"), "default_generator"):
        sys.modules["torch"].default_generator.seed()


def _install() -> None:
    original_pause = signal.pause

    def pause() -> None:
        """Waits for a signal other than that of a fork, after which a server would exit."""
        seen = None
        while seen != _forks:
            seen = _forks
            original_pause()

    signal.pause = pause
    signal.signal(signal.SIGURG, _reseed)


def _import_hidden_module() -> None:
    """Leaves the module search path, and imports the `sitecustomize` that this one has hidden."""
    sys.path[:] = [path for path in sys.path if path != os.path.dirname(__file__)]
    this = sys.modules.pop(__name__)
    try:
        __import__(__name__)
    except ImportError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, this)


_import_hidden_module()
_install()
