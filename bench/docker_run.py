"""Times `docker run --rm IMAGE true` with the engine at DOCKER_HOST (docs/performance/benchmarks.md#scripts).

With a template, `farfork fork` followed by `farfork exec` is timed in turn, as the control.
"""

import argparse
import math
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor


def run(*command: str) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def milliseconds(action: Callable[[], object], count: int) -> float:
    """Returns the time until `count` concurrent calls have finished."""
    began = time.perf_counter()
    with ThreadPoolExecutor(count) as pool:
        for call in [pool.submit(action) for _ in range(count)]:
            call.result()
    return (time.perf_counter() - began) * 1000


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("image")
    parser.add_argument("template", nargs="?")
    arguments = parser.parse_args()
    machines: list[str] = []

    def fork_and_exec() -> None:
        machine = run("farfork", "fork", "-q", arguments.template)
        machines.append(machine)
        run("farfork", "exec", machine, "true")

    actions: dict[str, Callable[[], object]] = {
        "docker run": lambda: run("docker", "run", "--rm", arguments.image, "true"),
        "docker version": lambda: run("docker", "version"),
    }
    if arguments.template:
        actions["fork and exec"] = fork_and_exec
    for count, rounds in (1, 50), (100, 3):
        times: dict[str, list[float]] = {name: [] for name in actions}
        # The first round warms up.
        for _ in range(1 + rounds):
            for name, action in actions.items():
                times[name].append(milliseconds(action, count))
            if machines:
                run("farfork", "rm", *machines)
                machines.clear()
        for name, samples in times.items():
            p50, p99 = (sorted(samples[1:])[math.ceil(share * rounds) - 1] for share in (0.5, 0.99))
            print(f"{name}, {count} at once: n {rounds}, p50 {p50:.1f} ms, p99 {p99:.1f} ms", flush=True)


if __name__ == "__main__":
    main()
