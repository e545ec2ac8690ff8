"""Times E2B's SDK and the command line alternately, on a cluster set up as in docs/guide/e2b.md.

usage: python3 bench/sdk.py FARFORK [ROUNDS] > samples.json      with FARFORK_SOCKET and the three E2B_ variables set
"""

import json
import math
import os
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager

from e2b import Sandbox

# Without it the SDK would connect to E2B's own service.
assert os.environ["E2B_API_URL"]
FARFORK, ROUNDS = sys.argv[1], int(sys.argv[2]) if sys.argv[2:] else 100
COMMAND = "echo $((6 * 7))"
samples_ms: dict[str, list[float]] = defaultdict(list)


@contextmanager
def timed(name: str) -> Iterator[None]:
    began = time.perf_counter()
    yield
    samples_ms[name].append((time.perf_counter() - began) * 1000)


def by_sdk() -> None:
    with timed("create to first output"):
        box = Sandbox.create()
        assert next(iter(box.commands.run(COMMAND, background=True)))[0] == "42\n"
    box.kill()


def by_command_line() -> None:
    with timed("farfork fork and exec to first output"):
        machine = json.loads(subprocess.check_output([FARFORK, "fork", "sandbox", "--output", "json"]))["children"][0]["id"]
        arguments = [FARFORK, "exec", machine, "--user", "user", "--", "/bin/bash", "-l", "-c", COMMAND]
        program = subprocess.Popen(arguments, stdout=subprocess.PIPE)
        assert program.stdout and program.stdout.readline() == b"42\n"
    program.communicate()
    subprocess.check_output([FARFORK, "kill", machine])


for number in range(-3, ROUNDS):
    if number == 0:
        samples_ms.clear()
    for way in by_sdk, by_command_line:
        # Let the previous machine finish exiting.
        time.sleep(0.1)
        way()
with Sandbox.create() as sandbox:
    for _ in range(ROUNDS // 10):
        with timed("pause"):
            assert sandbox.pause()
        with timed("resume"):
            sandbox.connect()

json.dump(samples_ms, sys.stdout)
for name, samples in samples_ms.items():
    p50, p99 = (sorted(samples)[math.ceil(share * len(samples)) - 1] for share in (0.5, 0.99))
    print(f"{name}: n = {len(samples)}, p50 {p50:.1f} ms, p99 {p99:.1f} ms", file=sys.stderr)
