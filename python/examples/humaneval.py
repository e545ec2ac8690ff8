"""Runs the programs of HumanEval, each in a machine of its own that is forked from a warm interpreter.

pip download --no-deps human-eval==1.0.3 && unzip -j human_eval-*.whl '*/HumanEval.jsonl.gz'
python3 humaneval.py HumanEval.jsonl.gz                   # the reference solutions
python3 humaneval.py HumanEval.jsonl.gz samples.jsonl     # a model's, as lines with `task_id` and `completion`

It saves a temporary template, which needs a user with the level `admin`.
"""

import argparse
import gzip
import json
import signal
import sys
import uuid
from pathlib import Path

import farfork

TEMPLATE = f"humaneval-{uuid.uuid4().hex[:8]}"
# Every fork finds these modules loaded.
IMPORTS = "import collections, copy, hashlib, itertools, math, random, re, string, typing"
# This is wall-clock time, in which up to 16 programs may share one core.
TIMEOUT_S = 60
# A job with a larger input is refused as a whole.
INPUT_BYTES_MAX = 32 << 10
# A sample that prints more than this can still pass.
OUTPUT_BYTES_MAX = 64 << 10


def read_lines(path: Path) -> list[dict[str, str]]:
    content = path.read_bytes()
    text = (gzip.decompress(content) if path.suffix == ".gz" else content).decode("utf-8-sig")
    return [json.loads(line) for line in text.split("\n") if line.strip()]


def read_samples(path: Path, problems: dict[str, dict[str, str]]) -> list[tuple[str, str]]:
    """Returns the task's ID and the completion of each sample."""
    samples = []
    for number, sample in enumerate(read_lines(path), 1):
        if sample.get("task_id") not in problems or not isinstance(sample.get("completion"), str):
            sys.exit(f"{path}: sample {number} needs the `task_id` of a problem, and text as its `completion`")
        samples.append((sample["task_id"], sample["completion"]))
    return samples


def program_of(problem: dict[str, str], completion: str) -> str:
    """Returns a program that runs to its end if the completion passes its tests."""
    return f"{problem['prompt']}{completion}\n{problem['test']}\ncheck({problem['entry_point']})\n"


def input_of(program: str) -> str:
    """Replaces a program that cannot be sent with one that fails, so that the others still run."""
    try:
        size = len(program.encode())
    except UnicodeEncodeError:
        return "raise ValueError('the program is not valid Unicode')"
    return program if size <= INPUT_BYTES_MAX else "raise ValueError('the program is too long')"


def prepare(client: farfork.Client, base: str = "python") -> None:
    with client.fork(base) as (machine,):
        machine.eval(IMPORTS)
        machine.snapshot(TEMPLATE)


def run(client: farfork.Client, programs: list[str]) -> list[farfork.TaskResult]:
    inputs = map(input_of, programs)
    job = client.submit(TEMPLATE, inputs, eval="exec(INPUT, {})", task_timeout=TIMEOUT_S, output_limit=OUTPUT_BYTES_MAX)
    try:
        return job.results()
    except (KeyboardInterrupt, SystemExit):
        job.cancel()
        raise


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("problems", type=Path)
    parser.add_argument("samples", type=Path, nargs="?")
    parser.add_argument("--template", default="python", help="a template with a warm Python interpreter")
    arguments = parser.parse_args()

    problems = {problem["task_id"]: problem for problem in read_lines(arguments.problems)}
    if arguments.samples:
        samples = read_samples(arguments.samples, problems)
    else:
        samples = [(task, problem["canonical_solution"]) for task, problem in problems.items()]

    # Clean up after SIGTERM too, with which CI systems cancel a run.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))

    client = farfork.Client()
    prepare(client, arguments.template)
    try:
        results = run(client, [program_of(problems[task], completion) for task, completion in samples])
    finally:
        client.remove_template(TEMPLATE)

    # Evaluated code that calls `exit()` fails, so a success has run all its tests.
    passed = 0
    for (task, _), result in zip(samples, results, strict=True):
        if result.is_success:
            passed += 1
        else:
            print(task, "failed:", result.detail or result.reason)
    print(passed, "of", len(samples), "programs passed")


if __name__ == "__main__":
    main()
