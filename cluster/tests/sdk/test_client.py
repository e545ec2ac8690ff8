"""Tests of farfork's Python client, installed from its wheel, and of `farfork mcp`."""

import asyncio
import errno
import io
import json
import os
import runpy
import signal
import socketserver
import subprocess
import sys
import tarfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any, cast

import farfork
import pytest
from conftest import eventually
from mcp import ClientSession, StdioServerParameters, stdio_client

CHECKOUT = Path(__file__).parents[3]
IGNORE_CASES = json.loads((CHECKOUT / "crates/dockerfile/tests/dockerignore.json").read_bytes())["cases"]
client = farfork.Client()
# `client.test.mts` builds the same steps, which are then cached.
DOCKERFILE = """FROM scratch AS wanted
COPY . /
WORKDIR /app
ARG WORD
RUN --mount=type=secret,id=key echo "$WORD $(busybox wc -c </run/secrets/key)" | busybox tee /built
FROM wanted
RUN exit 3
"""


class FakeNode(socketserver.UnixStreamServer):
    """Records requests. It stands in for a cluster that can reach a registry."""

    def __init__(self, path: Path) -> None:
        super().__init__(str(path), FakeHandler)
        self.client = farfork.Client(path)
        self.requests: list[Any] = []
        self.files: list[str] = []
        self.refusals = 0


class FakeHandler(BaseHTTPRequestHandler):
    server: FakeNode
    # Only then does it respond to `Expect: 100-continue`.
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n" + json.dumps({"machines": [], "networks": [], "lost": ["7"]}).encode())
        self.close_connection = True

    def do_POST(self) -> None:
        request, _, context = self.rfile.read(int(self.headers["Content-Length"])).partition(b"\n")
        self.server.requests.append(json.loads(request))
        if context:
            with tarfile.open(fileobj=io.BytesIO(context)) as archive:
                self.server.files = sorted(entry.name.removeprefix("./") for entry in archive if not entry.isdir())
        responses: dict[str, object] = {
            "/v1/builds": {"done": {"template": "cache.1", "workdir": "/app", "user": "app"}},
            "/v1/forks": {"children": [], "failures": []},
            "/v1/jobs": {"job": {"id": "1"}},
            "/v1/machines/1/exec": {"error": {"code": "GUEST", "message": "denied", "remedy": "", "errno": errno.EACCES}},
        }
        response = responses[self.path]
        if self.server.refusals:
            self.server.refusals -= 1
            response = {"error": {"code": "QUOTA_EXCEEDED", "message": "no room", "remedy": ""}}
        self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n" + json.dumps(response).encode() + b"\n")


@pytest.fixture
def fake(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FakeNode]:
    with FakeNode(tmp_path_factory.mktemp("fake") / "socket") as node:
        threading.Thread(target=node.serve_forever, args=[0.01]).start()
        yield node
        node.shutdown()


def test_programs_files_and_errors() -> None:
    assert not Path(farfork.__file__).is_relative_to(CHECKOUT) and Path(farfork.__file__).with_name("py.typed").exists()
    with client.fork("py", 2, on="node-1", labels={"of": "a test"}) as machines:
        one = machines[0]
        assert client.machines("of=a test") == machines and client.machine(one.id[-8:]) == one
        assert one.run("echo ${#A}; pwd >&2; exit 3", env={"A": "x" * 100_000}, cwd="/tmp", check=False) == farfork.Result(
            3, "100000\n", "/tmp\n"
        )
        assert one.run("kill -9 $$", check=False).status == -9
        lacks_avx = " avx" not in one.run("cat /proc/cpuinfo").stdout
        for command, has_hint in [("kill -ILL $$", lacks_avx), ("exit 132", lacks_avx), ("exit 4", False)]:
            with pytest.raises(farfork.CommandError) as failed:
                one.run(command)
            assert ("--cpu-model x86-64-v3" in str(failed.value)) == has_hint
        one.write("/tmp/a/b", data := os.urandom(200_000))
        assert one.read("/tmp/a/b") == data
        one.run("echo old >owned; chown 7:8 owned; chmod 640 owned")
        one.write("owned", "new", from_cwd=True)
        assert one.read("owned", from_cwd=True) == b"new" and one.run("stat -c %u:%g:%a owned").stdout == "7:8:640\n"
        with pytest.raises(farfork.GuestError) as missing:
            machines[1].read("/tmp/a/b")
        assert missing.value.errno == errno.ENOENT
        with pytest.raises(TypeError):
            one.write("/tmp/a/b", cast(bytes, 5))
        with pytest.raises(farfork.GuestError) as directory:
            one.write("/tmp/a", b"")
        assert directory.value.errno == errno.EISDIR
        assert one.run(["sh", "-c", "echo $#", "sh", *["x" * 100_000] * 12]).stdout == "12\n"
        with pytest.raises(farfork.CommandError, match="ZeroDivisionError"):
            one.eval("1 / 0")
        with pytest.raises(farfork.Error, match="killed after"):
            one.run(["sleep", "600"], timeout=0.2)
        one.pause()
        assert client.paused() == (one,)
        one.resume(on="node-0")
        assert one.read("/tmp/a/b") == data and one.node != machines[1].node
    machines.kill()
    assert not client.machines()
    with pytest.raises(farfork.Error) as refused:
        client.fork("nothing")
    assert refused.value.code == "UNKNOWN_TEMPLATE"


