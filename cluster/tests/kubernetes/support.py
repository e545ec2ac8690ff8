"""Commands against the Kubernetes of lab.sh, and the servers that stand in for its surroundings."""

import http.server
import json
import os
import shlex
import ssl
import subprocess
import threading
import time
import urllib.request
from pathlib import Path

LAB = Path(os.environ["LAB"])
CHART = Path(__file__).resolve().parents[3] / "deploy/helm/farfork"
HOST = "198.18.9.1"
INTERNET = "203.0.113.1"
NODE = {"resources": {"requests": {"cpu": "10m"}, "limits": {"cpu": 1, "memory": "2Gi"}}}
# Where KVM emulates guest kernels, guests would take many minutes to fill their memory.
CPU = "soft" if Path("/sys/module/kvm_pvm").exists() else "auto"
IMAGE = {"repository": "localhost/farfork", "tag": "test"}
VALUES = {"image": IMAGE, "cpu": CPU, "onePodPerHost": False, "voters": NODE, "workers": NODE}


def run(command, stdin=""):
    done = subprocess.run(shlex.split(command), input=stdin, capture_output=True, text=True, timeout=1200)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout.strip()


def wait_until(condition, seconds=400):
    deadline = time.monotonic() + seconds
    while True:
        try:
            result = condition()
            assert result
            return result
        except AssertionError:
            if time.monotonic() > deadline:
                raise
        time.sleep(2)


def get(what):
    return json.loads(run(f"kubectl get {what} --output json"))


def farfork(arguments, pod="farfork-voter-0"):
    return run(f"kubectl exec {pod} -- farfork {arguments}")


def farfork_json(arguments, pod="farfork-voter-0"):
    return json.loads(farfork(f"--output json {arguments}", pod))


def guest(machine, script, pod="farfork-voter-0"):
    return farfork(f"exec {machine} sh -ec {shlex.quote(script)}", pod)


def install(release, settings):
    run(f"helm install {release} {CHART} --values - --set {settings} --wait --timeout 10m", json.dumps(VALUES))


def upgrade(values):
    wait_until(is_rolled_out, 900)
    run(f"helm upgrade farfork {CHART} --reuse-values --values -", json.dumps(values))
    wait_until(is_rolled_out, 900)


def is_rolled_out():
    def is_done(one):
        counts = {one["status"].get(count, 0) for count in ("replicas", "readyReplicas", "updatedReplicas")}
        return counts == {one["spec"]["replicas"]} and one["status"]["observedGeneration"] == one["metadata"]["generation"]

    pods = get("pods")["items"]
    return all(map(is_done, get("statefulsets")["items"])) and not any("deletionTimestamp" in pod["metadata"] for pod in pods)


def address(pod):
    return get(f"pod {pod}")["status"].get("podIP")


def evict(pod):
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
    return run(f"kubectl create --raw /api/v1/namespaces/default/pods/{pod}/eviction --filename -", json.dumps(eviction))


def serve(bind, respond, tls=None):
    """Responds to each request with `respond(path, body)`, until the process exits."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            body = respond(self.path, self.rfile.read(int(self.headers.get("Content-Length", 0))))
            self.send_response(404 if body is None else 200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body or b"")))
            self.end_headers()
            self.wfile.write(body or b"")

        do_POST = do_GET

        def log_message(self, *_):
            pass

    server = http.server.ThreadingHTTPServer(bind, Handler)
    if tls:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()


def serve_custom_metrics():
    """Serves the metrics of pods in the custom metrics API, in place of Prometheus and its adapter."""
    group = "custom.metrics.k8s.io"
    version = f"{group}/v1beta2"

    def respond(path, _):
        match path.split("?")[0].strip("/").split("/"):
            case ["apis", _, _]:
                resource = {"name": "pods/farfork_cluster_workers_wanted", "namespaced": True, "kind": "MetricValueList"}
                return json.dumps({"kind": "APIResourceList", "groupVersion": version, "resources": [resource]}).encode()
            case [*_, "pods", pod, metric]:
                lines = urllib.request.urlopen(f"http://{address(pod)}:7119/metrics", timeout=10).read().decode().splitlines()
                value = next(line.split()[1] for line in lines if line.startswith(f"{metric} "))
                item = {"describedObject": {"kind": "Pod", "name": pod}, "metric": {"name": metric}, "value": value}
                return json.dumps({"kind": "MetricValueList", "apiVersion": version, "items": [item]}).encode()

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(LAB / "certs/apiserver.crt", LAB / "certs/apiserver.key")
    serve(("127.0.0.1", 8443), respond, tls)
    run("kubectl create service externalname metrics --external-name localhost")
    spec = {
        "group": group,
        "version": "v1beta2",
        "groupPriorityMinimum": 1,
        "versionPriority": 1,
        "insecureSkipTLSVerify": True,
    }
    spec["service"] = {"namespace": "default", "name": "metrics", "port": 8443}
    api = {
        "apiVersion": "apiregistration.k8s.io/v1",
        "kind": "APIService",
        "metadata": {"name": f"v1beta2.{group}"},
        "spec": spec,
    }
    run("kubectl create --filename -", json.dumps(api))
