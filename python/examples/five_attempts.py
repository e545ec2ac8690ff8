"""Tries five fixes for a failing test, each in its own branch, and merges the one that passes.

farfork template build py --rootfs python --ram 192MiB
python3 five_attempts.py
"""

import farfork

CODE = """\
def median(values):
    ordered = sorted(values)
    return ordered[len(ordered) // 2]
"""
TEST = """\
from stats import median

assert median([3, 1, 2]) == 2
assert median([4, 1, 3, 2]) == 2.5
"""
# An agent would propose these.
FIXES = [
    "ordered[(len(ordered) - 1) // 2]",
    "sum(ordered) // len(ordered)",
    "(ordered[len(ordered) // 2] + ordered[(len(ordered) - 1) // 2]) / 2",
    "ordered[-2]",
    "(ordered[0] + ordered[1]) / 2",
]


def passes(machine: farfork.Machine) -> bool:
    return machine.run("python3 test_stats.py", cwd="/repo", check=False).status == 0


def attempt(machine: farfork.Machine) -> bool:
    machine.write("/repo/stats.py", CODE.replace("ordered[len(ordered) // 2]", machine.varied["fix"]))
    return passes(machine)


with farfork.Client().fork("py", lifetime=600) as (main,):
    main.write("/repo/stats.py", CODE)
    main.write("/repo/test_stats.py", TEST)
    assert not passes(main)
    with main.branch(vary={"fix": FIXES}, lifetime=600) as attempts:
        # Work on the main machine continues, even in the same file.
        main.write("/repo/stats.py", '"""Statistics."""\n\n\n' + CODE)
        winner = attempts[attempts.map(attempt).index(True)]
        print(winner.diff(paths="/repo", exclude="__pycache__", patch=True).patch, end="")
        main.merge(winner, paths="/repo", exclude="__pycache__")
    assert passes(main) and main.read("/repo/stats.py").startswith(b'"""Statistics."""')
    print("merged attempt", attempts.index(winner) + 1, "and the test passes")
