"""The programs that are timed.

Every engine runs a command with `sh -ec`, as root, in the empty directory `WORK` on its disk. The output depends on the work
and not on the CPU, and must equal that of an untimed run on the host. `rootfs.py` puts the input files into `INPUTS`.
"""

WORK = "/var/tmp/work"
INPUTS = "/opt/bench"
ENVIRONMENT = {"PATH": "/usr/local/bin:/usr/bin:/usr/sbin", "HOME": WORK, "LANG": "C.UTF-8", "OPENBLAS_NUM_THREADS": "1"}

COMMANDS = {
    "loop": "python3 -c 'print(sum(i * i % 7 for i in range(3_000_000)))'",
    "import": """python3 -c 'import json, asyncio, unittest; print(json.dumps(asyncio.__all__ + tuple(unittest.__all__)))'""",
    "pandas": """python3 -c '
import numpy, pandas
numbers = numpy.random.default_rng(1).integers(0, 1 << 30, 1_000_000)
frame = pandas.DataFrame({"key": numbers % 1000, "value": numbers})
print(frame.groupby("key")["value"].sum().max())'""",
    # Small integers make the product exact, with or without fused multiply-add.
    "numpy": """python3 -c '
import numpy
matrix = numpy.random.default_rng(1).integers(0, 100, (1200, 1200)).astype(float)
print((matrix @ matrix).sum())'""",
    "pip": f"""
pip install --quiet --no-index --ignore-installed --root-user-action ignore --prefix out {INPUTS}/setuptools-*.whl
find out -name '*.pyc' | wc -l""",
    "git": """
cd /usr/lib/python3.11
cp -r asyncio email encodings http json logging multiprocessing unittest xml "$HOME"
cd
git init --quiet
git add .
git write-tree""",
    "shell": "for number in $(seq 200); do /bin/echo $number; done >numbers; cksum numbers",
    "xz": f"xz --threads=1 <{INPUTS}/data >data.xz; cksum data.xz",
    "pytest": f"cp {INPUTS}/test_all.py .; python3 -m pytest --quiet >log; grep -o '100 passed' log",
    "gcc": f"gcc -O2 -c {INPUTS}/zlib/trees.c; cksum trees.o",
    "node": """node -e '
let record = {id: 0, name: "farfork", tags: ["a", "b", "c"], position: {x: 1.5, y: 2}};
for (let round = 0; round < 100000; round++) {
    record = JSON.parse(JSON.stringify(record));
    record.id += round;
}
console.log(JSON.stringify(record))'""",
}

DOWNLOAD_MIB = 256
DISK_MIB = 1024
# The content is not zeros, which a disk could skip.
WRITE_DISK = f"""python3 -c '
import os
block = os.urandom(1 << 20)
file = open("data", "wb", 0)
print(sum(file.write(block) for _ in range({DISK_MIB})))
os.fsync(file.fileno())'"""


def download(address: str, port: int) -> str:
    return f"""python3 -c '
import socket
server = socket.create_connection(("{address}", {port}))
block = bytearray(1 << 20)
print(sum(iter(lambda: server.recv_into(block), 0)), block[0])
server.close()'"""
