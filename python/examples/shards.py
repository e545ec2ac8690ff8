"""Runs a test suite in 100 shards. The repository is copied and imported once, and each shard runs in its own machine.

farfork template build py --rootfs python --ram 192MiB --main 'python3 /usr/lib/farfork/main.py'
python3 shards.py [DIRECTORY WITH UNITTEST TESTS]
"""

import sys
import uuid
from pathlib import Path

import farfork

SHARDS = 100
# Each sample test fails if another one has already run in the same machine.
SAMPLE = "import os, unittest\nclass Alone(unittest.TestCase):\n" + "".join(
    f"    def test_{number}(self): os.mkdir('/tmp/mine')\n" for number in range(SHARDS)
)
WARM_UP = """
import os, sys, unittest
os.chdir("/srv/repository")

def flat(suite):
    return [test for part in suite for test in flat(part)] if isinstance(suite, unittest.TestSuite) else [suite]

tests = flat(unittest.defaultTestLoader.discover("."))

def shard(number, of):
    result = unittest.TextTestRunner(sys.stdout).run(unittest.TestSuite(tests[number::of]))
    assert result.wasSuccessful()
    return result.testsRun
"""

files = {"test_sample.py": SAMPLE.encode()}
for top in map(Path, sys.argv[1:]):
    files = {
        str(path.relative_to(top)): path.read_bytes() for path in top.rglob("*") if path.is_file() and ".git" not in path.parts
    }

client, warm = farfork.Client(), f"shards-{uuid.uuid4().hex}"
with client.fork("py", lifetime=600) as (machine,):
    for name, content in files.items():
        machine.write(f"/srv/repository/{name}", content)
    machine.eval(WARM_UP)
    machine.snapshot(warm)
try:
    results = client.submit(warm, SHARDS, eval=f"shard(INDEX, {SHARDS})", retries=0).results()
finally:
    client.remove_template(warm)

failed = [result for result in results if not result.is_success]
for result in failed:
    print(f"shard {result.task}: {result.stdout or result.detail or result.reason}")
print(f"{sum(int(result.value or 0) for result in results)} tests passed in {SHARDS - len(failed)} of {SHARDS} shards")
sys.exit(bool(failed))
