//! The router in user space: demanding traffic, its process, and a company's proxy.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::mpsc::{Receiver, channel};

use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit};
use vm::harness::{count, held};

use super::world::{
    CLOSED, ECHO_PORT, Guest, NAMED, OPENED, PRIVATE, PUBLIC, Protocol, Uplink, World, echo, read_head, tcp_server,
};
use super::{GUEST_TIMEOUT, in_time};
use crate::support::{Node, eventually};

const TCP: &[Protocol] = &[Protocol::Tcp];
const PROXY_PORT: u16 = 3128;
const PASSWORD: &str = "s3cret";
/// `user:s3cret` in Base64.
const CREDENTIALS: &str = "dXNlcjpzM2NyZXQ=";
/// Prints the interfaces, routes, firewall and network settings of a host.
const HOST_STATE: &str = "ip -4 -o address; ip -4 route show table all; ip -4 rule; nft list ruleset; \
    cd /proc/sys/net/ipv4; grep -r . conf ip_forward ping_group_range";

#[test]
fn real_router_carries_demanding_traffic_and_leaks_no_descriptors() {
    let Some(mut world) = World::new("traffic", &[Uplink::UnprivilegedRouter]) else { return };
    world.start("");
    world.provide_python();
    let guest = world.fork("--network");

    assert_eq!(guest.value(&format!("connect_error('{PUBLIC}', 9)")), "ECONNREFUSED");
    assert_eq!(guest.value(&format!("transfer('{PUBLIC}', 100_000)")), "True", "the guest half-closes");
    assert_server_may_half_close(&world, &guest);
    assert_eq!(guest.value(&format!("transfer('{PUBLIC}', 12 << 20, stall_s=3)")), "True", "a slow reader");
    assert_loss_is_repaired(&world, &guest);

    let node = world.node();
    let router = router_of(node).unwrap();
    let descriptors = || node.descriptors() + fs::read_dir(format!("/proc/{}/fd", router.as_raw_nonzero())).unwrap().count();
    let before = descriptors();

    // This process is the server. The node has started with the original limit.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    assert_eq!(guest.value(&format!("hold_many('{PUBLIC}', 1000)")), "1000");

    let rounds = count(4, 40);
    for _ in 0..rounds {
        assert_eq!(guest.value(&format!("close_many('{PUBLIC}', 250)")), "250");
    }
    // The margin is for files that the node opens meanwhile.
    in_time("the descriptors are closed", || descriptors() <= before + 8);
    assert_eq!(router_of(node), Some(router));
    held("closed connections", rounds * 250);
}

#[test]
fn real_router_is_jailed_changes_nothing_on_the_host_and_is_restarted() {
    let Some(mut world) = World::new("restart", &[Uplink::Router]) else { return };
    let host_state = world.on(0, HOST_STATE);
    world.start("");
    world.provide_python();
    let node = world.node();
    let guest = world.fork(&format!("--network --deny {NAMED}"));

    for _ in 0..count(2, 5) {
        guest.run(&format!("reader = Reader('{PUBLIC}')"));
        let router = router_of(node).unwrap();
        assert_is_jailed(router, node);

        kill_process(router, Signal::KILL).unwrap();
        guest.assert_reach(NAMED, ECHO_PORT, TCP, false, "while the router restarts");
        eventually("the router has restarted", || router_of(node).is_some_and(|new| new != router));
        let outcome = guest.value("reader.wait()");
        assert!(["ECONNRESET", "ECONNABORTED"].contains(&outcome.as_str()), "{outcome}");
        guest.assert_reaches(PUBLIC, "after the restart");
    }

    for closed in [NAMED, CLOSED, PRIVATE[0]] {
        guest.assert_cannot_reach(closed, "after the restart");
    }
    assert_eq!(node.machines(), [guest.id.as_str()]);
    world.fork("--network").assert_reaches(NAMED, "a new guest");
    assert_eq!(world.on(0, HOST_STATE), host_state);
}

#[test]
fn real_proxy_gets_only_the_connections_that_the_policy_allows() {
    let Some(mut world) = World::new("proxy", &[Uplink::Router]) else { return };
    let requests = world.cluster.run_on(world.internet(), proxy);
    let seen = || requests.try_iter().collect::<Vec<_>>();
    let address = world.cluster.host_address(world.internet());
    let flag = |password: &str| format!("--guest-proxy=http://user:{password}@{address}:{PROXY_PORT}");

    world.start(&flag(PASSWORD));
    world.provide_python();
    let guest = world.fork(&format!("--network --deny {PUBLIC}"));
    guest.assert_reaches("any.test", "by address");
    assert_eq!(seen(), [format!("CONNECT {NAMED}:{ECHO_PORT}")], "UDP and ping go directly");
    for closed in [PUBLIC, CLOSED, PRIVATE[0], "a.unknown.test"] {
        guest.assert_reach(closed, ECHO_PORT, TCP, false, "by address");
    }
    guest.assert_reach(OPENED, ECHO_PORT, TCP, true, "an opened range");
    assert_eq!(seen(), [""; 0]);
    assert!(!world.node().log().contains(PASSWORD));

    world.restart(&format!("{} --guest-proxy-by-name", flag(PASSWORD)));
    let guest = world.fork("--network");
    for name in ["any.test", "a.unknown.test", PUBLIC] {
        guest.assert_reach(name, ECHO_PORT, TCP, true, "by name");
        assert_eq!(seen(), [format!("CONNECT {name}:{ECHO_PORT}")]);
    }
    assert!(guest.value("http('GET', 'a.unknown.test', '/page')").ends_with("forwarded"));
    let forwarded = seen().pop().unwrap().replace(":80/", "/");
    assert_eq!(forwarded, "GET http://a.unknown.test/page");

    // The proxy might resolve a name to an address on the deny list.
    let listed = world.fork(&format!("--network --deny {PUBLIC} --allow good.test"));
    for name in ["any.test", "good.test"] {
        listed.assert_reach(name, ECHO_PORT, TCP, true, "with a deny list");
    }
    assert_eq!(seen(), [NAMED, "good.test"].map(|host| format!("CONNECT {host}:{ECHO_PORT}")));

    world.restart(&flag("wrong"));
    let guest = world.fork("--network");
    assert_eq!(guest.value(&format!("tcp('{PUBLIC}', {ECHO_PORT}, 40)")), "False", "the proxy is not bypassed");
    assert_eq!(seen(), [format!("CONNECT {PUBLIC}:{ECHO_PORT}")]);
}

