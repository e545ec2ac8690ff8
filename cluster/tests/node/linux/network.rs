//! Guest networking, inside a network namespace that the test creates.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::Duration;

use chaos::network::{Host, Network};
use serde_json::Value;
use vm::harness::{count, held};

use super::{BASE, Shared, exec, in_time, node_with, provide, sh};
use crate::support::{Node, ids};

/// A template with a network interface that contacted its host during warm-up.
pub(super) const NET: Shared = Shared {
    name: "net",
    arguments: &[
        "--rootfs",
        "base",
        "--ram",
        "64MiB",
        "--network",
        "--warm",
        "ping -c 1 -W 60 $(ip route | sed 's/.*via //;s/ .*//;q')",
    ],
};
const RANGE: &str = "10.90.0.0/24";
/// Number of bytes that each guest sends and receives back.
const ECHO: usize = 64 << 10;

fn node_in(host: &Host) -> Node {
    let node = host.run_in(|| super::node(&["--guest-network", RANGE]));
    provide(&node, NET);
    node
}

fn addresses(forked: &Value) -> Vec<String> {
    forked["children"].as_array().unwrap().iter().map(|child| child["address"].as_str().unwrap().to_owned()).collect()
}

/// Returns the host's address on the link to the guest at `address`.
pub(super) fn gateway(address: &str) -> String {
    let guest: std::net::Ipv4Addr = address.parse().unwrap();
    std::net::Ipv4Addr::from(u32::from(guest) - 1).to_string()
}

/// Asserts that the guest can send bytes to an echo server on its host.
fn assert_guest_reaches_host(host: &Host, node: &Node, machine: &str, address: &str) {
    let listener = host.run_in(|| TcpListener::bind((gateway(address), 0)).unwrap());
    let port = listener.local_addr().unwrap().port();
    let echo = std::thread::spawn(move || {
        let (mut stream, from) = listener.accept().unwrap();
        let mut said = vec![0; ECHO];
        stream.read_exact(&mut said).unwrap();
        stream.write_all(&said).unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        let _ = stream.read_to_end(&mut Vec::new());
        from.ip().to_string()
    });
    let command = format!(
        "head -c {ECHO} /dev/urandom > /tmp/said; nc {} {port} < /tmp/said > /tmp/heard; cmp /tmp/said /tmp/heard && echo same",
        gateway(address)
    );
    assert_eq!(sh(node, machine, &command), "same");
    assert_eq!(echo.join().unwrap(), address, "the guest uses its own address");
}

/// Asserts that the host can send bytes to an echo server in the guest.
fn assert_host_reaches_guest(host: &Host, node: &Node, machine: &str, address: &str) {
    sh(node, machine, "nc -ll -p 7 -e cat > /dev/null 2>&1 &");
    let mut heard = Vec::new();
    in_time("the guest's server responds", || {
        let Ok(mut stream) = host.run_in(|| TcpStream::connect((address, 7))) else { return false };
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        stream.write_all(b"to the guest").unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        heard.clear();
        stream.read_to_end(&mut heard).is_ok()
    });
    assert_eq!(heard, b"to the guest");
}

/// Asserts that a download arrives whole, in packets that are larger than Ethernet frames.
fn assert_download_is_coalesced(host: &Host, node: &Node, machine: &str, address: &str) {
    let listener = host.run_in(|| TcpListener::bind((gateway(address), 0)).unwrap());
    let port = listener.local_addr().unwrap().port();
    let lines: String = (1..=300_000).map(|number| format!("{number}\n")).collect();
    let server = std::thread::spawn(move || listener.accept().unwrap().0.write_all(lines.as_bytes()).unwrap());
    let counters = || {
        let text = sh(node, machine, "cd /sys/class/net/eth0/statistics; cat rx_bytes rx_packets");
        text.lines().map(|line| line.parse().unwrap()).collect::<Vec<u64>>()
    };
    let before = counters();
    let command =
        format!("nc {} {port} -e sh -c 'cat > /tmp/lines'; seq 300000 | cmp - /tmp/lines && echo same", gateway(address));
    assert_eq!(sh(node, machine, &command), "same");
    server.join().unwrap();
    let after = counters();
    assert!((after[0] - before[0]) / (after[1] - before[1]) > 1514, "{before:?} {after:?}");
}

/// Returns the number of pings that this host has received.
fn pings(host: &Host) -> u64 {
    let table = host.run_in(|| std::fs::read_to_string("/proc/thread-self/net/snmp").unwrap());
    let mut lines = table.lines().filter_map(|line| line.strip_prefix("Icmp: "));
    let (names, values) = (lines.next().unwrap(), lines.next().unwrap());
    let of = names.split(' ').zip(values.split(' ')).find(|(name, _)| *name == "InEchos").unwrap();
    of.1.parse().unwrap()
}

fn taps(host: &Host) -> Vec<String> {
    let table = host.run_in(|| std::fs::read_to_string("/proc/thread-self/net/dev").unwrap());
    let names = table.lines().filter_map(|line| Some(line.split_once(':')?.0.trim()));
    names.filter(|name| name.starts_with("ff")).map(str::to_owned).collect()
}

