"""Runs the programs of HumanEval, each in a machine of its own that is forked from a warm interpreter.

pip download --no-deps human-eval==1.0.3 && unzip -j human_eval-*.whl '*/HumanEval.jsonl.gz'
python3 humaneval.py HumanEval.jsonl.gz                   # the reference solutions
python3 humaneval.py HumanEval.jsonl.gz samples.jsonl     # a model's, as lines with `task_id` and `completion`
"""

import argparse
import gzip
import json
from pathlib import Path

import farfork

TEMPLATE = "humaneval"
# Every fork finds these modules loaded.
IMPORTS = "import collections, copy, hashlib, itertools, math, random, re, string, typing"
TIMEOUT_S = 60


def read_lines(path: Path) -> list[dict[str, str]]:
    content = path.read_bytes()
    text = (gzip.decompress(content) if path.suffix == ".gz" else content).decode("utf-8-sig")
    return [json.loads(line) for line in text.split("\n") if line.strip()]


def program_of(problem: dict[str, str], completion: str) -> str:
    """Returns a program that prints the task's ID if the completion passes its tests."""
    ending = f"check({problem['entry_point']})\nprint({problem['task_id']!r})\n"
    return f"{problem['prompt']}{completion}\n{problem['test']}\n{ending}"


def prepare(client: farfork.Client, base: str = "python") -> None:
    with client.fork(base) as (machine,):
        machine.eval(IMPORTS)
        machine.snapshot(TEMPLATE)


def run(client: farfork.Client, programs: list[str]) -> list[farfork.TaskResult]:
    return client.submit(TEMPLATE, programs, eval="exec(INPUT, {})", task_timeout=TIMEOUT_S).results()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("problems", type=Path)
    parser.add_argument("samples", type=Path, nargs="?")
    parser.add_argument("--template", default="python", help="a template with a warm Python interpreter")
    arguments = parser.parse_args()

    problems = {problem["task_id"]: problem for problem in read_lines(arguments.problems)}
    if arguments.samples:
        samples = [(sample["task_id"], sample["completion"]) for sample in read_lines(arguments.samples)]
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
