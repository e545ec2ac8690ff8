"""100 tests that each need a fresh PostgreSQL, as `python/examples/postgres_tests` runs them."""

import contextlib
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import shop_tests

from . import docker
from .measurement import Job, Method, start_node, timed
from .options import Options

TARGET = 0.2
BASE_SCRIPT = Path(__file__).parents[2] / "cluster/tests/recipes-base.sh"
BASE = "farfork-bench-debian"
IMAGE = "farfork-bench-shop"
DISK_MIB = 2048

# Debian's wrappers of these programs are Perl scripts, which take longer than a test.
PROGRAMS = "/usr/lib/postgresql/15/bin"
PSQL = f"{PROGRAMS}/psql --quiet --tuples-only --no-align --username=postgres --set=ON_ERROR_STOP=1"
SERVER = f"{PROGRAMS}/postgres --config-file=/etc/postgresql/15/main/postgresql.conf"
IS_READY = "grep -qs ready /var/lib/postgresql/15/main/postmaster.pid"
# `pg_ctl` would notice the server only at its next poll, after 100 ms.
START = f"{SERVER} & until {IS_READY}; do kill -0 $! || exit; sleep 0.005; done"
# Runs each test in a copy of the database. The arguments are the number of tests at once, and the tests.
COPIES = f"""
{START}
python3 -c '
import subprocess, sys
from concurrent.futures import ThreadPoolExecutor

def run(number, test):
    create = f"CREATE DATABASE t{{number}} TEMPLATE shop STRATEGY FILE_COPY;\\n\\\\connect t{{number}}"
    script = f"{{create}}\\n{{test}}\\n\\\\connect postgres\\nDROP DATABASE t{{number}};"
    return subprocess.run("{PSQL}".split(), input=script, stdout=subprocess.PIPE, text=True, check=True).stdout

with ThreadPoolExecutor(int(sys.argv[1])) as threads:
    print(*threads.map(run, range(len(sys.argv)), sys.argv[2:]), sep="", end="")
' "$@"
"""


@contextlib.contextmanager
def prepare(options: Options) -> Iterator[Job]:
    base = download()
    expected = shop_tests.tests()
    tests = list(expected)
    preparation_s: dict[str, float] = {}

    with contextlib.ExitStack() as stack:
        stack.enter_context(docker.image(BASE, "import", base, BASE))
        with timed(preparation_s, "the image"):
            build = ["build", "--network=none", f"--build-arg=BASE={BASE}", f"--tag={IMAGE}", str(shop_tests.CONTEXT)]
            stack.enter_context(docker.image(IMAGE, *build))

        node = stack.enter_context(start_node(options))
        client = node.cluster.client
        with timed(preparation_s, "the template (from the image's files)"), exported(options) as archive:
            sizes = [f"--ram={shop_tests.RAM_MIB}MiB", f"--disk={DISK_MIB}MiB"]
            source = ["--rootfs", str(node.cluster.program.provide(archive)), "--main", shop_tests.MAIN]
            node.call("template", "build", shop_tests.TEMPLATE, *source, *sizes)
        node.cluster.wait_until_idle()

        def on_new_connections() -> list[str]:
            return [result.stdout for result in shop_tests.run(client, tests)]

        def on_open_connections() -> list[str]:
            test = "import database; print(database.query(INPUT, reuse_connection=True))"
            return [result.stdout for result in client.submit(shop_tests.TEMPLATE, tests, eval=test).results()]

        def with_new_clients() -> list[str]:
            job = client.submit(shop_tests.TEMPLATE, tests, command=f'exec {PSQL} --file="$FARFORK_INPUT_FILE" shop')
            return [result.stdout for result in job.results()]

        def close_template() -> None:
            node.close_template(shop_tests.TEMPLATE)

        def in_container(test: str) -> str:
            return docker.call(*docker.RUN, "--user=postgres", IMAGE, "sh", "-c", f"{START}; exec {PSQL} shop", stdin=test)

        def in_copies() -> list[str]:
            command = ["sh", "-c", COPIES, "sh", str(options.at_once), *tests]
            return docker.call(*docker.RUN, "--user=postgres", IMAGE, *command).splitlines(keepends=True)

        methods = [
            node.method("a fork of the server, and a new connection, for each", on_new_connections),
            node.method("a fork of the server and its open connection for each", on_open_connections, "other"),
            node.method("a fork of the server, and a new `psql`, for each", with_new_clients, "other"),
            node.method("a new connection for each, from a closed template", on_new_connections, "other", close_template),
            Method("Docker: a container for each", "docker", lambda: docker.for_each(options, in_container, tests)),
            Method("one server: `CREATE DATABASE ... TEMPLATE` for each", "other", in_copies),
        ]
        yield Job(methods, [f"{value}\n" for value in expected.values()], preparation_s, TARGET)


def download() -> Path:
    """Returns a Debian that has the example's packages, so that its Dockerfile builds without a network."""
    return Path(subprocess.check_output([BASE_SCRIPT, shop_tests.CONTEXT], text=True).strip())


@contextlib.contextmanager
def exported(options: Options) -> Iterator[Path]:
    """Provides the image's files as a tar archive."""
    with tempfile.TemporaryDirectory(dir=options.directory) as directory:
        archive = Path(directory) / "shop.tar"
        container = docker.call("create", IMAGE, "true").strip()
        try:
            docker.call("export", "--output", archive, container)
        finally:
            docker.call("rm", container)
        yield archive
