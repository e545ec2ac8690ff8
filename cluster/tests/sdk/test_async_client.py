"""Tests of farfork's asyncio client, and of events, quotas, usage and secrets in both Python clients."""

import asyncio
import contextlib
import errno
import io
import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path

import conftest
import farfork
import pytest
from farfork._compat import time_limit

client, blocking = farfork.AsyncClient(), farfork.Client()
pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture(autouse=True)
def no_machines() -> None:
    """The machines of an earlier test's job may outlive its results."""
    conftest.eventually(lambda: not blocking.machines())


@pytest.fixture
def one_machine_quota() -> Iterator[None]:
    blocking.set_quota("default", machines=1)
    yield
    blocking.set_quota("default")


async def eventually(condition: Callable[[], Awaitable[object]]) -> None:
    async with time_limit(120):
        while not await condition():
            await asyncio.sleep(0.05)


@contextlib.asynccontextmanager
async def proxy(path: Path) -> AsyncIterator[None]:
    """Relays a Unix socket to the node. At the end of the block, it breaks all connections."""
    writers = []

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        while piece := await reader.read(1 << 16):
            writer.write(piece)

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        from_node, to_node = await asyncio.open_unix_connection(os.environ["FARFORK_SOCKET"])
        await asyncio.gather(copy(reader, to_node), copy(from_node, writer), return_exceptions=True)

    server = await asyncio.start_unix_server(relay, path)
    yield
    server.close()
    for writer in writers:
        writer.transport.abort()


def test_both_clients_have_the_same_methods() -> None:
    for name in "Client", "Machine", "Machines", "Job":
        methods = [{one for one in dir(getattr(farfork, kind)) if one[0] != "_"} for kind in (name, f"Async{name}")]
        assert methods[0] == methods[1]


async def test_ambiguous_placeholders_are_refused() -> None:
    code = "[f'{index}' for index in 'ab']"
    with pytest.raises(farfork.Error, match="own variable"):
        blocking.submit("py", 1, eval=code)
    with pytest.raises(farfork.Error, match="own variable"):
        await client.submit("py", 1, eval=code)


async def test_programs_files_and_errors() -> None:
    threads = set(threading.enumerate())
    async with await client.fork("py", 2, on="node-0", labels={"of": "a test"}) as machines:
        one = machines[0]
        assert set(await client.machines("of=a test")) == set(machines) and await client.machine(one.id[-8:]) == one
        ran = await one.run("echo ${#A}; pwd >&2; exit 3", env={"A": "x" * 100_000}, cwd="/tmp", check=False)
        assert ran == farfork.Result(3, "100000\n", "/tmp\n")
        assert (await one.run("kill -9 $$", check=False)).status == -9
        await one.write("/tmp/a b/c&d+", data := os.urandom(600_000))
        assert await one.read("/tmp/a b/c&d+") == data == blocking.machine(one.id).read("/tmp/a b/c&d+")
        await one.write("relative", "here", from_cwd=True)
        assert (await one.run("cat relative")).stdout == "here" and await one.read("relative", from_cwd=True) == b"here"
        assert await one.read(f"/proc/{await one.start(['sleep', '600'])}/comm") == b"sleep\n"
        assert await one.eval("print('€') or {'a': [1]}", stdout=(printed := io.StringIO())) == {"a": [1]}
        assert printed.getvalue() == "€\n"
        with pytest.raises(farfork.GuestError) as missing:
            await machines[1].read("/tmp/a b/c&d+")
        assert missing.value.errno == errno.ENOENT
        with pytest.raises(farfork.GuestError, match="nothing"):
            await one.run(["nothing"])
        with pytest.raises(farfork.CommandError, match="ZeroDivisionError"):
            await one.eval("1 / 0")
        with pytest.raises(farfork.Error, match="killed after"):
            await one.run(["sleep", "600"], timeout=0.2)
        with pytest.raises(farfork.Error, match="did not finish"):
            await one.eval("while True: pass", timeout=0.2)
    assert not await client.machines() and set(threading.enumerate()) <= threads
    with pytest.raises(farfork.Error) as refused:
        await farfork.AsyncClient("/nonexistent").machines()
    assert refused.value.code == "UNREACHABLE"


@pytest.mark.parametrize("on", ["node-0", "node-1"])
async def test_cancellation_kills_the_program_and_interrupts_code(on: str) -> None:
    remote = farfork.AsyncClient("https://api.farfork.test:7443", token=os.environ["E2B_API_KEY"])
    async with await remote.fork("py", on=on) as (machine,):

        async def succeeds(command: str) -> bool:
            return not (await machine.run(command, check=False)).status

        program = asyncio.create_task(machine.run(["sleep", "600"]))
        code = asyncio.create_task(machine.eval("open('/tmp/began', 'w').close()\nwhile True: __import__('time').sleep(0.1)"))
        await eventually(lambda: succeeds("pidof sleep && test -e /tmp/began"))
        assert program.cancel() and code.cancel()
        await eventually(lambda: succeeds("! pidof sleep"))
        assert await machine.eval("6 * 7", timeout=60) == 42 and program.cancelled() and code.cancelled()


