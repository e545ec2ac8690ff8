"""Checks the chart's rules for upgrades, against a stub of the Kubernetes API on loopback."""

import json
import os
import subprocess
import sys
import tempfile
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

CHART = Path(__file__).with_name("farfork")
KINDS = {
    "v1": ["ConfigMap", "Pod", "Secret", "Service", "ServiceAccount"],
    "apps/v1": ["StatefulSet"],
    "policy/v1": ["PodDisruptionBudget"],
}
READY = {"status": {"conditions": [{"type": "Initialized", "status": "True"}, {"type": "Ready", "status": "True"}]}}
UNREADY = {"status": {"conditions": [{"type": "Initialized", "status": "True"}, {"type": "Ready", "status": "False"}]}}
PENDING = {"status": {"phase": "Pending"}}
TERMINATING = {**READY, "metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}

# The voters' pods, the values, and a part of the expected error. `helm template` renders revision 1.
CASES: list[tuple[list[Any], str, str | None]] = [
    ([READY, READY, READY], "cpu=auto", None),
    ([READY, READY, READY], "voters.replicas=5", None),
    ([READY, READY, READY], "voters.replicas=1", "lose its quorum"),
    ([PENDING, READY, UNREADY], "cpu=auto", "not ready: farfork-voter-0, farfork-voter-2."),
    ([READY, None, TERMINATING], "cpu=auto", "not ready: farfork-voter-1, farfork-voter-2."),
    ([PENDING, READY, READY], "forceRevision=1", None),
    ([PENDING, READY, READY], "forceRevision=7", "--set forceRevision=1"),
]


class Api(BaseHTTPRequestHandler):
    objects: dict[str, Any] = {}

    def do_GET(self) -> None:
        found = self.objects.get(self.path.partition("?")[0])
        self.send_response(200 if found else 404)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(found or {}).encode())

    def log_message(self, format: str, *args: Any) -> None:
        pass


def cluster_with(pods: list[Any]) -> dict[str, Any]:
    """Returns the API's responses by path."""
    groups = [{"name": name, "versions": [{"groupVersion": f"{name}/v1", "version": "v1"}]} for name in ("apps", "policy")]
    objects: dict[str, Any] = {
        "/version": {"major": "1", "minor": "34", "gitVersion": "v1.34.0"},
        "/api": {"versions": ["v1"]},
        "/apis": {"groups": groups},
    }
    for version, kinds in KINDS.items():
        resources = [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True} for kind in kinds]
        objects["/api/v1" if version == "v1" else f"/apis/{version}"] = {"groupVersion": version, "resources": resources}

    objects["/apis/apps/v1/namespaces/default/statefulsets/farfork-voter"] = {
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "spec": {"replicas": len(pods), "template": {"spec": {"securityContext": {}}}},
    }
    for index, pod in enumerate(pods):
        if pod:
            objects[f"/api/v1/namespaces/default/pods/farfork-voter-{index}"] = {"apiVersion": "v1", "kind": "Pod", **pod}
    return objects


def main() -> None:
    server = ThreadingHTTPServer(("127.0.0.1", 0), Api)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    command = ["helm", "template", "farfork", str(CHART), "--is-upgrade", "--dry-run=server", "--disable-openapi-validation"]
    command += ["--kube-apiserver", f"http://127.0.0.1:{server.server_port}", "--namespace", "default"]

    with tempfile.TemporaryDirectory() as home:
        environment = {"PATH": os.environ["PATH"], "HOME": home, "KUBECONFIG": os.devnull}
        for pods, values, error in CASES:
            Api.objects = cluster_with(pods)
            helm = subprocess.run([*command, "--set", values], env=environment, capture_output=True, text=True)
            is_expected = helm.returncode == 0 if error is None else helm.returncode != 0 and error in helm.stderr
            if not is_expected:
                sys.exit(f"error: chart: with {values} and the voters {pods}, expected the error {error!r}\n{helm.stderr}")
    print(f"chart: {len(CASES)} upgrades checked")


if __name__ == "__main__":
    main()
