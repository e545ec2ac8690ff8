//! Names of machines.

use std::process::Stdio;

use rustix::process::Signal;
use serde_json::{Value, json};

use super::stage::Cluster;
use crate::support::{CliOutput, Node, eventually, ids};

fn fork(node: &Node, more: &[&str]) -> CliOutput {
    node.cli(&[&["fork", "--guest", "probe", "--ram", "16MiB", "--output", "json"], more].concat())
}

#[track_caller]
fn named(node: &Node, name: &str) -> String {
    let said = fork(node, &["--name", name]);
    assert_eq!(said.code, Some(0), "{said:?}");
    let child = serde_json::from_str::<Value>(&said.out).unwrap()["children"][0].take();
    assert_eq!(child["name"], name);
    child["id"].as_str().unwrap().to_owned()
}

#[track_caller]
fn id_of(node: &Node, name: &str) -> String {
    node.json(&["show", name])["machine"]["id"].as_str().unwrap().to_owned()
}

#[track_caller]
fn assert_taken(node: &Node, name: &str) {
    assert_eq!(fork(node, &["--name", name]).error_code(), "NAME_TAKEN");
}

#[test]
fn name_follows_its_machine_through_every_operation() {
    let cluster = Cluster::new("names", 2, 1);
    let (first, second) = (cluster.node(0), cluster.node(1));
    let id = named(first, "web");
    let check = || {
        assert_eq!([id_of(first, "web"), id_of(second, "web")], [&*id, &*id]);
        assert_taken(second, "web");
    };
    check();
    assert_eq!(second.json(&["show", "web"])["machine"]["labels"], Value::Null);
    assert_eq!(second.http("POST", "/v1/machines/web/checkpoint", b"").status, 200);
    second.json(&["move", "web", "--on", "node-1"]);
    check();
    first.json(&["rollback", "web"]);
    check();

    first.json(&["pause", "web"]);
    assert_taken(second, "web");
    assert!(first.cli(&["ls", "--paused"]).out.contains("  web  "));
    let shown = second.cli(&["show", "web"]).out;
    assert!(shown.contains("state     paused") && shown.contains("node-1"), "{shown}");
    assert_eq!(first.http("POST", "/v1/machines/web/resume", b"").status, 200);
    assert_eq!(first.http("POST", "/v1/machines/web/lifetime", b"").status, 400);
    check();

    // `fork` of a machine works on a node that does not run it, and a child does not inherit the name.
    for node in [first, second] {
        for source in ["web", &id] {
            assert_eq!(node.json(&["fork", source])["children"][0]["name"], Value::Null);
        }
    }
    first.json(&["branch", "web", "--name", "try"]);
    first.json(&["adopt", "try", "--as", "web"]);
    check();
    assert_eq!(first.cli(&["show", "try", "--output", "json"]).error_code(), "UNKNOWN_MACHINE");
    assert_eq!(first.json(&["log", "web"])["id"], *id);
    assert!(first.cli(&["events", "--no-follow", "--type", "machine.moved"]).out.contains("web  to node-1"));

    // The name of an ended machine is free, and finds it until another takes it.
    let partly = first.cli(&["kill", "web", "nobody"]);
    assert_eq!((partly.code, partly.err.contains("nobody")), (Some(5), true), "{partly:?}");
    assert_eq!(id_of(first, "web"), id);
    let newer = named(second, "web");
    assert_eq!(id_of(first, "web"), newer);
    let checkpoint = first.json(&["log", &id])["checkpoints"][0]["id"].as_str().unwrap().to_owned();
    assert_eq!(first.cli(&["rollback", &id, &checkpoint, "--output", "json"]).error_code(), "NAME_TAKEN");
    assert_eq!(first.cli(&["rm", "web", &id]).code, Some(0));
    first.json(&["rollback", &id, &checkpoint]);
    check();
}

#[test]
fn rollback_finds_the_last_machine_of_a_name_that_was_killed_while_paused() {
    let cluster = Cluster::new("paused-name", 1, 1);
    let node = cluster.node(0);
    named(node, "web");
    node.json(&["checkpoint", "web"]);
    node.json(&["kill", "web"]);

    let newer = named(node, "web");
    for command in ["checkpoint", "pause", "kill"] {
        node.json(&[command, "web"]);
    }
    assert_eq!(node.json(&["rollback", "web"])["id"], *newer);
}

#[test]
fn only_one_of_concurrent_forks_gets_a_name() {
    let cluster = Cluster::with_fakes("same-name", 3, 3);
    for round in 0..5 {
        let name = format!("one-{round}");
        let start = |host: usize| {
            let mut command =
                cluster.node(host % 3).command(&["fork", "--guest", "probe", "--name", &name, "--output", "json"]);
            command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
        };
        let forks: Vec<_> = (0..6).map(start).collect();
        let said = forks.into_iter().map(|fork| CliOutput::of(fork.wait_with_output().unwrap()));
        let refusals: Vec<String> = said.filter(|said| said.code != Some(0)).map(|said| said.error_code()).collect();
        assert_eq!(refusals, ["NAME_TAKEN"; 5]);
    }
    assert_eq!(cluster.node(0).machines().len(), 5);
}

