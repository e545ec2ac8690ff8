//! Machines that are paused while they are idle.

use std::io::{Read, Write};
use std::net::TcpStream;

use serde_json::{Value, json};

use super::{BASE, cpu, in_time, node_with, sh};
use crate::support::{Node, eventually};

/// Returns the address of the first port of a fork's child.
pub(super) fn published_address(forked: &Value) -> String {
    forked["children"][0]["published"][0]["address"].as_str().unwrap().to_owned()
}

pub(super) fn get_page(address: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    let mut response = String::new();
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
    stream.read_to_string(&mut response).unwrap();
    response.split_once("\r\n\r\n").unwrap().1.trim().to_owned()
}

pub(crate) fn wait_until_asleep(node: &Node, name: &str) {
    let is_it = |machine: &Value| machine["name"] == name && machine["is_asleep"] == true;
    in_time("the machine is asleep", || node.json(&["ls", "--paused"])["machines"].as_array().unwrap().iter().any(is_it));
}

#[test]
fn real_idle_machine_sleeps_until_a_request_or_a_connection() {
    let mut node = node_with(BASE);
    assert!(node.cli(&["fork", "base", "--idle", "10ms"]).err.contains("at least 1 s"));

    let forked = node.json(&["fork", "base", "--name", "m", "--idle", "1s", "--publish", "0:80", "--lifetime", "1h"]);
    let address = published_address(&forked);
    let end = |node: &Node| node.json(&["show", "m"])["machine"]["ends_unix_ms"].as_u64().unwrap();
    let first_end = end(&node);

    // Neither a command that waits nor a program that computes lets a machine sleep.
    node.json(&["fork", "base", "--name", "busy", "--idle", "1s"]);
    sh(&node, "busy", "(while :; do :; done) >/dev/null 2>&1 &");
    assert_eq!(sh(&node, "m", "echo page > /tmp/index.html; httpd -h /tmp; sleep 4; echo done"), "done");
    assert!(!node.cli(&["events", "--no-follow"]).out.contains("machine.paused"));
    node.json(&["kill", "busy"]);

    wait_until_asleep(&node, "m");
    assert!(node.cli(&["show", "m"]).out.contains("asleep") && node.machines().is_empty());
    assert_eq!(sh(&node, "m", "cat /tmp/index.html"), "page");
    assert!(end(&node) < first_end + 3000, "the lifetime has started again");

    wait_until_asleep(&node, "m");
    assert_eq!(get_page(&address), "page");

    wait_until_asleep(&node, "m");
    node = Node::start_in(node.crash(), &[&cpu()]);
    eventually("the port is open again", || TcpStream::connect(&address).is_ok());
    assert_eq!(get_page(&address), "page");

    // A user's pause lasts, and closes the port.
    wait_until_asleep(&node, "m");
    node.json(&["pause", "m"]);
    assert!(node.cli(&["exec", "m", "true"]).err.contains("is paused"));
    assert!(TcpStream::connect(&address).is_err());

    let other = node.json(&["fork", "base", "--name", "other", "--idle", "1s"])["children"][0]["id"].take();
    wait_until_asleep(&node, "other");
    assert_eq!(node.json(&["kill", "--all"])["killed"], json!([other]));
}
