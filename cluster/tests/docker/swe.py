"""Runs SWE-bench's harness and SWE-ReX. The argument is a Debian image with Python and git."""

import asyncio
import json
import shutil
import subprocess
import sys
from pathlib import Path

from swerex.deployment.docker import DockerDeployment
from swerex.runtime.abstract import BashAction, CreateBashSessionRequest

DOCKERFILE = f"""FROM {sys.argv[1]}
COPY rex /opt/rex
RUN printf '#!/bin/sh\\nPYTHONPATH=/opt/rex exec python3 -m swerex "$@"\\n' >/usr/local/bin/swerex-remote \\
    && chmod +x /usr/local/bin/swerex-remote
WORKDIR /testbed
RUN echo 'def add(a, b): return a - b' >calc.py && git init -q && git add . \\
    && git -c user.name=a -c user.email=a@example.com commit -qm first
"""
EVAL_SCRIPT = """#!/bin/bash
set -uxo pipefail
cd /testbed
: '>>>>> Start Test Output'
python3 -c 'import calc; print("PASSED" if calc.add(2, 3) == 5 else "FAILED", "test_add")'
: '>>>>> End Test Output'
"""


def evaluate(operator):
    """Returns the numbers of completed and of resolved instances, for a patch with this operator."""
    instance = {"instance_id": "calc-1", "image": "calc:1", "repo": "a/calc", "version": "1", "eval_script": EVAL_SCRIPT}
    tests = {"FAIL_TO_PASS": ["test_add"], "PASS_TO_PASS": [], "log_parser": "parse_log_pytest", "eval_type": "pass_and_fail"}
    line = "def add(a, b): return a"
    patch = f"--- a/calc.py\n+++ b/calc.py\n@@ -1 +1 @@\n-{line} - b\n+{line} {operator} b\n"
    Path("dataset.json").write_text(json.dumps([instance | tests]))
    Path("patches.json").write_text(json.dumps([{"instance_id": "calc-1", "model_name_or_path": "m", "model_patch": patch}]))
    run = str(ord(operator))
    arguments = ["--dataset_name", "dataset.json", "--predictions_path", "patches.json", "--run_id", run]
    subprocess.run([sys.executable, "-m", "swebench.harness.run_evaluation", *arguments], check=True)
    report = json.loads(Path(f"m.{run}.json").read_text())
    return report["completed_instances"], report["resolved_instances"]


async def use_a_session():
    deployment = DockerDeployment(image="calc:1", docker_args=["--memory=512m"], startup_timeout=600)
    await deployment.start()
    await deployment.runtime.create_session(CreateBashSessionRequest(startup_timeout=60))
    await deployment.runtime.run_in_session(BashAction(command="export WORD=kept"))
    said = await deployment.runtime.run_in_session(BashAction(command="echo $WORD $PWD"))
    assert said.output.strip() == "kept /testbed", said
    await deployment.stop()


shutil.copytree(Path(sys.prefix, "guest"), "context/rex")
Path("context/Dockerfile").write_text(DOCKERFILE)
subprocess.run(["docker", "build", "-t", "calc:1", "context"], check=True)
assert [evaluate("+"), evaluate("*")] == [(1, 1), (1, 0)]
asyncio.run(use_a_session())