@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGKILL])
def test_the_program_ends_with_its_caller(stop: signal.Signals) -> None:
    with client.fork("py") as (machine,):
        script = f"import farfork; farfork.Client().machine('{machine.id}').run('echo $$ >/tmp/pid; exec sleep 900')"
        restore = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler); "
        with subprocess.Popen([sys.executable, "-c", restore + script], stderr=subprocess.DEVNULL) as caller:
            eventually(lambda: not machine.run("test -s /tmp/pid", check=False).status)
            caller.send_signal(stop)
        eventually(lambda: machine.run("kill -0 $(cat /tmp/pid)", check=False).status)


def test_map_is_interrupted_by_ctrl_c_and_by_a_failure() -> None:
    with client.fork("py") as (machine,):
        sleep = "echo $$ >/tmp/pid; exec sleep 900"
        script = f"""
import farfork, signal
signal.signal(signal.SIGINT, signal.default_int_handler)
farfork.Machines([farfork.Client().machine('{machine.id}')]).map(lambda machine: machine.run({sleep!r}))"""
        with subprocess.Popen([sys.executable, "-c", script], stderr=subprocess.DEVNULL) as caller:
            eventually(lambda: not machine.run("test -s /tmp/pid", check=False).status)
            caller.send_signal(signal.SIGINT)
            assert caller.wait(120)
        eventually(lambda: machine.run("kill -0 $(cat /tmp/pid)", check=False).status)

        commands = iter([sleep, "exit 3"])
        with pytest.raises(farfork.CommandError, match="status 3"):
            farfork.Machines([machine, machine]).map(lambda one: one.run(next(commands)))


def test_eval_times_out_even_if_the_code_ignores_the_interrupt() -> None:
    with client.fork("py") as (machine,):
        with pytest.raises(farfork.Error, match="did not finish"):
            machine.eval("while True: pass", timeout=0.2)
        assert machine.eval("6 * 7") == 42

        machine.eval("import signal, time; signal.signal(signal.SIGINT, signal.SIG_IGN)")
        with pytest.raises(farfork.Error) as raised:
            machine.eval("time.sleep(600)", timeout=0.2)
        assert raised.value.code == "DEADLINE_EXCEEDED"


def test_output_is_only_cut_off_on_request() -> None:
    flood = "head -c $((FARFORK_TASK * 1100000)) /dev/zero | tr '\\0' x"
    with pytest.raises(farfork.IncompleteResultsError, match="task 1") as raised:
        client.submit("py", 2, command=flood).results()
    assert [result.is_whole for result in raised.value.results] == [True, False]

    (result,) = client.submit("py", 1, command="echo long enough", output_limit=4).results()
    assert (result.stdout, result.is_whole) == ("long", False)


def test_a_program_survives_the_pause_that_ends_its_run() -> None:
    with client.fork("py") as (machine,), ThreadPoolExecutor(1) as threads:
        running = threads.submit(machine.run, "echo $$ >/tmp/pid; exec sleep 900")
        eventually(lambda: not machine.run("test -s /tmp/pid", check=False).status)

        machine.pause()
        assert isinstance(running.exception(120), farfork.GuestError)

        machine.resume()
        machine.run("kill -0 $(cat /tmp/pid)")


def test_guest_errors_have_the_errno_that_the_node_reports(fake: FakeNode) -> None:
    with pytest.raises(farfork.GuestError) as raised:
        farfork.Machine(fake.client._api, {"id": "1"}).run("true")
    assert raised.value.errno == errno.EACCES


def test_over_https() -> None:
    with farfork.Client("https://api.farfork.test:7443", token=os.environ["E2B_API_KEY"]).fork("py") as (machine,):
        assert machine.eval("{'a': [1]}") == {"a": [1]}
        machine.write("/tmp/large", data := os.urandom(600_000))
        assert machine.read("/tmp/large") == data

    # The refusal arrives although the node reads none of the content.
    with pytest.raises(farfork.Error) as refused:
        machine.write("/tmp/large", bytes(32 << 20))
    assert refused.value.code in ("ENDED", "UNKNOWN_MACHINE")


