"""A search over a process that holds 1 GiB, as `python/examples/large_search.py` runs it."""

import contextlib
import json
import subprocess
import tempfile
from collections.abc import Iterator
from functools import partial

import large_search
from large_search import CHOICES, DEPTH, STATE_MIB, WORLD

from . import docker
from .measurement import Job, Method, start_node, timed
from .options import Options

TIME_TARGET = 0.1
MEMORY_TARGET = 1 / 3

# Each program below follows the text of `world.py`, and runs in a container.

# Creates the state again, and takes the steps that its arguments name.
REPLAY = f"""
import sys
world = World({STATE_MIB})
for choice in sys.argv[1:]:
    world.step(int(choice))
print(world.score)
"""
# Loads the state from the file in its first argument, and takes one step. Then saves the state if its input names a file.
LOAD_AND_SAVE = f"""
import pickle, sys
if sys.argv[1]:
    with open(sys.argv[1], "rb") as file:
        world = pickle.load(file)
else:
    world = World({STATE_MIB})
print(world.step(int(sys.argv[2])), flush=True)

if name := sys.stdin.read():
    with open(name, "wb") as file:
        pickle.dump(world, file, protocol=5)
"""
# Tries each step in a child process, and then repeats the best one itself.
FORK = f"""
import json, os
world = World({STATE_MIB})
path = []
for _ in range({DEPTH}):
    pipes = []
    for choice in range({CHOICES}):
        reader, writer = os.pipe()
        if os.fork() == 0:
            os.write(writer, b"%d" % world.step(choice))
            os._exit(0)
        pipes.append(reader)

    scores = [int(os.read(reader, 32)) for reader in pipes]
    for _ in pipes:
        os.wait()
    path.append(scores.index(max(scores)))
    world.step(path[-1])
print(json.dumps([path, world.score]))
"""

Answer = tuple[list[int], int]


@contextlib.contextmanager
def prepare(options: Options) -> Iterator[Job]:
    preparation_s: dict[str, float] = {}
    with contextlib.ExitStack() as stack:
        with timed(preparation_s, "the image"):
            image = stack.enter_context(docker.python_image(options))
        answer = search_with_processes(image)

        node = stack.enter_context(start_node(options))
        with timed(preparation_s, "the template"):
            large_search.prepare(node.cluster.client)

        # The search does not use the template from which its own was made. The node would close it only after a minute.
        node.cluster.client.remove_template("python")
        node.cluster.wait_until_idle()

        methods = [
            node.method("a branch for each step", partial(large_search.search, node.cluster.client)),
            Method("Docker: a container for each step, which replays", "docker", partial(search_by_replaying, options, image)),
            Method("Docker: a container for each step, which loads", "docker", partial(search_by_loading, options, image)),
            Method("not isolated: `fork()` in one container", "other", partial(search_with_processes, image)),
        ]
        yield Job(methods, answer, preparation_s, TIME_TARGET, MEMORY_TARGET)


def search_by_replaying(options: Options, image: str) -> Answer:
    def replay(path: list[int]) -> str:
        return docker.call(*docker.RUN, image, "python3", "-c", WORLD + REPLAY, *map(str, path))

    path: list[int] = []
    for _ in range(DEPTH):
        scores = list(map(int, docker.for_each(options, replay, [[*path, choice] for choice in range(CHOICES)])))
        path.append(scores.index(max(scores)))
    return path, max(scores)


def search_by_loading(options: Options, image: str) -> Answer:
    """Only the best container of a level saves its state, so all of them run at once."""
    path: list[int] = []
    saved = ""
    with tempfile.TemporaryDirectory(dir=options.directory) as directory:
        command = ["docker", *docker.RUN, f"--volume={directory}:/states", image, "python3", "-c", WORLD + LOAD_AND_SAVE]
        for level in range(DEPTH):
            containers = [start([*command, saved, str(choice)]) for choice in range(CHOICES)]
            scores = [read_score(container) for container in containers]
            path.append(scores.index(max(scores)))

            saved = "/states/best" if level + 1 < DEPTH else ""
            for choice, container in enumerate(containers):
                send_input(container, saved if choice == path[-1] else "")
            if any([container.wait() for container in containers]):
                raise RuntimeError("a container has failed")
    return path, max(scores)


def search_with_processes(image: str) -> Answer:
    path, score = json.loads(docker.call(*docker.RUN, image, "python3", "-c", WORLD + FORK))
    return path, score


def start(command: list[str]) -> subprocess.Popen[str]:
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def read_score(container: subprocess.Popen[str]) -> int:
    assert container.stdout
    return int(container.stdout.readline())


def send_input(container: subprocess.Popen[str], text: str) -> None:
    assert container.stdin
    container.stdin.write(text)
    container.stdin.close()
