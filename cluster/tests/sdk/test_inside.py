"""Programs, files and code in a sandbox."""

import base64
import hashlib
import io
import random
import time
import zipfile
from concurrent.futures import ThreadPoolExecutor

import e2b_code_interpreter
import pytest
from conftest import eventually, http
from e2b import (
    AuthenticationException,
    CommandExitException,
    FilesystemEventType,
    NotFoundException,
    PtySize,
    Sandbox,
    SandboxNotRunningException,
    TimeoutException,
)

# Draws a random number once it is signalled and the generator has been reseeded, or after a minute.
DRAWS_IN_A_THREAD = """
import threading, time
def draw(state):
    while not os.path.exists("go"):
        time.sleep(0.1)
    until = time.monotonic() + 60
    while random.getstate() == state and time.monotonic() < until:
        time.sleep(0.1)
    with open("drawing", "w") as file:
        print(random.random(), file=file)
    os.rename("drawing", "drawn")
threading.Thread(target=draw, args=[random.getstate()], daemon=True).start()
"""


def wheel() -> bytes:
    with zipfile.ZipFile(content := io.BytesIO(), "w") as archive:
        archive.writestr("late.py", "ANSWER = 42")
        archive.writestr("late-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: late\nVersion: 1\n")
        archive.writestr("late-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        archive.writestr("late-1.dist-info/RECORD", "")
    return content.getvalue()


def test_commands_have_a_user_variables_and_a_status() -> None:
    with Sandbox.create(envs={"A": "of\nall", "B": "of all"}) as box:
        ran = box.commands.run('echo "$USER $PWD $A $B $E2B_SANDBOX_ID"; sudo id -u >&2', envs={"B": "öwn"})
        assert (ran.stdout, ran.stderr) == (f"user /home/user of\nall öwn {box.sandbox_id}\n", "0\n")
        assert (
            box.commands.run("type -P git curl python >/dev/null && echo $UID $PWD", user="root", cwd="/etc").stdout
            == "0 /etc\n"
        )
        with pytest.raises(CommandExitException) as failed:
            box.commands.run("exit 7")
        assert failed.value.exit_code == 7
        with pytest.raises(AuthenticationException):
            box.commands.run("true", user="nemo")
        with pytest.raises(TimeoutException):
            box.commands.run("sleep 600", timeout=1)
        eventually(lambda: not box.commands.list())


def test_output_streams_and_any_client_can_write_stdin(box: Sandbox) -> None:
    first = box.commands.run("echo ready; wc -c", background=True, stdin=True)
    assert next(iter(first))[0] == "ready\n"
    first.disconnect()
    other = Sandbox.connect(box.sandbox_id).commands
    assert [program.pid for program in other.list()] == [first.pid]
    again = other.connect(first.pid)
    other.send_stdin(first.pid, "x" * 3_000_000)
    other.close_stdin(first.pid)
    assert again.wait().stdout == "3000000\n"
    assert not other.kill(first.pid)


def test_input_streams_to_a_command_in_another_shell(box: Sandbox) -> None:
    counter = box.commands.run("echo $0; wc -c", background=True, stdin=True, shell=["/bin/sh", "-c"])
    box.commands.stream_input(counter.pid, ["x" * 100_000, b"\0", "ü"])
    box.commands.close_stdin(counter.pid)
    assert counter.wait().stdout == "/bin/sh\n100003\n"

    with pytest.raises(NotFoundException):
        box.commands.stream_input(counter.pid, ["late"])


def test_command_of_a_killed_sandbox_reports_it(box: Sandbox) -> None:
    sleeper = box.commands.run("sleep 600", background=True, timeout=0)
    box.kill()

    with pytest.raises(SandboxNotRunningException):
        sleeper.wait()
    with pytest.raises(SandboxNotRunningException):
        box.commands.run("true")


def test_background_process_can_print_after_its_command_exits(box: Sandbox) -> None:
    box.commands.run("(until [ -e stop ]; do echo; sleep 0.05; done; echo; touch stopped) &")
    box.files.write("stop", "")
    eventually(lambda: box.files.exists("stopped"))


def test_client_that_does_not_read_blocks_no_others(box: Sandbox) -> None:
    lazy = box.commands.run("read; head -c 24000000 /dev/zero", background=True, stdin=True, timeout=0)
    eager = box.commands.connect(lazy.pid, timeout=240)
    box.commands.send_stdin(lazy.pid, "\n")
    assert len(eager.wait().stdout) == 24_000_000


def test_more_commands_at_once_than_a_machine_has_streams(box: Sandbox) -> None:
    with ThreadPoolExecutor(80) as threads:
        assert list(threads.map(lambda number: int(box.commands.run(f"echo {number}").stdout), range(80))) == list(range(80))


def test_terminals(box: Sandbox) -> None:
    terminal, seen = box.pty.create(PtySize(rows=24, cols=80)), bytearray()
    box.pty.resize(terminal.pid, PtySize(rows=30, cols=101))
    box.pty.send_stdin(terminal.pid, b"stty size; exit\n")
    assert terminal.wait(on_pty=seen.extend).exit_code == 0 and b"30 101" in seen


def test_files(box: Sandbox) -> None:
    data = random.Random(7).randbytes(6_000_000)
    assert box.files.write("a b/ü.bin", data).path == "/home/user/a b/ü.bin"
    box.files.write("packed", io.BytesIO(data), gzip=True)
    assert box.commands.run("md5sum <packed").stdout.split()[0] == hashlib.md5(data).hexdigest()
    assert box.files.read("a b/ü.bin", format="bytes") == data
    box.files.write_files([{"path": "a b/1", "data": ""}, {"path": "a b/c/ä", "data": "2"}])
    assert [entry.name for entry in box.files.list("a b", depth=2)] == ["1", "c", "ä", "ü.bin"]
    moved = box.files.rename("a b/c/ä", "/tmp/two")
    assert (moved.size, moved.owner, moved.permissions) == (1, "user", "-rw-r--r--")
    box.files.rename("a b", "/tmp/a b")
    assert not box.files.exists("a b") and box.files.rename("/tmp/a b", "a b").owner == "user" and box.files.exists("a b/1")
    assert box.files.make_dir("new") and not box.files.make_dir("new")
    box.files.remove("a b")
    assert not box.files.exists("a b")
    with pytest.raises(NotFoundException):
        box.files.read("a b/1")


def test_watch(box: Sandbox) -> None:
    watcher = box.files.watch_dir(".")
    box.commands.run("echo >seen; rm seen")
    kinds = [FilesystemEventType.CREATE, FilesystemEventType.WRITE, FilesystemEventType.REMOVE]
    assert [(event.name, event.type) for event in watcher.get_new_events()] == [("seen", kind) for kind in kinds]
    assert watcher.get_new_events() == []
    watcher.stop()


def test_signed_url_is_scoped_and_expires(box: Sandbox) -> None:
    assert http(box.upload_url("one"), b"content", content_type="application/octet-stream")[0] == 200
    url = box.download_url("one", use_signature_expiration=5)
    assert http(url) == (200, b"content")
    end = url.rpartition("signature_expiration=")[2]
    for forged in url.replace("path=one", "path=two"), url.replace(end, f"{end}0"), url.rpartition("&")[0]:
        assert http(forged)[0] == http(forged, e2b_sandbox_id=box.sandbox_id)[0] == 401
    assert http(url, b"written")[0] == 401
    time.sleep(max(0, int(end) - time.time()) + 0.01)
    assert http(url)[0] == http(url, e2b_sandbox_id=box.sandbox_id)[0] == 401


def test_run_code() -> None:
    with e2b_code_interpreter.Sandbox.create(envs={"A": "of all"}) as box:
        ran = box.run_code("import os, random; x = 6\nprint(os.environ['A'])\n!echo $$B >&2\nx * 7", envs={"B": "own"})
        assert (ran.text, "".join(ran.logs.stdout), ran.logs.stderr, ran.error) == ("42", "of all\n", ["own\n"], None)
        assert "<td>6</td>" in (box.run_code("import pandas; pandas.DataFrame({'x': [x]})").results[0].html or "")
        plot = box.run_code("import matplotlib.pyplot as plt; plt.plot([1, x]); plt.show()").results[0]
        assert base64.b64decode(plot.png or "").startswith(b"\x89PNG")
        error = box.run_code("1 / 0").error
        assert error and error.name == "ZeroDivisionError" and "1 / 0" in error.traceback
        with pytest.raises(TimeoutException):
            box.run_code("while True: pass", timeout=2)
        box.run_code(DRAWS_IN_A_THREAD)
        forks = [fork for fork in box.fork(count=2) if not isinstance(fork, Exception)]
        # No cell has run in the forks yet.
        assert (
            len({fork.commands.run("touch go; until [ -e drawn ]; do sleep 0.1; done; cat drawn").stdout for fork in forks})
            == 2
        )
        drawn = {fork.run_code("x + random.random()").text for fork in forks}
        assert all([fork.kill() for fork in forks]) and len(drawn) == 2 and all(str(one).startswith("6.") for one in drawn)
        box.files.write("/code/late-1-py3-none-any.whl", wheel())
        box.commands.run("pip install --no-index --no-compile /code/late-1-py3-none-any.whl", timeout=300)
        assert box.run_code("import late; late.ANSWER").text == "42"
        other = box.create_code_context(cwd="/tmp")
        assert box.run_code("import os; os.getcwd(), 'x' in dir()", context=other).text == "('/tmp', False)"
        assert box.run_code("os._exit(1)", context=other).error and box.run_code("1", context=other).text == "1"
        box.remove_code_context(other)
        assert box.run_code("echo $A", language="bash").logs.stdout == ["of all\n"]