@pytest.mark.parametrize("on", ["node-0", "node-1"])
def test_branches_vary_and_the_best_is_kept(on: str) -> None:
    with client.fork("py", on="node-0") as (parent,):
        children = parent.branch(vary={"temperature": [0.2, 0.7], "style": ["a b", None]}, on=on)
        said = children.map(lambda child: child.run('printf %s "$temperature $style"').stdout)
        assert said == ["0.2 a b", "0.2 null", "0.7 a b", "0.7 null"]
        assert (children[0].node == parent.node) == (on == "node-0")
        best = children.keep_best(lambda child: child.varied["temperature"])
        assert best == children[2] and client.machines() == (parent, best)
        with best, best.branch(vary={"style": ["new"]}) as (grandchild,):
            assert grandchild.run("echo $temperature $style").stdout == "0.7 new\n"
            assert grandchild.lineage() == [parent, best, grandchild]
            assert client.machine(grandchild.id).lineage()[-2:] == [best, grandchild]


@pytest.mark.parametrize(
    ("example", "says"),
    [
        ("tree_search", "worth 49 by taking [False, True, "),
        ("shards", "100 tests passed in 100 of 100 shards"),
        ("five_attempts", "// 2]) / 2\nmerged attempt 3 and the test passes"),
    ],
)
def test_examples(example: str, says: str, tmp_path: Path) -> None:
    assert says in subprocess.check_output(
        [sys.executable, CHECKOUT / f"python/examples/{example}.py"], cwd=tmp_path, text=True
    )
    assert not client.machines()


def run_example(name: str, *arguments: str | Path) -> str:
    before = [template.name for template in client.templates()]
    command = [sys.executable, CHECKOUT / f"python/examples/{name}.py", "--template=py", *arguments]
    output = subprocess.check_output(command, text=True)
    assert not client.machines()
    assert [template.name for template in client.templates()] == before
    return output


def test_humaneval_example_counts_only_programs_that_reach_the_end_of_their_tests(tmp_path: Path) -> None:
    problem = {"task_id": "t/0", "prompt": "def f():\n", "entry_point": "f", "test": "def check(f):\n    assert f() == 1"}
    correct = ["return 1", "print('x' * 2_000_000); return 1", "return 1\nimport io, sys; sys.stdout = io.StringIO()"]
    wrong = ["return 2", "raise SystemExit", "import os; os._exit(0)", "return 1" + " " * 40_000, "return 1 # \ud835"]
    samples = [{"task_id": "t/0", "completion": f"    {body}"} for body in correct + wrong]
    (tmp_path / "problems").write_text(json.dumps(problem))
    (tmp_path / "samples").write_text("\ufeff" + "".join(json.dumps(sample) + "\r\n\r\n" for sample in samples))

    output = run_example("humaneval", tmp_path / "problems", tmp_path / "samples")
    assert all(cause in output for cause in ("t/0 failed: AssertionError", "too long", "not valid Unicode")), output
    assert "failed: None" not in output and output.endswith("3 of 8 programs passed\n"), output


def test_large_search_example_finds_the_path_that_replaying_finds() -> None:
    world = runpy.run_path(str(CHECKOUT / "python/examples/world.py"))["World"]

    def score(path: list[int]) -> Any:
        replayed = world(4)
        return [replayed.step(choice) for choice in path][-1]

    path: list[int] = []
    for _ in range(3):
        path = max(([*path, choice] for choice in range(4)), key=score)

    output = run_example("large_search", "--ram-mib=192", "--state-mib=4", "--depth=3")
    assert output == f"score {score(path)} by choosing {path}\n"


def test_history() -> None:
    with client.fork("py", on="node-0") as (parent,):
        parent.write("/note", "base\n")
        saved = parent.checkpoint("base")
        with parent.branch(2) as (one, other):
            for child in (one, other):
                child.write("/note", child.id)
            assert [(change.path, change.change) for change in parent.merge(one).changes] == [("/note", "changed")]
            with pytest.raises(farfork.ConflictError) as raised:
                parent.merge(other)
            assert raised.value.conflicts == {"/note": "content"}
            assert f"-base\n+{one.id}" in parent.diff(saved, patch=True).patch
            other.run("mkdir /empty", user="root")
            with pytest.raises(farfork.IncompleteError) as incomplete:
                other.diff(patch=True)
            assert list(incomplete.value.paths) == ["/empty"] and other.id in incomplete.value.result.patch
            assert one.claim("mail")
            one.record("mail", "sent")
            assert not (lost := other.claim("mail")) and (lost.machine, lost.result) == (one.id, "sent")
            assert parent.rollback() == [] and parent.read("/note") == b"base\n"
            parent.adopt(other)
        assert parent.read("/note") == other.id.encode()
        log = parent.log()
        assert [event.kind for event in log.events] == ["fork", "checkpoint", "branch", "adopt"]
        first, before_adoption = log.checkpoints
        assert first == saved
        client.remove_checkpoint(saved)
        client.remove_checkpoint(before_adoption)
        before = parent.node
        parent.move(on="node-1")
        assert parent.node != before and parent.eval("6 * 7") == 42


