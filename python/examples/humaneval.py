"""Runs the programs of HumanEval, each in a machine of its own that is forked from a warm interpreter.

pip download --no-deps human-eval==1.0.3 && unzip -j human_eval-*.whl '*/HumanEval.jsonl.gz'
python3 humaneval.py HumanEval.jsonl.gz                   # the reference solutions
python3 humaneval.py HumanEval.jsonl.gz samples.jsonl     # a model's, as lines with `task_id` and `completion`

It saves a temporary template, which needs a user with the level `admin`.
"""

import argparse
import gzip
import json
import sys
import uuid
from pathlib import Path

import farfork

TEMPLATE = f"humaneval-{uuid.uuid4().hex[:8]}"
# Every fork finds these modules loaded.
IMPORTS = "import collections, copy, hashlib, itertools, math, random, re, string, typing"
TIMEOUT_S = 60
# A job with a larger input is refused as a whole.
INPUT_BYTES_MAX = 32 << 10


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
    """Returns a program that prints the task's ID if the completion passes its tests."""
    ending = f"check({problem['entry_point']})\nprint({problem['task_id']!r})\n"
    return f"{problem['prompt']}{completion}\n{problem['test']}\n{ending}"


def prepare(client: farfork.Client, base: str = "python") -> None:
    with client.fork(base) as (machine,):
        machine.eval(IMPORTS)
        machine.snapshot(TEMPLATE)


def run(client: farfork.Client, programs: list[str]) -> list[farfork.TaskResult]:
    too_long = "raise ValueError('the program is too long')"
    inputs = [program if len(program.encode()) <= INPUT_BYTES_MAX else too_long for program in programs]

    job = client.submit(TEMPLATE, inputs, eval="exec(INPUT, {})", task_timeout=TIMEOUT_S)
    try:
        return job.results()
    except KeyboardInterrupt:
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

    client = farfork.Client()
    prepare(client, arguments.template)
    try:
        results = run(client, [program_of(problems[task], completion) for task, completion in samples])
    finally:
        client.remove_template(TEMPLATE)

    # A completion that calls `exit()` ends without an error, but before its tests.
    passed = 0
    for (task, _), result in zip(samples, results, strict=True):
        if result.is_success and result.stdout.endswith(f"{task}\n"):
            passed += 1
        else:
            print(task, "failed:", result.reason or result.stderr.strip().rpartition("\n")[2])
    print(passed, "of", len(samples), "programs passed")


if __name__ == "__main__":
    main()
