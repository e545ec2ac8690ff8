"""Reseeds the global random number generators of a Python program in each fork and branch of its machine.

The agent links this directory into the module search path, and sends SIGURG. Every start of Python runs this file, so it
imports only modules that are built in or loaded already.
"""

import _signal  # type: ignore[import-not-found]
import os
import sys

_forks = 0


def _reseed(*_: object) -> None:
    global _forks
    _forks += 1
    modules = sys.modules

    if "tempfile" in modules:
        vars(modules["tempfile"])["_name_sequence"] = None

    # A module that is still being imported lacks these attributes, and has no state yet.
    for name in "random", "numpy.random":
        if hasattr(modules.get(name), "seed"):
            modules[name].seed()
    if hasattr(modules.get("torch"), "default_generator"):
        modules["torch"].default_generator.seed()

    # The agent does not find a copy of OpenSSL that is linked statically.
    if hasattr(modules.get("_ssl"), "RAND_add"):
        modules["_ssl"].RAND_add(os.urandom(32), 32)
    bindings = getattr(modules.get("cryptography.hazmat.bindings._rust"), "_openssl", None)
    if bindings:
        bindings.lib.RAND_add(os.urandom(32), 32, 32)


def _install() -> None:
    original_pause = _signal.pause

    def pause() -> None:
        """Waits for a signal other than that of a fork, after which a server would exit."""
        seen = None
        while seen != _forks:
            seen = _forks
            original_pause()

    # A program that embeds Python may use the signal itself, and a subinterpreter cannot handle one.
    try:
        if _signal.getsignal(_signal.SIGURG) == _signal.SIG_DFL:
            _signal.signal(_signal.SIGURG, _reseed)
            _signal.pause = pause
    except ValueError:
        pass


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


_install()
_import_hidden_module()
