//! The states of machines, and rollbacks of machines that are gone.

use std::process::{Child, Stdio};

use rustix::process::Signal;
use serde_json::{Value, json};

use super::stage::Cluster;
use crate::support::{Node, eventually, ids, wait};

const LIMIT_BYTES: u64 = 16 << 20;

/// Starts two nodes, of which only the first votes.
fn two_nodes(name: &str, node_args: &[&str]) -> Cluster {
    let mut cluster = Cluster::unstarted(name, 2);
    cluster.node_args.extend(node_args.iter().map(|argument| (*argument).to_owned()));
    cluster.joined(1)
}

/// Forks a probe guest with the terms that `assert_runs_once` expects.
fn machine(node: &Node) -> String {
    let terms = ["--label", "a=b", "--memory-limit", "16MiB", "--lifetime", "1h"];
    ids(&node.json(&[&["fork", "--guest", "probe", "--ram", "16MiB"][..], &terms[..]].concat())["children"]).remove(0)
}

fn shown(node: &Node, id: &str) -> Value {
    node.json(&["show", id])["machine"].take()
}

fn spawn(node: &Node, arguments: &[&str]) -> Child {
    node.command(arguments).stdout(Stdio::null()).spawn().unwrap()
}

fn assert_runs_once(node: &Node, id: &str) {
    assert_eq!(node.machines(), [id]);
    let machine = shown(node, id);
    assert_eq!(machine["lifecycle"], "running", "{machine}");
    assert_eq!(machine["labels"], json!({"a": "b"}), "{machine}");
    assert_eq!(machine["limit_bytes"], LIMIT_BYTES, "{machine}");
    assert!(machine["ends_unix_ms"].is_u64(), "{machine}");
}

#[test]
fn listings_and_events_show_the_states_of_a_pause() {
    let cluster = two_nodes("states", &["--suspect-after=10s"]);
    let node = cluster.node(0);
    let id = machine(node);

    // The pause waits for its second copy.
    cluster.signal(1, Signal::STOP);
    let mut pausing = spawn(node, &["pause", &id]);
    eventually("the machine is pausing", || shown(node, &id)["lifecycle"] == "pausing");
    assert_eq!(shown(node, &id)["state"], "running", "released clients know no other value");
    assert!(node.cli(&["show", &id]).out.contains("pausing"));
    cluster.signal(1, Signal::CONT);
    assert!(wait(&mut pausing).success());
    assert_eq!(node.json(&["ls", "--paused"])["machines"][0]["lifecycle"], "paused");

    node.json(&["resume", &id, "--on", "node-0"]);
    assert_runs_once(node, &id);
    node.json(&["move", &id, "--on", "node-1"]);
    assert_runs_once(node, &id);
    node.json(&["kill", &id]);
    assert_eq!(shown(node, &id)["lifecycle"], "ended");
    eventually("each event has the state after it", || {
        let said = node.cli(&["events", "--no-follow", "--type", "machine", "--output", "json"]);
        let events = said.out.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        let states: Vec<Value> =
            events.filter(|event| event["machine"] == *id).map(|mut event| event["lifecycle"].take()).collect();
        states == ["running", "paused", "running", "running", "ended"]
    });
}

#[test]
fn killed_machine_is_rolled_back_once_under_its_id_and_terms() {
    let cluster = two_nodes("killed", &[]);
    let node = cluster.node(0);
    let id = machine(node);
    let checkpoint = node.json(&["checkpoint", &id])["id"].as_str().unwrap().to_owned();
    node.json(&["kill", &id]);
    cluster.node(1).json(&["rollback", &id]);
    assert_runs_once(node, &id);

    node.json(&["pause", &id]);
    assert!(node.cli(&["rollback", &id]).err.contains("is paused"));
    // No node remembers a machine that was killed while it was paused.
    node.json(&["kill", &id]);
    assert_eq!(node.cli(&["rollback", &checkpoint, "--output=json"]).error_code(), "UNKNOWN_MACHINE");
    let rollbacks = [0, 1].map(|host| spawn(cluster.node(host), &["rollback", &id[id.len() - 8..]]));
    assert!(rollbacks.map(|mut rollback| wait(&mut rollback).success()).contains(&true));
    assert_runs_once(node, &id);
    assert!(!node.json(&["log", &id]).to_string().contains("secret"));

    let child = ids(&node.json(&["fork", &checkpoint[checkpoint.len() - 8..]])["children"]).remove(0);
    assert_eq!(shown(node, &child)["parent"], *id);
}

#[test]
fn lost_machine_is_rolled_back_only_when_its_node_has_restarted() {
    let mut cluster = two_nodes("lost", &["--template-copies=2", "--suspect-after=2s"]);
    let id = machine(cluster.node(1));
    let checkpoint = cluster.node(1).json(&["checkpoint", &id])["id"].take();
    eventually("both nodes have the checkpoint", || {
        cluster.node(0).json(&["store", "ls"])["objects"][0]["nodes"].as_array().is_some_and(|nodes| nodes.len() == 2)
    });

    cluster.crash(1);
    eventually("the node is lost", || cluster.row(0, 1)["life"] == "lost");
    let said = cluster.node(0).cli(&["rollback", &id]);
    assert!(said.err.contains("may still run on node node-1"), "{said:?}");

    cluster.start(1);
    cluster.wait_for_nodes(2, 1);
    assert_eq!(cluster.node(0).json(&["rollback", &id])["checkpoint"]["id"], checkpoint);
    assert_runs_once(cluster.node(0), &id);
}

#[test]
fn lost_machine_returns_with_its_latest_lifetime() {
    let mut cluster = Cluster::new("lost-lifetime", 1, 1);
    let node = cluster.node(0);
    let id = machine(node);
    node.json(&["checkpoint", &id]);
    let newest = node.json(&["checkpoint", &id]);
    node.json(&["lifetime", &id, "none"]);
    node.json(&["checkpoint", "--remove", newest["id"].as_str().unwrap()]);

    cluster.crash(0);
    cluster.start(0);
    let node = cluster.node(0);
    eventually("the machine is rolled back", || node.cli(&["rollback", &id]).code == Some(0));

    let machine = shown(node, &id);
    assert!(machine["lifecycle"] == "running" && machine["ends_unix_ms"].is_null(), "{machine}");
}
