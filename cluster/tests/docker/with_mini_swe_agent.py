"""Solves a task with mini-swe-agent. The engine must have a BusyBox image named `box`."""

import subprocess
import time

from minisweagent.agents.default import DefaultAgent
from minisweagent.environments.docker import DockerEnvironment
from minisweagent.models.test_models import DeterministicModel, make_output

commands = ["echo 42 >/answer", "echo COMPLETE_TASK_AND_SUBMIT_FINAL_OUTPUT; cat /answer"]
model = DeterministicModel(outputs=[make_output("", [{"command": command}]) for command in commands])
environment = DockerEnvironment(image="box", interpreter=["sh", "-c"])

result = DefaultAgent(model, environment, system_template="", instance_template="{{task}}").run("Answer.")
assert result["submission"] == "42\n", result

environment.cleanup()
while subprocess.check_output(["docker", "ps", "--all", "--quiet"]):
    time.sleep(0.1)
