"""Checks the chart's rules for upgrades, against a stub of the Kubernetes API on loopback."""

import json
import os
import re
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

LOG_FORMAT = int(re.findall(r'farfork-log-format: "(\d+)"', (CHART / "Chart.yaml").read_text())[0])
STOP = "kubectl -n default delete statefulset farfork-voter farfork-worker --cascade=foreground"
BOTH = ["voter", "worker"]

# The installed chart's version and recorded log format, the roles that have a StatefulSet, and a part of the expected error.
FORMAT_CASES: list[tuple[str, int | None, list[str], str | None]] = [
    ("1.1.0", LOG_FORMAT, BOTH, None),
    ("1.0.0", None, BOTH, None if LOG_FORMAT == 7 else STOP),
    ("0.1.0", None, BOTH, STOP),
    ("1.1.0", LOG_FORMAT - 1, ["voter"], STOP),
    ("1.1.0", LOG_FORMAT - 1, ["worker"], STOP),
    ("1.1.0", LOG_FORMAT - 1, [], None),
    ("1.1.0", LOG_FORMAT + 1, [], "use a newer chart"),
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


def cluster_with(pods: list[Any], version: str, log_format: int | None, roles: list[str]) -> dict[str, Any]:
    """Returns the API's responses by path."""
    groups = [{"name": name, "versions": [{"groupVersion": f"{name}/v1", "version": "v1"}]} for name in ("apps", "policy")]
    objects: dict[str, Any] = {
        "/version": {"major": "1", "minor": "34", "gitVersion": "v1.34.0"},
        "/api": {"versions": ["v1"]},
        "/apis": {"groups": groups},
    }
    for api, kinds in KINDS.items():
        resources = [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True} for kind in kinds]
        objects["/api/v1" if api == "v1" else f"/apis/{api}"] = {"groupVersion": api, "resources": resources}

    objects["/api/v1/namespaces/default/configmaps/farfork"] = {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"labels": {"app.kubernetes.io/version": version}},
        "data": {} if log_format is None else {"log-format": str(log_format)},
    }
    for role in roles:
        objects[f"/apis/apps/v1/namespaces/default/statefulsets/farfork-{role}"] = {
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

        def check(case: str, values: str, error: str | None) -> None:
            helm = subprocess.run([*command, "--set", values], env=environment, capture_output=True, text=True)
            is_expected = helm.returncode == 0 if error is None else helm.returncode != 0 and error in helm.stderr
            if not is_expected:
                sys.exit(f"error: chart: with {values} and {case}, expected the error {error!r}\n{helm.stderr}")

        for pods, values, error in CASES:
            Api.objects = cluster_with(pods, "1.1.0", LOG_FORMAT, BOTH)
            check(f"the voters {pods}", values, error)

        for version, log_format, roles, error in FORMAT_CASES:
            Api.objects = cluster_with([READY, READY, READY], version, log_format, roles)
            # Forcing a revision must not get past this check.
            check(f"version {version}, log format {log_format} and the roles {roles}", "forceRevision=1", error)

    print(f"chart: {len(CASES) + len(FORMAT_CASES)} upgrades checked")


if __name__ == "__main__":
    main()
