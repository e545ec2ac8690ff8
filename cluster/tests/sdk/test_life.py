"""The sandbox lifecycle: create, fork, pause, snapshot and kill."""

import json
import os
import subprocess
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from conftest import GATEWAYS, eventually, http
from e2b import (
    BuildException,
    NotFoundException,
    Sandbox,
    SandboxException,
    SandboxQuery,
    SandboxState,
    Secret,
    SecretException,
    Template,
    TemplateException,
)


def farfork(*words: str) -> Any:
    command = [os.environ["FARFORK"], "--socket", os.environ["VOTER_SOCKET"], *words, "--output", "json"]
    return json.loads(subprocess.check_output(command))


def listed(query: SandboxQuery) -> list[str]:
    pages, ids = Sandbox.list(query, limit=2), []
    while pages.has_next:
        ids += [info.sandbox_id for info in pages.next_items()]
    return ids


def counter(box: Sandbox) -> int:
    """Starts a program that keeps its state only in memory."""
    program = box.commands.run("n=40; echo; read more; echo $((n + more))", background=True, stdin=True, timeout=0)
    next(iter(program))
    return int(program.pid)


def adds(box: Sandbox, pid: int, more: int) -> int:
    assert [program.pid for program in box.commands.list()] == [pid]
    program = box.commands.connect(pid)
    box.commands.send_stdin(pid, f"{more}\n")
    return int(program.wait().stdout)


def test_metadata_and_timeouts() -> None:
    metadata = {"a b&c=ü": f"50% + {uuid.uuid4()}"}
    boxes = [Sandbox.create(metadata=metadata) for _ in range(3)]
    assert boxes[0].get_info().metadata == metadata
    assert listed(SandboxQuery(metadata=metadata)) == [box.sandbox_id for box in reversed(boxes)]
    boxes[0].connect(timeout=1)
    boxes[1].set_timeout(1)
    eventually(lambda: not boxes[1].is_running())
    sample = boxes[0].get_metrics()[0]
    assert 0 < sample.mem_used < sample.mem_total and 0 < sample.disk_used < sample.disk_total
    assert [box.kill() for box in boxes] == [True, False, True]
    with pytest.raises(NotFoundException):
        boxes[0].connect()


def test_programs_continue_in_forks(box: Sandbox) -> None:
    pid = counter(box)
    forks = [fork for fork in box.fork(count=2) if isinstance(fork, Sandbox)]
    assert [adds(one, pid, more) for more, one in enumerate([box, *forks])] == [40, 41, 42]
    assert [fork.kill() for fork in forks] == [True, True]


def test_clients_follow_a_move(box: Sandbox) -> None:
    pid = counter(box)
    for node in "node-0", "node-1", "node-0":
        farfork("move", box.sandbox_id, "--on", node)
        assert box.commands.run("echo here").stdout == "here\n"
    assert adds(box, pid, 2) == 42


def test_a_drain_moves_sandboxes(box: Sandbox) -> None:
    pid, drained = counter(box), farfork("move", box.sandbox_id, "--on", "node-1")["node"]
    farfork("node", "drain", "node-1")
    try:
        eventually(lambda: {machine["node"] == drained for machine in farfork("ls")["machines"]} == {False})
    finally:
        farfork("node", "undrain", "node-1")
    assert adds(box, pid, 2) == 42


def test_builds_wait_for_their_quota() -> None:
    def build(name: str) -> bool:
        Template.build(Template().from_base_image().run_cmd(f"sleep 1; echo {name}"), name)
        return Sandbox.delete_snapshot(name)

    farfork("quota", "set", "default", "--builds", "1")
    try:
        with ThreadPoolExecutor() as threads:
            assert all(threads.map(build, ["first", "second"]))
    finally:
        farfork("quota", "rm", "default")


def test_a_template_is_deleted_with_all_its_tagged_builds() -> None:
    def build(name: str) -> str:
        return Template.build(Template().from_base_image().set_envs({"NAME": name}), name).build_id

    builds = {tag: build(f"tool:{tag}") for tag in ("v1", "v2", "v3")}
    assert Template.get_info("tool").build_count == 3
    assert "tool" in [name for info in Template.list().next_items() for name in info.names]
    assert [one.build_id for one in Template.list_builds("tool", tags=["v2"]).next_items()] == [builds["v2"]]

    assert Template.delete("tool:v3")
    assert [one.tag for one in Template.get_tags("tool")] == ["v1", "v2"]

    assert Template.delete("tool")
    assert not Template.exists("tool:v1") and not Template.exists("tool:v2")
    assert not Template.delete("tool")


def test_deleting_a_template_that_no_sdk_has_made_is_refused() -> None:
    with pytest.raises(TemplateException, match="was not made by an SDK"):
        Template.delete("base")
    assert Template.exists("base")


def test_secrets_have_a_placeholder() -> None:
    created = Secret.create("llm-key", "value")
    try:
        for info in created, Secret.get_info("llm-key"), *Secret.list().next_items():
            assert Secret.fill(info) == info.placeholder == "${e2b.secrets.llm-key}"
    finally:
        Secret.destroy("llm-key")

    with pytest.raises(SecretException, match="does not support secrets with a randomized placeholder"):
        Secret.create("hidden", "value", randomized_placeholder=True)
    assert not Secret.exists("hidden")


