"""An Inspect task that needs no model: its solver runs each sample's input in the sandbox."""

from inspect_ai import Task, task
from inspect_ai.dataset import Sample
from inspect_ai.scorer import includes
from inspect_ai.solver import Generate, Solver, TaskState, solver
from inspect_ai.util import sandbox


@solver
def shell() -> Solver:
    async def solve(state: TaskState, generate: Generate) -> TaskState:
        result = await sandbox().exec(["bash", "-c", state.input_text])
        state.output.completion = result.stdout + result.stderr
        state.metadata["build"] = await sandbox().read_file("/app/build-id")
        return state

    return solve


@task
def commands() -> Task:
    samples = [
        Sample(input="python3 -c 'print(sum(map(int, open(\"numbers.txt\"))))'", target="42"),
        Sample(input="echo $PWD $(cat /tmp/given)", target="/app given", files={"/tmp/given": "given"}),
        # Each sample has a sandbox of its own.
        Sample(input="mkdir /first && test ! -e /tmp/given && echo alone", target="alone"),
    ]
    return Task(dataset=samples, solver=shell(), scorer=includes(), sandbox=("e2b", "Dockerfile"))