def test_mcp() -> None:
    async def agent(session: ClientSession) -> None:
        called = set()

        async def call(tool: str, fails: bool = False, **arguments: object) -> Any:
            called.add(tool)
            said = (await session.call_tool(tool, arguments)).model_dump(by_alias=True)
            assert said["isError"] == fails, said
            return json.loads(said["content"][0]["text"])

        await session.initialize()
        parent = (await call("fork", template="py"))["machines"][0]["id"]
        await call("write_file", machine=parent, path="/tmp/n", text="40")
        ids = [child["id"] for child in (await call("branch", machine=parent, vary={"MORE": ["1", 2]}))["machines"]]
        ran = await call("run", machines=ids, command="echo $(($(cat /tmp/n) + MORE)) | tee /tmp/sum")
        assert [one["stdout"] for one in ran] == ["41\n", "42\n"]
        assert (await call("keep", machine=ids[1]))["killed"] == ids[:1]
        await call("run", machines=ids[1:], command="echo won >/note")
        changes = (await call("diff", machine=ids[1], exclude=["*.pyc"]))["changes"]
        assert [change["path"] for change in changes] == ["/note", "/tmp/sum"]
        assert (await call("merge", machine=ids[1], into=parent, prefer="theirs"))["is_applied"]
        assert [(await call("claim", machine=one, key="mail"))["is_won"] for one in (parent, ids[1])] == [True, False]
        saved = await call("checkpoint", machine=parent, message="merged")
        assert (await call("rollback", machine=parent))["checkpoint"] == saved
        client.remove_checkpoint(saved["id"])
        await call("move", machine=parent)
        adopted, moved, paused, kept = (child["id"] for child in (await call("branch", machine=parent, count=4))["machines"])
        await call("pause", machine=paused)
        await call("adopt", machine=adopted, parent=parent)
        await call("move", machine=moved)
        assert sorted((await call("keep", machine=kept))["killed"]) == sorted([moved, paused])
        await call("kill", machines=[kept])
        log = await call("log", machine=parent)
        assert [event["kind"] for event in log["events"][-3:]] == ["move", "branch", "adopt"]
        (before_adoption,) = log["checkpoints"]
        client.remove_checkpoint(before_adoption["id"])
        await call("pause", machine=ids[1])
        await call("resume", machine=ids[1])
        assert await call("read_file", machine=ids[1], path="/tmp/sum") == "42\n"
        assert (await call("eval", machine=ids[1], code="6 * 7"))["value"] == "42"
        long = await call("eval", machine=ids[1], code="import sys; print('€' * 100_000); print('e', file=sys.stderr)")
        assert (long["stdout"], long["stderr"]) == ("€" * 21_845 + "\n(the rest is left out)", "e\n")
        assert "within 1 s" in (await call("eval", machine=ids[1], code="while True: pass", timeout=1))["error"]
        assert (await call("eval", machine=ids[1], code="1"))["ok"]
        assert [(one["id"], one["parent"]) for one in (await call("list"))["running"]] == [(parent, None), (ids[1], parent)]
        await call("kill", machines=[parent, ids[1]])
        job = await call(
            "job", template="py", command='input=Z; echo "$1" ${input} {index}', inputs=["a; b", "{input}"], wait=0
        )
        results = (await call("job_results", job=job["job"], wait=600))["results"]
        assert [result["stdout"] for result in results] == ["a; b Z {index}\n", "{input} Z {index}\n"]
        job = await call("job", template="py", command="sleep 600", inputs=[""], wait=0)
        assert not job["is_ended"] and await call("cancel_job", job=job["job"])
        assert (await call("create_network", name="agents"))["is_internal"]
        assert "internal" in (await call("create_network", fails=True, name="open", internal=False))["message"]
        assert "internal" in (await call("fork", fails=True, template="py", networks=["open"]))["message"]
        assert "agents" in [network["name"] for network in (await call("list_networks"))["networks"]]
        await call("fork", template="py", on="node-1", networks=["agents"], aliases=["db"])
        joiner = (await call("fork", template="py", on="node-1"))["machines"][0]["id"]
        assert not (await call("set_networks", machine=joiner, networks=["agents"]))["has_way_out"]
        assert "internal" in (await call("set_networks", fails=True, machine=joiner, networks=["open"]))["message"]
        (copy,) = (await call("branch_network", network="agents"))["copies"]
        members = [client.machine(member["machine"]).info() for member in copy["members"]]
        assert "pause" in [member.get("at_end") for member in members]
        assert len((await call("kill_network", network=copy["network"]))["members"]) == 2
        client.machine(joiner).set_networks(["agents"], network=True)
        assert "internet access" in (await call("branch_network", fails=True, network="agents"))["message"]
        checkpoint = await call("checkpoint_network", network="agents")
        assert len((await call("rollback_network", network="agents"))["machines"]) == len(checkpoint["checkpoints"]) == 2
        client.remove_checkpoint(checkpoint["id"])
        for tool in ("pause_network", "resume_network", "move_network", "kill_network"):
            assert len((await call(tool, network="agents"))["members"]) == 2
        await call("remove_network", name="agents")
        assert "template" in (await call("fork", fails=True))["message"]
        assert "name" in (await call("build_template", fails=True))["message"]
        tools = (await session.list_tools()).tools
        assert {tool.name for tool in tools} == called and all(tool.annotations for tool in tools)

    async def connected() -> None:
        server = StdioServerParameters(command=os.environ["FARFORK"], args=["--socket", os.environ["FARFORK_SOCKET"], "mcp"])
        async with stdio_client(server) as streams, ClientSession(*streams) as session:
            await agent(session)

    asyncio.run(connected())
    eventually(lambda: not client.machines())


