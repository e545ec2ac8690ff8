"""Uses Testcontainers without any setting. The engine must have a BusyBox image named `box`."""

import urllib.request

import docker
from testcontainers.core.container import DockerContainer
from testcontainers.core.network import Network
from testcontainers.core.wait_strategies import HttpWaitStrategy, LogMessageWaitStrategy

SERVE = "sh -c 'echo served >/tmp/page; httpd -h /tmp -p 8080; echo ready; exec sleep 999'"

server = DockerContainer("box").with_command(SERVE).with_exposed_ports(8080)
with server.waiting_for(HttpWaitStrategy(8080, "/page")):
    url = f"http://{server.get_container_host_ip()}:{server.get_exposed_port(8080)}/page"
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    assert direct.open(url, timeout=30).read() == b"served\n"
    assert tuple(server.exec(["sh", "-c", "cat /tmp/page; exit 3"])) == (3, b"served\n")

with Network() as network:
    server = DockerContainer("box").with_command(SERVE).with_network(network).with_network_aliases("server")
    visitor = DockerContainer("box").with_command("sleep 999").with_network(network)
    with server.waiting_for(LogMessageWaitStrategy("ready")), visitor:
        assert tuple(visitor.exec("wget -qO- http://server:8080/page")) == (0, b"served\n")
        assert server.get_logs() == (b"ready\n", b"")

client = docker.from_env()
assert client.containers.list(all=True, filters={"ancestor": "box"}) == []
assert client.networks.list(names=[network.name]) == []