#[test]
fn real_guests_get_their_own_network_on_request() {
    let network = Network::new("guests", 1).unwrap();
    if let Some(reason) = network.why_shared() {
        return println!("SKIPPED: guests with a network, since there are no network namespaces here: {reason}");
    }
    let host = network.host(0);
    let node = node_in(host);
    let limited = node.json(&["fork", NET.name, "--network", "--network-rate", "64KiB"]);
    let (machine, began) = (&ids(&limited["children"])[0], std::time::Instant::now());
    assert_guest_reaches_host(host, &node, machine, &addresses(&limited)[0]);
    assert!(began.elapsed() > Duration::from_secs(1), "64 KiB passed in each direction in {:?}", began.elapsed());
    node.json(&["kill", machine]);

    let forked = node.json(&["fork", NET.name, "-n", &count(2, 40).to_string(), "--network"]);
    let (children, addresses) = (ids(&forked["children"]), addresses(&forked));
    let different: std::collections::BTreeSet<_> = addresses.iter().collect();
    assert_eq!(different.len(), children.len(), "{addresses:?}");
    for (child, address) in children.iter().zip(&addresses) {
        assert_eq!(node.json(&["show", child])["machine"]["ready"]["address"], *address.as_str());
        assert!(sh(&node, child, "ip -4 addr show eth0").contains(&format!("inet {address}/30")));
    }
    for (child, address) in children.iter().zip(&addresses).take(2) {
        assert_guest_reaches_host(host, &node, child, address);
    }
    assert_host_reaches_guest(host, &node, &children[1], &addresses[1]);

    // A guest cannot spoof another guest's address.
    let (spoofer, other) = (&children[0], &addresses[1]);
    let ping = |from: &str| format!("ping -c 1 -W 5 -I {from} {}", gateway(&addresses[0]));
    let before = pings(host);
    assert_eq!(exec(&node, spoofer, &ping(&addresses[0])).code, Some(0));
    assert_eq!(pings(host), before + 1);
    sh(&node, spoofer, &format!("ip addr add {other}/32 dev eth0"));
    assert_eq!(exec(&node, spoofer, &ping(other)).code, Some(1));
    assert_eq!(pings(host), before + 1, "a ping with a spoofed address arrived");

    // A branch gets its own address. Without `--network` a child gets none.
    let branched = node.json(&["branch", &children[1], "--network"]);
    let (branch, its) = (ids(&branched["children"]).remove(0), self::addresses(&branched).remove(0));
    assert!(!addresses.contains(&its));
    assert_guest_reaches_host(host, &node, &branch, &its);
    assert_download_is_coalesced(host, &node, &branch, &its);
    let without = node.json(&["fork", NET.name]);
    assert!(without["children"][0]["address"].is_null(), "{without}");
    assert_eq!(sh(&node, &ids(&without["children"])[0], "cat /sys/class/net/eth0/carrier"), "0");

    // The next fork gets a spare tap. Those are released after a while, and the others with their machines.
    node.json(&["fork", NET.name, "--network"]);
    in_time("there is a spare tap", || taps(host).len() > children.len() + 2);
    let before = taps(host);
    let address: std::net::Ipv4Addr = self::addresses(&node.json(&["fork", NET.name, "--network"]))[0].parse().unwrap();
    assert!(before.contains(&format!("ff{:08x}", u32::from(address))), "{address} has none of {before:?}");
    assert_eq!(node.cli(&["kill", "--all"]).code, Some(0));
    in_time("the taps are gone", || taps(host).is_empty());
    held("guests with a network", children.len() as u64);
}

#[test]
fn real_unavailable_networks_are_rejected() {
    let plain = node_with(BASE);
    let refused = plain.cli(&["fork", BASE.name, "--network", "--output", "json"]);
    assert_eq!((refused.code, refused.error_code().as_str()), (Some(4), "NO_GUEST_NETWORK"));
    let order = format!(r#"{{"from":{{"template":"{}"}},"network":true}}"#, BASE.name);
    plain.http("POST", "/v1/forks", order.as_bytes()).refused(409, "NO_GUEST_NETWORK");
    let build = ["template", "build", "t", "--rootfs", "base", "--network", "--output", "json"];
    let refused = plain.cli(&build);
    assert_eq!(refused.error_code(), "NO_GUEST_NETWORK", "{refused:?}");
    assert!(plain.machines().is_empty());

    let network = Network::new("no-places", 1).unwrap();
    if let Some(reason) = network.why_shared() {
        return println!("SKIPPED: places in a network, since there are no network namespaces here: {reason}");
    }
    let host = network.host(0);
    // This address range has room for only one guest, so the first child exhausts it.
    let node = host.run_in(|| super::node(&["--guest-network", "10.90.0.0/30"]));
    let probe = br#"{"from":{"guest":"probe"},"memory_bytes":16777216,"network":true}"#;
    node.http("POST", "/v1/forks", probe).refused(422, "NO_NETWORK_CARD");
    provide(&node, NET);
    let said = node.cli(&["fork", NET.name, "-n", "2", "--network", "--output", "json"]);
    assert_eq!(said.code, Some(5), "one of two: {said:?}");
    let answer: Value = serde_json::from_str(&said.out).unwrap();
    assert_eq!((answer["children"].as_array().unwrap().len(), answer["failures"][0]["code"].as_str()), (1, Some("EXHAUSTED")));
    assert_eq!((node.machines().len(), taps(host).len()), (1, 1));
    // `--network` is rejected on a node without a guest network, even if the image has a network interface.
    provide(&plain, NET);
    let refused = plain.cli(&["fork", NET.name, "--network", "--output", "json"]);
    assert_eq!(refused.error_code(), "NO_GUEST_NETWORK");
    assert!(plain.machines().is_empty());
}