async def test_branches_and_groups() -> None:
    async with await client.fork("py", on="node-0") as (parent,):
        children = await parent.branch(vary={"temperature": [0.2, 0.7]}, on="node-1")
        sleeping = asyncio.Event()

        async def fail_or_sleep(child: farfork.AsyncMachine) -> None:
            if child == children[0]:
                await sleeping.wait()
                await child.run("exit 3")
            sleeping.set()
            await child.run("sleep 600")

        async def score(child: farfork.AsyncMachine) -> float:
            return float((await child.run("echo $temperature")).stdout)

        with pytest.raises(farfork.CommandError, match="status 3"):
            await asyncio.wait_for(children.map(fail_or_sleep), 120)
        async with await children.keep_best(score) as best:
            assert best.varied == {"temperature": 0.7} and await client.machines() == (parent, best)
            assert await best.lineage() == [parent, best]


async def test_names_variables_and_first_command() -> None:
    async with await client.fork("py", name="parent", env={"A": "a"}, command="echo $A") as (parent,):
        assert parent.name == "parent" and parent.result == farfork.FirstResult(0, "a\n", "")
        async with await parent.branch(vary={"C": [1, 2]}, env={"B": "b"}, command="echo $A $B $C") as children:
            assert [child.result for child in children] == [farfork.FirstResult(0, f"a b {c}\n", "") for c in (1, 2)]
        await parent.pause()
        await (await client.paused_machine("parent")).resume(on="node-0")
        await parent.move(on="node-1")
        assert await client.machine("parent") == parent


async def test_volumes_and_jobs(tmp_path: Path) -> None:
    (tmp_path / "input").write_text("21")
    (tmp_path / "large").write_bytes(bytes(8 << 20))
    await client.create_volume("async", tmp_path, size=32 << 20)
    with pytest.raises(farfork.Error, match="already exists"):
        await client.create_volume("async", tmp_path)
    job = await client.submit("py", [1, 2], eval="INPUT * int(open('/n/input').read())", volumes=["async:/n:ro"])
    assert [result.value for result in await job.results()] == ["21", "42"]
    await client.remove_volume("async")
    with pytest.raises(farfork.Error, match="cannot connect to 127.0.0.1:1"):
        await client.prepare("docker://127.0.0.1:1/none")


async def test_private_networks() -> None:
    network = await client.create_network("async")
    assert not network.is_internal and await client.networks() == [network]

    (member,) = await client.fork("py")
    await member.set_networks(["async"], aliases=["db"])
    (copy,) = await client.branch_network("async")
    assert copy["db"] != member and copy["db"].private_address == member.private_address
    for name in (copy.network, "async"):
        await client.kill_network(name)

    await client.remove_network("async")
    with pytest.raises(farfork.Error) as refusal:
        await client.fork("py", join=["async"])
    assert refusal.value.code == "UNKNOWN_NETWORK"


async def test_events_resume_after_a_broken_connection(tmp_path: Path) -> None:
    path, after = tmp_path / "socket", await client.event_position()
    stream = farfork.AsyncClient(path).events(after, types="machine")
    blocking_stream = farfork.Client(path).events(after, types=["machine"])

    async def next_of_both() -> farfork.ClusterEvent:
        event, other = await asyncio.wait_for(asyncio.gather(anext(stream), asyncio.to_thread(next, blocking_stream)), 120)
        assert event == other
        return event

    async with proxy(path):
        (machine,) = await client.fork("py", labels={"of": "events"})
        started = await next_of_both()
    assert (started.type, started.machine, started.labels) == ("machine.started", machine.id, {"of": "events"})
    waiting = asyncio.create_task(next_of_both())
    await machine.kill()
    async with proxy(path):
        ended = await waiting
    assert (ended.type, ended.machine) == ("machine.ended", machine.id)
    assert list(blocking.events(after, types="machine", follow=False)) == [started, ended]
    await stream.aclose()
    blocking_stream.close()
    with pytest.raises(farfork.Error, match="cannot connect"):
        await anext(farfork.AsyncClient(path).events())


@pytest.mark.usefixtures("one_machine_quota")
async def test_a_fork_waits_for_its_quota_and_is_counted() -> None:
    label = os.urandom(4).hex()
    async with await client.fork("py", labels={label: "a"}) as (first,):
        (quota,) = (one for one in await client.quotas() if one.tenant == "default")
        assert quota.limits["machines"] == quota.used["machines"] == 1
        with pytest.raises(farfork.Error) as refused:
            blocking.machine(first.id).branch(wait=0.1)
        assert refused.value.code == "QUOTA_EXCEEDED"
        waiting = asyncio.create_task(client.fork("py", labels={label: "b"}, wait=120))
        assert not (await asyncio.wait([waiting], timeout=0.5))[0]
    await (await waiting).kill()
    usage = {row.value: row for row in await client.usage(label=label, tenant="default")}
    assert usage["a"].starts == usage["b"].starts == 1 and usage["a"].machine_seconds > 0.5
    assert blocking.usage(until="2000-01-01") == []


async def test_secrets() -> None:
    stored = blocking.set_secret("key", "first", hosts="api.farfork.test")
    replaced = await client.set_secret("key", "second", hosts=["*.farfork.test"], header="X-Key")
    assert (stored.hosts, stored.prefix) == (["api.farfork.test"], "Bearer ")
    assert (replaced.id, replaced.version, replaced.prefix) == (stored.id, 2, "") and await client.secrets() == [replaced]
    await client.remove_secret("key")
    assert blocking.secrets() == []