def test_mcp_follows_the_agreed_version_and_ignores_invalid_notifications() -> None:
    client_info = {"name": "test", "version": "1"}
    hello = {"protocolVersion": "2099-01-01", "capabilities": {}, "clientInfo": client_info}
    messages = [
        {"jsonrpc": "2.0", "id": 1, "method": "initialize", "params": hello},
        {"jsonrpc": "2.0", "method": "notifications/cancelled", "params": 7},
        {"jsonrpc": "2.0", "id": 2, "method": "ping"},
    ]
    lines = "\ufeff" + "".join(json.dumps(message) + "\r\n" for message in messages)

    output = subprocess.check_output([os.environ["FARFORK"], "mcp"], input=lines.encode(), timeout=60)
    initialized, pong = (json.loads(line) for line in output.splitlines())
    assert initialized["result"]["protocolVersion"] == "2025-11-25"
    assert pong["result"] == {}


def test_mcp_batches_versions_progress_and_cancellation() -> None:
    command = [os.environ["FARFORK"], "--socket", os.environ["FARFORK_SOCKET"], "mcp"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:

        def ask(message: object) -> Any:
            assert server.stdout
            print(json.dumps(message), file=server.stdin, flush=True)
            return json.loads(server.stdout.readline())

        def request(id: int, method: str, **params: object) -> object:
            return {"jsonrpc": "2.0", "id": id, "method": method, "params": params}

        def meta(version: str) -> object:
            return {"io.modelcontextprotocol/protocolVersion": version, "io.modelcontextprotocol/clientCapabilities": {}}

        discover = request(1, "server/discover", _meta=meta("2026-07-28"))
        batch = ask([discover, request(2, "tools/list", _meta=meta("2099-01-01")), request(3, "tools/call", name="nothing")])
        assert batch[0]["result"]["resultType"] == "complete"
        assert [response["error"]["code"] for response in batch[1:]] == [-32022, -32602]
        sleeps = {"template": "py", "command": "sleep 600", "inputs": [""], "wait": 600}
        assert ask(request(4, "tools/call", name="job", arguments=sleeps, _meta={"progressToken": 7}))["params"]["progress"]
        eventually(client.machines)
        cancel = {"jsonrpc": "2.0", "method": "notifications/cancelled", "params": {"requestId": 4}}
        assert '"id"' not in server.communicate(json.dumps(cancel) + "\n")[0]
    eventually(lambda: not client.machines())


def test_mcp_kills_the_command_of_a_client_that_has_gone() -> None:
    command = [os.environ["FARFORK"], "--socket", os.environ["FARFORK_SOCKET"], "mcp"]
    with client.fork("py") as (machine,), subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        assert server.stdin and server.stdout
        arguments = {"machines": [machine.id], "command": "echo $$ >/tmp/pid; exec sleep 900", "timeout": 900}
        request = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": {"name": "run", "arguments": arguments}}
        server.stdin.write(json.dumps(request).encode() + b"\n")
        server.stdin.close()
        eventually(lambda: not machine.run("test -s /tmp/pid", check=False).status)
        server.stdout.close()
        eventually(lambda: machine.run("kill -0 $(cat /tmp/pid)", check=False).status)


def test_derived_template_keeps_the_main_process() -> None:
    with pytest.raises(farfork.Error, match="exited with status 3"):
        client.derive_template("derived", "py", "exit 3")
    assert client.derive_template("derived", "py", "echo added > /tmp/added") == "derived"
    with client.fork("derived") as (machine,):
        assert machine.eval("open('/tmp/added').read()") == "added\n"
    client.remove_template("derived")


def test_another_size_is_prepared_once() -> None:
    with pytest.raises(farfork.Error, match="cannot connect to 127.0.0.1:1"):
        client.prepare("docker://127.0.0.1:1/none")
    larger = client.prepare("py", ram=320 << 20)
    assert client.prepare("py", ram=320 << 20) == larger
    with client.fork(larger) as (machine,):
        assert 256 < int(machine.run("free -m | awk '/Mem/ { print $2 }'").stdout) <= 320 and machine.eval("6 * 7") == 42


def test_names_and_variables() -> None:
    with client.fork("py", name="one", env={"A": "a b"}) as (one,):
        assert one.name == client.machine("one").name == "one" and client.machine("one") == one
        with pytest.raises(farfork.Error) as refused:
            one.branch(name="one")
        assert refused.value.code == "NAME_TAKEN"
        with one.branch(name="two", env={"B": "b"}) as (two,):
            two.pause()
            assert [client.paused_machine(given) for given in ("two", "default/two", two.id, two.id[-8:])] == [two] * 4
            for given in "one", "other/two":
                with pytest.raises(farfork.Error, match="not found"):
                    client.paused_machine(given)
            client.paused_machine("two").resume()
            assert client.machine("two").run("echo $A $B").stdout == "a b b\n"


def test_first_command() -> None:
    with client.fork("py", 2, env={"A": "a"}, command="echo $A; echo e >&2; exit 3") as machines:
        assert [machine.result for machine in machines] == [farfork.FirstResult(3, "a\n", "e\n")] * 2
        with machines[0].branch(vary={"C": [1, 2]}, env={"B": "b"}, command="echo $A $B $C") as children:
            assert [child.result for child in children] == [farfork.FirstResult(0, f"a b {c}\n", "") for c in (1, 2)]
        for vary in None, {"C": [1]}:
            with machines[0].branch(vary=vary, command=["sleep", "600"], timeout=0.2) as (slow,):
                assert slow.result and slow.result.timed_out and slow.result.status
            with machines[0].branch(vary=vary, command=["nothing"]) as (failed,):
                assert failed.result and failed.result.status == 125 and "nothing" in failed.result.stderr


def test_forks_and_jobs_of_another_size_and_forks_of_checkpoints() -> None:
    with client.fork("py", ram=320 << 20, memory_limit=200 << 20, labels={"of": "a test"}) as (machine,):
        about = machine.info()
        assert (about["template"], about["labels"]) == ("py", {"of": "a test"})
        assert (about["memory_bytes"], about["limit_bytes"]) == (320 << 20, 200 << 20)
        machine.write("/note", "saved")
        saved = machine.checkpoint()
        for source in saved, saved.id[-8:]:
            with client.fork(source) as (copy,):
                assert copy.read("/note") == b"saved"
        client.remove_checkpoint(saved)
    (result,) = client.submit("py", 1, command="free -m | awk '/Mem/ { print $2 }'", ram=320 << 20).results()
    assert int(result.stdout) > 256
    eventually(lambda: not client.machines())


def test_requests_for_container_images(fake: FakeNode) -> None:
    image, login = "docker://registry.test/app", ("registry.test", "ann", "password")
    credentials = {"registry.test": {"user": "ann", "secret": "password"}}
    fake.refusals = 1
    fake.client.fork(image, vcpus=2, disk=1 << 30, login=login, pull=True, tenant="red", wait=60, memory_limit=1 << 20)
    refused, build, fork = fake.requests
    sizes = {"vcpus": 2, "disk_bytes": 1 << 30}
    assert refused == build == {"from": {"image": image}, **sizes, "credentials": credentials, "pull": True, "tenant": "red"}
    assert (fork["from"], fork["tenant"], fork["limit_bytes"]) == ({"template": "cache.1"}, "red", 1 << 20)
    assert fork["terms"]["labels"] == {"farfork.template": image}

    fake.client.submit(
        image, 1, command="true", memory_limit=1 << 20, node_labels={"zone": "a"}, max_parallel=2, output_limit=9
    )
    build, job = fake.requests[-2:]
    assert build["start"] == {"no_command": True} and "memory_bytes" not in build
    assert (job["template"], job["workdir"], job["user"]) == ("cache.1", "/app", "app")
    assert (job["memory_bytes"], job["labels"]) == (1 << 20, {"zone": "a"})
    assert (job["max_parallel"], job["output_limit_bytes"]) == (2, 9)

    fake.client.build_template("app", image, login=[login], cpu_model="x86-64-v2", warm="true", network=True, timeout=2)
    build = fake.requests[-1]
    assert (build["name"], build["credentials"], build["cpu_model"]) == ("app", credentials, "x86-64-v2")
    assert build["pull"] and build["no_cache"] and build["start"]["network"] and build["start"]["deadline_ms"] == 2000


def test_dockerfile_builds_in_both_clients(tmp_path: Path) -> None:
    (tmp_path / "bin").mkdir()
    with client.fork("py") as (machine,):
        (tmp_path / "bin/busybox").write_bytes(machine.read("/usr/bin/busybox"))
    (tmp_path / "bin/busybox").chmod(0o755)
    (tmp_path / "bin/sh").symlink_to("busybox")
    (tmp_path / "Dockerfile").write_text(DOCKERFILE, "utf-8-sig", newline="\r\n")
    (tmp_path / ".dockerignore").write_text("*\n!bin\n", "utf-16", newline="\r\n")
    options: dict[str, Any] = {"build_args": {"WORD": "word"}, "secrets": {"key": "12345"}, "ram": 128 << 20, "disk": 256 << 20}
    log = io.StringIO()
    assert client.build_template("built", context=tmp_path, target="wanted", log=log, **options) == "built"
    assert "==> " in log.getvalue() and "\nword 5\n" in log.getvalue()
    assert [template.name for template in client.templates()] == ["built", "py"]
    with client.fork("built", command="busybox cat /built; test ! -e /Dockerfile") as (machine,):
        assert machine.result == farfork.FirstResult(0, "word 5\n", "")
    client.remove_template("built")
    with pytest.raises(farfork.Error, match="Dockerfile:7.*status 3"):
        asyncio.run(farfork.AsyncClient().build_template("built", context=tmp_path, **options))


def test_template_is_derived_with_another_size() -> None:
    assert client.build_template("larger", "py", ram=320 << 20, warm="echo added >/added") == "larger"
    with client.fork("larger") as (machine,):
        assert machine.eval("open('/added').read()") == "added\n" and machine.info()["memory_bytes"] == 320 << 20
    client.remove_template("larger")
    with pytest.raises(TypeError, match="need an image or a Dockerfile"):
        client.build_template("larger", "py", cpu_model="x86-64-v2")


def packed(fake: FakeNode, directory: Path, names: list[str], rules: bytes) -> list[str]:
    """Returns the files that a build sends from a context with these files."""
    context = directory / "context"
    context.mkdir(exist_ok=True)
    for name in names:
        (context / name).parent.mkdir(parents=True, exist_ok=True)
        (context / name).touch()
    (directory / "Dockerfile").write_text("FROM scratch\n")
    (directory / "Dockerfile.dockerignore").write_bytes(rules)

    fake.client.build_template("app", context=context, dockerfile=directory / "Dockerfile")
    return fake.files


@pytest.mark.parametrize("case", IGNORE_CASES, ids=lambda case: case["name"])
def test_dockerignore(case: dict[str, Any], fake: FakeNode, tmp_path: Path) -> None:
    if "invalid_line" in case:
        with pytest.raises(ValueError, match=f"dockerignore:{case['invalid_line']}: invalid pattern"):
            packed(fake, tmp_path, [], case["rules"].encode())
    else:
        assert packed(fake, tmp_path, case["excluded"] + case["kept"], case["rules"].encode()) == sorted(case["kept"])


def test_the_ignore_file_of_a_dockerfile_takes_precedence_and_pipes_are_left_out(fake: FakeNode, tmp_path: Path) -> None:
    (tmp_path / "context").mkdir()
    (tmp_path / "context/.dockerignore").write_text("**")
    os.mkfifo(tmp_path / "context/pipe")
    assert packed(fake, tmp_path, ["a", "b"], b"b") == [".dockerignore", "a"]


def test_encodings_of_an_ignore_file(fake: FakeNode, tmp_path: Path) -> None:
    for encoding in "utf-8", "utf-16-le", "utf-16-be":
        assert packed(fake, tmp_path, ["é", "kept"], "\ufeffé\r\n".encode(encoding)) == ["kept"]

    for rules, message in [
        ("é\n".encode("latin-1"), "dockerignore is not valid UTF-8"),
        (b"\xff\xfea\0b", "dockerignore is not valid UTF-16"),
        ("secret\n".encode("utf-16-le"), "dockerignore:1: .* NUL"),
        ("a\n".encode("utf-32"), "dockerignore:1: .* NUL"),
    ]:
        with pytest.raises(ValueError, match=message):
            packed(fake, tmp_path, [], rules)


def test_default_address_follows_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def address(contexts: str) -> str:
        (tmp_path / "farfork/config.toml").write_text(contexts)
        with pytest.raises(farfork.Error) as raised:
            farfork.Client().machines()
        return raised.value.message.partition(f"{tmp_path}/")[2].partition(":")[0]

    # The default socket of root is outside the test's directory.
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    for name in "FARFORK_SOCKET", "FARFORK_CONFIG":
        monkeypatch.delenv(name, raising=False)
    for name in "XDG_RUNTIME_DIR", "XDG_CONFIG_HOME":
        monkeypatch.setenv(name, str(tmp_path))
    (tmp_path / "farfork").mkdir()
    default = "farfork/farfork.sock"
    up = f"\ufeffcurrent = 'farfork-up'\r\n[contexts.farfork-up]\r\nsocket = '{tmp_path}/up'\r\n"
    assert address(up) == "up"
    assert address(up.replace("farfork-up", "other")) == address(up + "token = unquoted") == default
    (tmp_path / "named.toml").write_text(up.replace("/up'", "/named'"))
    monkeypatch.setenv("FARFORK_CONFIG", str(tmp_path / "named.toml"))
    assert address(up) == "named"
    (tmp_path / default).touch()
    assert address(up) == default
    monkeypatch.setenv("FARFORK_SOCKET", str(tmp_path / "given"))
    assert address(up) == "given"


def test_rate_limits() -> None:
    with client.fork("py", disk_rate=1 << 20) as (machine,):
        assert machine.info()["rate_limits"]["disk_bytes_per_second"] == 1 << 20
    with pytest.raises(farfork.Error, match="at least"):
        client.submit("py", 1, command="true", network_rate=1)


def test_private_networks() -> None:
    assert client.create_network("back", internal=True).is_internal
    with client.fork("py", name="store", join=["back"], aliases=["db"]) as (member,):
        assert member.private_address and member.private_address in member.run("busybox nslookup -type=a db").stdout
        assert client.machine("store").private_address == member.private_address
        (network,) = client.networks()
        assert network.members == [farfork.NetworkMember(member.id, "store", ["db"], member.private_address, member.node)]
        with pytest.raises(farfork.Error) as refusal:
            client.remove_network("back")
        assert refusal.value.code == "NETWORK_IN_USE"

    client.remove_network("back")
    assert client.networks() == []


def test_groups() -> None:
    client.create_network("shop", internal=True)
    with client.fork("py", on="node-1", join=["shop"], aliases=["db"]) as (db,), client.fork("py", on="node-1") as (app,):
        app.set_networks(["shop"], aliases=["app"])
        db.write("/tmp/row", "first")

        (copy,) = client.branch_network("shop", on="node-0")
        assert copy["db"].node != db.node and copy["db"].read("/tmp/row") == b"first"
        assert app.private_address and copy["app"].private_address == app.private_address
        with pytest.raises(KeyError):
            copy["cache"]
        client.kill_network(copy.network)

        assert client.pause_network("shop")["db"].node is None
        assert client.resume_network("shop", on="node-1")["db"] == db
        assert client.move_network("shop", "node-0")["app"].node == copy["app"].node

        checkpoint = client.checkpoint_network("shop", "seeded")
        db.write("/tmp/row", b"second")
        assert client.rollback_network("shop", checkpoint) == [] and db.read("/tmp/row") == b"first"
        client.remove_checkpoint(checkpoint)
        assert app.log().checkpoints == db.log().checkpoints == []

        saved = client.snapshot_network("shop", "seeded")
        assert sorted(saved.services) == ["app", "db"] and client.network_snapshots() == [saved]
        (forked,) = client.fork_network_snapshot("seeded")
        assert forked["db"].read("/tmp/row") == b"first"
        client.kill_network(forked.network)
        client.remove_network_snapshot("seeded")

        app.set_networks([])
        assert app.private_address is None

    client.remove_network("shop")


def test_aliases_apply_to_all_joined_networks(fake: FakeNode) -> None:
    fake.client.fork("py", join=[], aliases=[])
    fake.client.fork("py", join=["a", "b"], aliases=["db"], allow=["example.com"])
    plain, joined = (request["terms"] for request in fake.requests)
    assert plain["networks"] == []
    assert joined["networks"] == [{"name": "a", "aliases": ["db"]}, {"name": "b", "aliases": ["db"]}]

    with pytest.raises(ValueError, match="aliases need join"):
        fake.client.fork("py", aliases=["db"])
    with pytest.raises(TypeError, match="must be lists"):
        fake.client.fork("py", join="back")  # type: ignore[arg-type]


def test_volumes(tmp_path: Path) -> None:
    (tmp_path / "input").write_text("21")
    assert client.create_volume("numbers", tmp_path, size=(31 << 20) + 1).size == 32 << 20
    with pytest.raises(farfork.Error, match="already exists"):
        client.create_volume("numbers", tmp_path)
    with pytest.raises(ValueError, match="empty file"):
        client.create_volume("nothing", "/dev/null")
    with client.fork("py", volumes=["numbers:/n"]) as (writer,):
        writer.run("echo 42 >/n/input")
        assert [volume.writer for volume in client.volumes()] == [writer.id]
        writer.detach_volumes()
        assert [volume.writer for volume in client.volumes()] == [None]
        writer.attach_volumes("numbers:/again:ro")
        assert writer.run("cat /again/input").stdout == "42\n"
    job = client.submit("py", 2, command="cat /n/input", volumes=["numbers:/n:ro"])
    assert [result.stdout for result in job.results()] == ["42\n"] * 2
    client.remove_volume("numbers")
    assert client.volumes() == []


@pytest.mark.parametrize("listing", ["machines", "networks"])
def test_listing_warns_of_a_lost_node(fake: FakeNode, listing: str) -> None:
    with pytest.warns(UserWarning, match="node 7 is lost"):
        assert not getattr(fake.client, listing)()
