//! Taps and the host's firewall, and published ports. A second network namespace stands in for the internet.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};

use chaos::network::{Host, Network};
use serde_json::Value;

use super::network::NET;
use super::world::name_server;
use super::{BASE, exec, node_with, provide, sh};
use crate::support::eventually;

/// Public addresses in the second namespace.
const PUBLIC: [&str; 2] = ["203.0.113.1", "203.0.113.2"];

fn on(host: &Host, script: &str) -> String {
    let said = host.command("sh").args(["-ec", script]).output().unwrap();
    assert!(said.status.success(), "{script}: {said:?}");
    String::from_utf8(said.stdout).unwrap()
}

/// Starts a server on port 80 that responds with the client's IP address.
fn mirror(host: &Host) {
    let listener = host.run_in(|| TcpListener::bind("0.0.0.0:80").unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            write!(stream, "{}", stream.peer_addr().unwrap().ip()).unwrap();
        }
    });
}

#[test]
fn real_firewall_rules_survive_a_flush_and_leave_with_their_node() {
    let network = Network::new("nat", 2).unwrap();
    if let Some(why) = network.why_shared() {
        return println!("SKIPPED: {why}");
    }
    let (host, world) = (network.host(0), network.host(1));
    let [own, private] = [host, world].map(|host| host.address().to_string());
    for address in PUBLIC {
        on(world, &format!("ip address add {address}/32 dev lo"));
        on(host, &format!("ip route add {address}/32 via {private}"));
    }
    on(host, "echo 0 >/proc/sys/net/ipv4/ip_forward");
    mirror(world);
    name_server(host.run_in(|| UdpSocket::bind("127.0.0.1:5353").unwrap()), PUBLIC[1].parse().unwrap());
    // The guest address range has room for only four guests, so this test makes the node reuse addresses.
    let mut node = host.run_in(|| super::node(&["--guest-network=10.90.0.0/28", "--guest-nat", "--guest-dns=127.0.0.1:5353"]));
    provide(&node, NET);
    let fork = |more: &[&str]| {
        let child = node.json(&[&["fork", NET.name, "--network"], more].concat())["children"][0].take();
        ["id", "address"].map(|field| child[field].as_str().unwrap().to_owned())
    };
    let reaches = |machine: &str, to: &str| !exec(&node, machine, &format!("nc -w 20 {to} 80")).out.is_empty();

    let [free, address] = fork(&[]);
    assert_eq!(sh(&node, &free, "nc any.test 80"), own, "the guest is masqueraded");
    assert_eq!(on(host, "cat /proc/sys/net/ipv6/conf/ff*/disable_ipv6 || echo 1").lines().find(|line| *line != "1"), None);
    sh(&node, &free, "nc -ll -p 80 -e echo here >/dev/null 2>&1 &");
    eventually("the host reaches the guest", || host.run_in(|| TcpStream::connect((address.as_str(), 80))).is_ok());
    on(world, &format!("ip route add 10.90.0.0/28 via {own}"));
    let from_outside =
        || TcpStream::connect_timeout(&format!("{address}:80").parse().unwrap(), std::time::Duration::from_secs(1));
    assert!(world.run_in(from_outside).is_err());

    let [denied, _] = fork(&["--deny", PUBLIC[0]]);
    let [named, _] = fork(&["--allow", "*.good.test"]);
    assert!(reaches(&named, "a.good.test"));
    for mishap in ["nft flush ruleset", "nft flush table ip farfork_0a5a0000"] {
        on(host, mishap);
        eventually("the rules are back", || on(host, "nft list ruleset").contains("masquerade"));
        assert!(on(host, "nft list tables").contains("farfork_no_router"));
    }
    for machine in [&denied, &named] {
        assert_eq!(PUBLIC.map(|to| reaches(machine, to)), [false, true]);
    }

    node.json(&["kill", &denied, &named]);
    eventually("the tap interfaces are gone", || on(host, "ls /proc/sys/net/ipv4/conf").matches("ff0a5a").count() == 1);
    assert!([fork(&[]), fork(&[]), fork(&[])].iter().all(|[machine, _]| reaches(machine, PUBLIC[0])), "no list is inherited");
    node.json(&["kill", "--all"]);
    eventually("no chain is left", || !on(host, "nft list ruleset").contains("chain ff"));
    node.signal(rustix::process::Signal::TERM);
    node.wait();
    assert_eq!(on(host, "nft list tables; cat /proc/sys/net/ipv4/ip_forward"), "0\n", "the host's settings are restored");
}

#[test]
fn real_published_ports_reach_their_machine_while_it_runs() {
    let node = node_with(BASE);
    let Value::Array(children) = node.json(&["fork", "base", "-n", "2", "--publish", "0:80"])["children"].take() else {
        panic!()
    };
    for child in &children {
        let [id, address] = [&child["id"], &child["published"][0]["address"]].map(|text| text.as_str().unwrap());
        sh(&node, id, &format!("echo {id} >/tmp/index.html; httpd -h /tmp"));
        // Make more connections in a row than a machine may have agent streams open, to check that each stream is released.
        for _ in 0..70 {
            let (mut stream, mut said) = (TcpStream::connect(address).unwrap(), String::new());
            stream.set_read_timeout(Some(super::GUEST_TIMEOUT)).unwrap();
            stream.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
            stream.read_to_string(&mut said).unwrap();
            assert!(said.contains(id), "{said}");
        }
        let taken = node.cli(&["fork", "base", "--publish", &format!("{address}:80")]);
        assert!(taken.code != Some(0) && taken.err.contains("cannot publish"), "{taken:?}");
        node.json(&["kill", id]);
        eventually("the port is free", || TcpListener::bind(address).is_ok());
    }
    assert_eq!(node.machines(), [""; 0]);
}