def test_programs_and_files_survive_pauses(box: Sandbox) -> None:
    pid = counter(box)
    for text in "first", "second":
        box.files.write("note", text)
        assert box.pause() and not box.pause() and not box.is_running()
        assert box.sandbox_id in listed(SandboxQuery(state=[SandboxState.PAUSED]))
        with ThreadPoolExecutor() as threads:
            resumed = threads.map(lambda url: Sandbox.connect(box.sandbox_id, api_url=url), GATEWAYS * 2)
            assert {one.files.read("note") for one in resumed} == {text}
    assert adds(box, pid, 2) == 42


def test_timeout_pauses_and_traffic_resumes() -> None:
    with Sandbox.create(timeout=2, envs={"A": "kept"}, lifecycle={"on_timeout": "pause", "auto_resume": True}) as box:
        eventually(lambda: box.get_info().state == SandboxState.PAUSED)
        assert box.commands.run("echo $A").stdout == "kept\n"


def test_snapshots(box: Sandbox) -> None:
    pid, snapshot = counter(box), box.create_snapshot(name="Counting")
    assert [one.snapshot_id for one in Sandbox.list_snapshots(sandbox_id=box.sandbox_id).next_items()] == [snapshot.snapshot_id]
    for name in snapshot.snapshot_id, snapshot.names[0], "counting":
        with Sandbox.create(name) as child:
            assert adds(child, pid, 2) == 42
    assert Sandbox.delete_snapshot("counting") and not Sandbox.delete_snapshot(snapshot.snapshot_id)
    with pytest.raises(SandboxException, match="has a template called"):
        box.create_snapshot(name="base")


def test_templates_are_built_from_steps(tmp_path: Path) -> None:
    for name in "app/lib/a", "b.txt", "c.txt", "tree/bin/tool", "tree/etc/a":
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(name + " ")
    steps = (
        Template(file_context_path=tmp_path)
        .from_base_image()
        .set_user("builder")
        .set_workdir("srv/new")
        .set_workdir("../app")
        .copy("tree", "/")
        .copy("app", ".")
        .copy("*.txt", "texts/")
        .copy("b.txt", "/opt/new/renamed", mode=0o600)
        .set_envs({"WHERE": 'in "$PWD"'})
        .run_cmd("cat lib/a texts/* /opt/new/renamed >all; echo $WHERE >>all; echo seen in the log")
        .set_start_cmd("touch /dev/shm/started; exec sleep infinity", "test -e /dev/shm/started")
    )
    log: list[str] = []
    built = Template.build(steps, "app:v1", on_build_logs=lambda entry: log.append(entry.message))
    assert "seen in the log" in log and Template.exists("app:v1") and not Template.exists("app")
    route = f"{GATEWAYS[0]}/templates/{built.template_id}/builds/{built.build_id}/logs?limit=2"
    page = json.loads(http(route, b"", "GET", x_api_key=os.environ["E2B_API_KEY"])[1])["logs"]
    assert len(page) == 2 and all(entry["message"] in log for entry in page)
    Template.assign_tags("app:v1", ["best"])
    assert [(one.tag, one.build_id) for one in Template.get_tags("app")] == [("best", built.build_id), ("v1", built.build_id)]
    Template.remove_tags("app", ["best"])
    with Sandbox.create(f"app:{built.build_id}") as box:
        said = box.commands.run("cat all; pgrep -c sleep; stat -c '%U %a' /opt/new/renamed; echo $USER").stdout
        assert said == 'app/lib/a b.txt c.txt b.txt in "/srv/app"\n1\nbuilder 600\nbuilder\n'
        assert [box.commands.run("pwd", user=user).stdout for user in ("root", "user")] == ["/srv/app\n"] * 2
        assert box.commands.run("stat -c %U /usr/bin/tool /etc /srv/new").stdout.split() == ["builder", "root", "builder"]
    log.clear()
    second = Template.build(steps, "app:v1", on_build_logs=lambda entry: log.append(entry.message))
    assert "seen in the log" not in log and sum(line.endswith("(cached)") for line in log) == 9
    with Sandbox.create("app:v1") as box:
        assert box.commands.run("echo $USER; pwd; pgrep -c sleep").stdout == "builder\n/srv/app\n1\n"
    with pytest.raises(BuildException, match="exit status 3"):
        Template.build(Template().from_template("app:v1").run_cmd("exit 3"), "app:v1")
    third = Template.build(Template().from_template("app:v1").run_cmd("echo new >all"), "app:v1")
    with Sandbox.create("app:v1") as box:
        assert box.commands.run("cat all").stdout == "new\n"
    Template.build(Template().from_template("app:v1"), "app:v1", cpu_count=4, memory_mb=1536)
    with Sandbox.create("app:v1") as box:
        assert (box.get_info().memory_mb, box.get_info().cpu_count, box.commands.run("nproc").stdout) == (1536, 4, "4\n")
        assert box.commands.run("echo $USER; cat all; pgrep -c sleep").stdout == "builder\nnew\n1\n"
    with pytest.raises(BuildException, match="cannot connect to 127.0.0.1:1"):
        Template.build(Template().from_image("127.0.0.1:1/none"), "other")
    pinned = f"app:{built.build_id}"
    with Sandbox.create(pinned) as box:
        assert box.commands.run("cat all").stdout.startswith("app/lib/a")
    assert Sandbox.delete_snapshot("app:v1")
    assert Sandbox.delete_snapshot(pinned) and not Sandbox.delete_snapshot(pinned)
    assert Sandbox.delete_snapshot(f"app:{second.build_id}") and Sandbox.delete_snapshot(third.build_id)
