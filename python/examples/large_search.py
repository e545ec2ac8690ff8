"""A greedy search over a process that holds 1 GiB. Each level tries four steps, each in a branch, and keeps the best branch.

Nothing is saved, loaded or replayed, and the branches share all memory that their steps do not change.

python3 large_search.py

It saves a temporary template, which needs a user with the level `admin`.
"""

import argparse
import contextlib
import signal
import sys
import uuid
from pathlib import Path

import farfork

TEMPLATE = f"world-{uuid.uuid4().hex[:8]}"
WORLD = Path(__file__).with_name("world.py").read_text()
DEPTH = 10
CHOICES = 4
STATE_MIB = 1024
RAM_MIB = 1536


def prepare(client: farfork.Client, base: str = "python", ram_mib: int = RAM_MIB, state_mib: int = STATE_MIB) -> None:
    with client.fork(base, ram=ram_mib << 20) as (machine,):
        machine.eval(f"{WORLD}\nworld = World({state_mib})")
        machine.snapshot(TEMPLATE)


def search(client: farfork.Client, depth: int = DEPTH) -> tuple[list[int], int]:
    """Returns the best choice of each level, and the last score."""
    path: list[int] = []
    score = 0
    with contextlib.ExitStack() as cleanup:
        (best,) = cleanup.enter_context(client.fork(TEMPLATE, lifetime=600))
        for _ in range(depth):
            children = cleanup.enter_context(best.branch(CHOICES, lifetime=600))
            best.kill()

            scores = try_steps(children)
            score = max(scores)
            path.append(scores.index(score))
            (best,) = children.keep(children[path[-1]])
    return path, score


def try_steps(children: farfork.Machines) -> list[int]:
    """Takes a different step in each machine, and returns the scores."""
    return children.map(lambda child: child.eval(f"world.step({children.index(child)})"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--template", default="python", help="a template with a warm Python interpreter")
    parser.add_argument("--ram-mib", type=int, default=RAM_MIB)
    parser.add_argument("--state-mib", type=int, default=STATE_MIB)
    parser.add_argument("--depth", type=int, default=DEPTH)
    arguments = parser.parse_args()

    # Clean up after SIGTERM too, with which CI systems cancel a run.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))

    client = farfork.Client()
    prepare(client, arguments.template, arguments.ram_mib, arguments.state_mib)
    try:
        path, score = search(client, arguments.depth)
    finally:
        client.remove_template(TEMPLATE)
    print("score", score, "by choosing", path)


if __name__ == "__main__":
    main()