#[test]
fn silent_node_keeps_only_its_own_names_until_it_is_lost() {
    let mut cluster = Cluster::with_fakes("silent-name", 2, 1);
    let here = named(cluster.node(0), "here");
    let there = named(cluster.node(1), "there");

    cluster.signal(1, Signal::STOP);
    assert_eq!(id_of(cluster.node(0), "here"), here);
    named(cluster.node(0), "new");
    assert_taken(cluster.node(0), "there");

    cluster.crash(1);
    let node = cluster.node(0);
    eventually("the name finds the lost machine", || {
        let said = node.cli(&["logs", "there"]).err;
        said.contains(&there) && said.contains("was lost")
    });
    assert_ne!(named(node, "there"), there);
}

#[test]
fn names_belong_to_tenants_and_are_validated() {
    let node = Node::start("");
    let (own, other) = (named(&node, "a"), fork(&node, &["--name", "a", "--tenant", "red"]));
    assert_eq!((id_of(&node, "a"), other.code), (own.clone(), Some(0)));
    assert_ne!(id_of(&node, "red/a"), own);
    assert_eq!(node.cli(&["ls", "-q"]).out.lines().collect::<Vec<_>>(), ids(&node.json(&["ls"])["machines"]));
    assert!(node.cli(&["ls"]).out.contains("  red/a  "));
    for (name, count, code) in
        [("cafe", 1, "BAD_NAME"), ("red/b", 1, "BAD_NAME"), ("B", 1, "BAD_NAME"), ("b", 2, "BAD_REQUEST")]
    {
        let request = json!({"from": {"guest": "probe"}, "name": name, "count": count});
        node.http("POST", "/v1/forks", request.to_string().as_bytes()).refused(400, code);
    }
    assert_eq!(fork(&node, &["--name", "cafe"]).code, Some(2));
    assert_eq!((node.cli(&["rm", "b"]).code, node.cli(&["rm", "-f", "b", "a"]).code), (Some(4), Some(0)));
    assert_eq!(node.machines().len(), 1);
}

#[test]
fn real_adoption_does_not_take_a_name_that_is_in_use_again() {
    let cluster = Cluster::new("adopt-name", 2, 1);
    let node = cluster.node(0);
    let id = named(node, "web");
    let child = ids(&node.json(&["branch", "web", "--on", "node-1"])["children"]).remove(0);
    node.json(&["kill", "web"]);
    let newer = named(node, "web");
    assert_eq!(node.cli(&["adopt", &child, "--as", &id, "--output", "json"]).error_code(), "NAME_TAKEN");
    let history = node.json(&["log", &child]);
    assert!(history["events"].as_array().unwrap().iter().all(|event| event["kind"] != "move"), "{history}");

    node.json(&["kill", &newer]);
    node.json(&["adopt", &child, "--as", &id]);
    assert_eq!(id_of(node, "web"), id);
}

#[test]
fn no_label_sets_a_name_or_a_purpose() {
    let node = Node::start("");
    let parent = named(&node, "parent");

    for label in ["farfork.name", "farfork.build", "farfork.volume-helper", "farfork.diff"] {
        let argument = format!("{label}=x");
        let forked = fork(&node, &["--label", &argument]);
        let branched = node.cli(&["branch", &parent, "--label", &argument, "--output", "json"]);
        for refused in [forked, branched] {
            assert!(refused.error_code() == "BAD_REQUEST" && refused.err.contains(label), "{refused:?}");
        }
    }

    let by_field = json!({"from": {"guest": "probe"}, "child_purpose": "Build"});
    assert_eq!(node.http("POST", "/v1/forks", by_field.to_string().as_bytes()).status, 400);
    assert_eq!(node.machines(), [parent]);
}

#[test]
fn returning_machine_loses_a_name_that_was_taken() {
    let cluster = Cluster::with_fakes("name-twice", 2, 1);
    let node = cluster.node(0);
    let older = named(cluster.node(1), "web");

    cluster.signal(1, Signal::STOP);
    eventually("the name is free", || fork(node, &["--name", "web"]).code == Some(0));
    let newer = id_of(node, "web");
    cluster.signal(1, Signal::CONT);

    let events = || node.cli(&["events", "--no-follow", "--type", "machine.unnamed", "--output", "json"]).out;
    eventually("the older machine has lost its name", || events().contains(&older));
    let shown = cluster.node(1).json(&["show", &older]);
    assert_eq!((&shown["machine"]["name"], &shown["machine"]["ended"]), (&Value::Null, &Value::Null));
    assert_eq!([id_of(node, "web"), id_of(cluster.node(1), "web")], [&*newer, &*newer]);
}
