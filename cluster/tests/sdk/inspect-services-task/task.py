"""An Inspect task with two services that needs no model: its solver fetches each sample's input from the second."""

from inspect_ai import Task, task
from inspect_ai.dataset import Sample
from inspect_ai.scorer import includes
from inspect_ai.solver import Generate, Solver, TaskState, solver
from inspect_ai.util import sandbox

FETCH = "import sys, urllib.request; print(urllib.request.urlopen(sys.argv[1]).read().decode())"


@solver
def fetch() -> Solver:
    async def solve(state: TaskState, generate: Generate) -> TaskState:
        result = await sandbox().exec(["python3", "-c", FETCH, f"http://server:8000/{state.input_text}"])
        assert result.success, result.stderr
        state.output.completion = result.stdout
        return state

    return solve


@task
def services() -> Task:
    # Each sample has a server of its own, under the same name.
    samples = [
        Sample(input="answer", target="42"),
        Sample(input="given", target="second", files={"server:/app/given": "second"}),
    ]
    return Task(dataset=samples, solver=fetch(), scorer=includes(), sandbox=("docker", "compose.yaml"))