fn assert_server_may_half_close(world: &World, guest: &Guest<'_>) {
    let (sender, received) = channel();
    let serve = move |mut stream: &TcpStream| -> io::Result<()> {
        stream.write_all(b"first")?;
        stream.shutdown(Shutdown::Write)?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        sender.send(text).map_err(io::Error::other)
    };
    world.cluster.run_on(world.internet(), || tcp_server(10, serve));

    guest.run(&format!("with connect('{PUBLIC}', 10) as client: client.sendall(read_to_end(client) + b' and last')"));
    assert_eq!(received.recv_timeout(GUEST_TIMEOUT).unwrap(), "first and last");
}

/// Drops every hundredth packet to and from the internet.
fn assert_loss_is_repaired(world: &World, guest: &Guest<'_>) {
    let internet = world.internet();
    // Otherwise one packet would stand for dozens of segments.
    for host in [0, internet] {
        world.on(host, "ip link set eth0 gso_max_segs 1");
    }
    world.on(
        internet,
        "nft add table ip loss; for hook in input output; do \
            nft add chain ip loss $hook { type filter hook $hook priority 0 \\; }; \
            nft add rule ip loss $hook numgen inc mod 100 99 counter drop; done",
    );

    assert_eq!(guest.value(&format!("transfer('{PUBLIC}', {} << 20)", count(1, 16))), "True", "with loss");
    let rules = world.on(internet, "nft list table ip loss; nft delete table ip loss");
    assert!(!rules.contains("packets 0 "), "{rules}");
}

/// Returns the node's child that runs the router.
pub(super) fn router_of(node: &Node) -> Option<Pid> {
    let parent = node.pid().as_raw_nonzero().to_string();
    let mut processes = fs::read_dir("/proc").unwrap().flatten();
    processes.find_map(|process| {
        let pid = Pid::from_raw(process.file_name().to_str()?.parse().ok()?)?;
        let arguments = fs::read_to_string(process.path().join("cmdline")).ok()?;
        (arguments.split('\0').nth(1) == Some("router") && status_field(pid, "PPid")? == parent).then_some(pid)
    })
}

fn status_field(process: Pid, name: &str) -> Option<String> {
    let status = fs::read_to_string(format!("/proc/{}/status", process.as_raw_nonzero())).ok()?;
    status.lines().find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(':')?.trim().to_owned()))
}

fn assert_is_jailed(router: Pid, node: &Node) {
    let none = "0000000000000000";
    for (field, expected) in [("Seccomp", "2"), ("NoNewPrivs", "1"), ("CapEff", none), ("CapPrm", none)] {
        assert_eq!(status_field(router, field).unwrap(), expected, "{field}");
    }

    let namespace = |process: Pid| fs::read_link(format!("/proc/{}/ns/net", process.as_raw_nonzero())).unwrap();
    assert_ne!(namespace(router), namespace(node.pid()));
}

/// Starts a proxy that is itself the echo server behind each tunnel, and refuses tunnels to port 80. Returns the method and
/// the target of each request.
fn proxy() -> Receiver<String> {
    let (sender, requests) = channel();
    tcp_server(PROXY_PORT, move |mut stream| {
        let head = read_head(stream)?;
        let request = head.split(" HTTP/").next().unwrap_or_default();
        sender.send(request.to_owned()).map_err(io::Error::other)?;

        let is_authorized = head.lines().filter_map(|line| line.split_once(": ")).any(|(name, value)| {
            name.eq_ignore_ascii_case("proxy-authorization") && value.strip_prefix("Basic ") == Some(CREDENTIALS)
        });
        if !is_authorized {
            stream.write_all(b"HTTP/1.1 407 Proxy Authentication Required\r\nContent-Length: 0\r\n\r\n")
        } else if !request.starts_with("CONNECT ") {
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\nConnection: close\r\n\r\nforwarded")
        } else if request.ends_with(":80") {
            stream.write_all(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n")
        } else {
            stream.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n")?;
            echo(stream)
        }
    });
    requests
}
