"""The life of one release, in order. `make test-kubernetes` runs it inside lab.sh."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from support import (
    CHART,
    CPU,
    HOST,
    INTERNET,
    LAB,
    address,
    evict,
    farfork,
    farfork_json,
    get,
    guest,
    install,
    is_rolled_out,
    run,
    serve,
    serve_custom_metrics,
    upgrade,
    wait_until,
)

COUNTERS = [f"counter-{number}" for number in range(5)]
# The number is in the shell's memory, so only the same process can continue the file.
COUNT = "mkdir -p /data; (i=0; while sleep 1; do i=$((i+1)); echo $i >>/data/count; done) >/dev/null 2>&1 </dev/null &"
CHECK = "a=$(wc -l </data/count); while b=$(wc -l </data/count); [ $a = $b ]; do sleep 0.2; done; seq $b >/tmp/all"


def assert_counting():
    for counter in COUNTERS:
        guest(counter, f"{CHECK}; head -n $b /data/count | cmp /tmp/all")


def restarts():
    pods = get("pods --selector app.kubernetes.io/name=farfork")["items"]
    return sum(pod["status"]["containerStatuses"][0]["restartCount"] for pod in pods)


def workers():
    return get("statefulset farfork-worker")["status"].get("readyReplicas")


def reaches(machine, host, port, pod="farfork-voter-0"):
    return guest(machine, f"nc -w 3 {host} {port} -e true && echo yes || echo no", pod) == "yes"


def test_install_forms_a_cluster_that_fits_its_pods():
    install("farfork", "workers.replicas=1")
    run("helm test farfork")
    nodes = farfork_json("node ls")["nodes"]
    assert sorted(node["votes"] for node in nodes) == [False, True, True, True]
    assert {(node["capacity"]["memory_bytes"], node["capacity"]["cpu_millis"]) for node in nodes} == {(1536 << 20, 1000)}
    run("kubectl exec farfork-worker-0 -- sh -c 'test ! -e /var/run/secrets -a ! -e /etc/farfork/secrets/ca-passphrase'")


def test_user_connects_through_the_service():
    added = run("kubectl exec farfork-voter-0 -- sh -c 'farfork user add ann --level submit 2>&1'")
    token, authority = (re.search(pattern, added)[0] for pattern in (r"ffuser_\w+", r"--authority \w+"))
    client = "kubectl exec -i farfork-worker-0 -- env -u FARFORK_SOCKET FARFORK_CONFIG=/tmp/ann.toml farfork"
    run(f"{client} context add k8s --url https://farfork.default.svc:7118 {authority} --token-file -", token)
    assert "ann" in run(f"{client} --context k8s whoami")


def test_guests_reach_the_internet_and_dns_but_not_kubernetes():
    serve((INTERNET, 80), lambda _, body: body)
    machine = farfork("fork base --network --on farfork-worker-0 -q")
    guest(machine, f"seq 100000 >/tmp/sent; wget -qO- --post-file /tmp/sent http://{INTERNET}/ | cmp /tmp/sent")
    assert "198.18.11.1" in guest(machine, "nslookup -type=a kubernetes.default.svc.cluster.local")
    assert reaches(machine, INTERNET, 80)
    pods = [(address(pod), 7119) for pod in ("farfork-voter-1", "farfork-worker-0")]
    for host, port in [("198.18.11.1", 443), (HOST, 6443), (HOST, 10250), *pods]:
        run(f"kubectl exec farfork-worker-0 -- timeout 10 bash -c ': </dev/tcp/{host}/{port}'")
        assert not reaches(machine, host, port)
    farfork(f"kill {machine}")


def test_machine_that_runs_out_of_memory_ends_alone():
    bystander = farfork("fork base --on farfork-worker-0 -q")
    machine = farfork("fork base --memory-limit 24MiB --on farfork-worker-0 -q")
    with pytest.raises(AssertionError):
        guest(machine, "dd if=/dev/zero of=/dev/null bs=80M count=1000")
    wait_until(lambda: "OOM" in farfork(f"show {machine}"), 30)
    # Together these write more than the pod's limit.
    large = farfork("fork base --ram 1GiB -n 3 --on farfork-worker-0 -q").split()
    for one in large:
        guest(one, "dd if=/dev/zero of=/dev/null bs=850M >/dev/null 2>&1 </dev/null &")
    wait_until(lambda: any("OOM" in farfork(f"show {one}") for one in large))
    guest(bystander, "true")
    assert restarts() == 0
    farfork("kill --all")


def test_upgrade_eviction_and_scaling_lose_no_machine_and_no_result():
    farfork("volume create home --size 64MiB")
    for counter, node in zip(COUNTERS, ["worker-0", "worker-0", "voter-0", "voter-1", "voter-2"], strict=True):
        farfork(f"fork base --name {counter} --network --on farfork-{node}" + " -v home:/data" * (counter == COUNTERS[0]))
        guest(counter, COUNT)
    # Tasks ask how long to take, so that the job lasts as long as the disruptions. Without retries, none may be interrupted.
    seconds = [b"20"]
    serve((INTERNET, 81), lambda *_: seconds[0])
    task = f"sleep $(wget -qO- http://{INTERNET}:81/) && echo result-{{index}}"
    job = farfork(f"run base -n 300 --max-parallel 8 --retries 0 --network --detach -q -- sh -c '{task}'")

    def addresses():
        return {node["address"] for node in farfork_json("node ls")["nodes"]}

    before = addresses()
    upgrade({"podAnnotations": {"revision": "2"}})
    assert not before & addresses()
    assert_counting()

    for counter in COUNTERS[:2]:
        farfork(f"move {counter} --on farfork-worker-0")
    evict("farfork-worker-0")
    wait_until(is_rolled_out)
    assert_counting()

    upgrade({"workers": {"replicas": 3}})
    for number, counter in enumerate(COUNTERS):
        farfork(f"move {counter} --on farfork-worker-{1 + number % 2}")
    upgrade({"workers": {"replicas": 1}})
    assert_counting()

    assert "running" in farfork("job ls")
    seconds[0] = b"0"
    wait_until(lambda: "running" not in farfork("job ls"))
    assert sorted(map(int, re.findall(r"result-(\d+)", farfork(f"--output json job results {job}")))) == list(range(300))
    assert restarts() == 0


def test_quorum_is_protected_and_a_killed_voter_returns():
    with pytest.raises(AssertionError, match="lose its quorum"):
        run(f"helm upgrade farfork {CHART} --reuse-values --set voters.replicas=1")
    wait_until(lambda: evict("farfork-voter-1"))
    with pytest.raises(AssertionError, match="disruption budget"):
        evict("farfork-voter-2")
    with pytest.raises(AssertionError, match="not ready: farfork-voter-1"):
        run(f"helm upgrade farfork {CHART} --reuse-values")
    wait_until(is_rolled_out)

    before = address("farfork-voter-1")
    container = get("pod farfork-voter-1")["status"]["containerStatuses"][0]["containerID"].split("/")[-1]
    run(f"ctr --namespace k8s.io tasks kill --signal KILL {container}")
    run("kubectl delete pod farfork-voter-1 --force --grace-period 0")
    wait_until(lambda: address("farfork-voter-1") not in (None, before) and is_rolled_out())
    assert sum(node["votes"] and node["life"] == "up" for node in farfork_json("node ls", "farfork-voter-1")["nodes"]) == 3
    assert_counting()


def test_workers_follow_the_metric():
    serve_custom_metrics()
    upgrade({"workers": {"autoscaling": {"enabled": True, "maxReplicas": 2, "scaleDownAfterSeconds": 0}}})
    job = farfork("run base -n 200 --memory-limit 128MiB --detach -q -- sleep 900")
    wait_until(lambda: workers() == 2)
    farfork(f"job cancel {job}")
    wait_until(lambda: workers() == 1 and is_rolled_out())


def set_certificate(name):
    run(f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN={name} -keyout {LAB}/tls.key -out {LAB}/tls.crt")
    secret = run(f"kubectl create secret tls tls --cert {LAB}/tls.crt --key {LAB}/tls.key --dry-run=client --output json")
    run("kubectl apply --filename -", secret)


def test_gateway_certificates_backups_and_open_ranges():
    set_certificate("first.test")
    upgrade(
        {
            "https": {"tlsSecret": "tls"},
            "gateway": {"enabled": True, "tlsSecret": "tls"},
            "guestNetwork": {"open": ["198.18.0.0/16"]},
            "backups": {"schedule": "* * * * *", "destination": "/backups/all"},
            "extraVolumes": [{"name": "backups", "hostPath": {"path": str(LAB / "backups"), "type": "DirectoryOrCreate"}}],
            "extraVolumeMounts": [{"name": "backups", "mountPath": "/backups"}],
        }
    )
    api, gateway = (get(f"service {name}")["spec"]["clusterIP"] for name in ("farfork", "farfork-gateway"))
    assert reaches(COUNTERS[0], gateway, 443) or reaches(COUNTERS[0], api, 7118)
    assert not reaches(COUNTERS[0], "198.18.11.1", 443) and not reaches(COUNTERS[0], HOST, 6443)
    set_certificate("renewed.test")
    curl = f"curl -sS --cacert {LAB}/tls.crt --resolve renewed.test:443:{gateway} --resolve renewed.test:7118:{api}"
    wait_until(lambda: run(f"{curl} -f -w %{{http_code}} https://renewed.test/health"))
    wait_until(lambda: run(f"{curl} -w %{{http_code}} https://renewed.test:7118/v1/node").endswith("401"))
    wait_until(lambda: "lastSuccessfulTime" in get("cronjob farfork-backup")["status"])
    wait_until(lambda: "volume 1" in farfork("backup verify /backups/all"))
    assert_counting()


def leftovers():
    processes = [line for line in run("ps -eo comm,stat").splitlines() if line.split()[0] in ("farfork", "exe", "tini")]
    rules = [line for line in run("iptables-save").splitlines() + run("nft list tables").splitlines() if "farfork" in line]
    cgroups = [path for path, _, _ in os.walk("/sys/fs/cgroup") if "farfork" in path or "k8s.io/" in path]
    return processes + rules + cgroups + list(Path("/run/netns").iterdir()) + get("pods")["items"]


def test_uninstall_leaves_only_data_and_a_new_install_continues():
    farfork(f"snapshot {COUNTERS[1]} kept")
    farfork(f"move {COUNTERS[0]} --on farfork-worker-0")
    assert leftovers()
    run("helm uninstall farfork")
    wait_until(lambda: not leftovers())
    assert len(get("persistentvolumeclaims")["items"]) == 6
    install("farfork", "workers.replicas=1")
    wait_until(lambda: not farfork_json("ls --paused")["machines"])
    assert_counting()
    guest(farfork("fork kept -q"), "test -s /data/count")


def test_new_log_format_is_installed_only_after_all_nodes_have_stopped():
    newer = shutil.copytree(CHART, LAB / "newer-chart", dirs_exist_ok=True)
    description = newer / "Chart.yaml"
    description.write_text(re.sub(r'farfork-log-format: "\d+"', 'farfork-log-format: "200"', description.read_text()))
    upgrade_to_newer = f"helm upgrade farfork {newer} --reuse-values"
    with pytest.raises(AssertionError, match="First stop all nodes") as refusal:
        run(upgrade_to_newer)

    run(re.findall(r"`(kubectl .*?)`", str(refusal.value))[0])
    assert not get("pods --selector app.kubernetes.io/component")["items"]
    run(upgrade_to_newer)
    wait_until(is_rolled_out)
    wait_until(lambda: not farfork_json("ls --paused")["machines"])
    assert_counting()

    with pytest.raises(AssertionError, match="use a newer chart"):
        run(f"helm upgrade farfork {CHART} --reuse-values")
    run("helm uninstall farfork")
    wait_until(lambda: not leftovers())


def assert_router_reaches_the_internet_but_not_kubernetes(pod):
    serve((INTERNET, 8080), lambda _, body: body)
    machine = farfork("fork base --network -q", pod)
    assert "198.18.11.1" in guest(machine, "nslookup -type=a kubernetes.default.svc.cluster.local", pod)
    guest(machine, f"ping -c 1 {INTERNET}", pod)
    assert reaches(machine, INTERNET, 8080, pod)
    for host, port in [("198.18.11.1", 443), (HOST, 6443), (address(pod), 7119)]:
        assert not reaches(machine, host, port, pod)
    farfork(f"kill {machine}", pod)


def test_nodes_work_without_privileges():
    install("plain", "privileged=false,guestNetwork.router=true,voters.replicas=1,workers.replicas=1")
    run("helm test plain")
    assert_router_reaches_the_internet_but_not_kubernetes("plain-farfork-voter-0")
    machine = farfork("fork base --on plain-farfork-worker-0 -q", "plain-farfork-voter-0")
    evict("plain-farfork-worker-0")
    wait_until(is_rolled_out)
    farfork(f"exec {machine} true", "plain-farfork-voter-0")
    run("helm uninstall plain")


def test_image_alone_gives_guests_a_network_if_it_is_privileged():
    run(f"kubectl run alone --image localhost/farfork:test --privileged --env FARFORK_CPU={CPU}")
    wait_until(lambda: farfork("node ls", "alone"), 120)
    assert "198.18.11.1" in farfork("fork base --network -- nslookup -type=a kubernetes.default.svc.cluster.local", "alone")
    run("kubectl delete pod alone")


def test_image_runs_alone_under_docker():
    settings = {"data-root": str(LAB / "docker"), "bridge": "none", "iptables": False, "deprecated-key-path": str(LAB / "key")}
    (LAB / "daemon.json").write_text(json.dumps(settings))
    docker = f"docker --host unix://{LAB}/docker.sock"
    with subprocess.Popen(["dockerd", "--config-file", LAB / "daemon.json", "--host", f"unix://{LAB}/docker.sock"]) as daemon:
        try:
            wait_until(lambda: run(f"{docker} version"))
            run(f"{docker} load --input {os.environ['LAB_IMAGE']}")
            with pytest.raises(AssertionError, match="--privileged"):
                run(f"{docker} run --rm localhost/farfork:test")
            unconfined = "--cap-add SYS_ADMIN --security-opt seccomp=unconfined --security-opt apparmor=unconfined"
            run(f"{docker} run -d --name farfork {unconfined} --stop-timeout 360 localhost/farfork:test")
            inside = f"{docker} exec farfork farfork"
            wait_until(lambda: run(f"{inside} node ls"), 60)
            run(f"{inside} fork python --name a")
            run(f"{inside} exec a sh -c 'echo hello >/tmp/note'")
            run(f"{docker} restart farfork")
            wait_until(lambda: run(f"{inside} exec a cat /tmp/note") == "hello", 60)
        finally:
            daemon.terminate()
