//! `farfork template push`, `pull` and `key` with real guests, against `docker-registry` on loopback.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use artifact::testing::{Action, PASSWORD, Registry};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cluster::stage::Cluster;
use crate::linux::{self, BASE, sh};
use crate::support::{CliOutput, Node, PROGRAM, eventually};

/// Runs a command with the registry credentials in `login`, which need not exist.
fn run(node: &Node, login: &Path, arguments: &[&str]) -> CliOutput {
    let mut command = node.command(&[arguments, &["--output", "json"]].concat());
    CliOutput::of(command.env("REGISTRY_AUTH_FILE", login).output().unwrap())
}

fn answer(said: &CliOutput) -> Value {
    assert_eq!(said.code, Some(0), "{said:?}");
    serde_json::from_str(&said.out).unwrap()
}

/// Starts a node that accepts one key, and whose user has the registry credentials in `login`.
fn start(directory: TempDir, key: &str, login: &Path) -> Node {
    let mut command = Command::new(PROGRAM);
    command.env("REGISTRY_AUTH_FILE", login);
    Node::start_by(command, directory, &[&linux::cpu(), "--template-key", key, "--page-deadline", "8s"])
}

fn pulling(node: &Node) -> Value {
    node.http("GET", "/v1/templates/base/content", b"").json()["pulling"].clone()
}

#[test]
fn real_signed_template_is_forked_from_a_registry_before_it_has_arrived() {
    let work = tempfile::tempdir().unwrap();
    let registry = Registry::start(work.path(), true);
    let (login, no_login, key) = (work.path().join("login"), work.path().join("none"), work.path().join("key"));
    registry.log_in(&login);
    let (url, key_file) = (registry.url("base"), key.to_str().unwrap());

    let source = linux::node_with(BASE);
    let public = source.json(&["template", "key", "new", key_file])["public_key"].as_str().unwrap().to_owned();
    assert_eq!(key.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(run(&source, &login, &["template", "key", "new", key_file]).error_code(), "USAGE");
    assert_eq!(source.cli(&["template", "key", "show", key_file]).out.trim_end(), public);

    let target = start(tempfile::tempdir().unwrap(), &public, &no_login);
    let (push, pull) = (["template", "push", "base", &url], ["template", "pull", "base", &url]);
    assert_eq!(run(&source, &no_login, &push).error_code(), "REGISTRY");
    assert_eq!(run(&source, &login, &["template", "push", "other", &url]).error_code(), "UNKNOWN_TEMPLATE");
    answer(&run(&source, &login, &push));
    assert_eq!(run(&target, &login, &pull).error_code(), "NOT_SIGNED");
    let pushed = answer(&run(&source, &login, &[&push[..], &["--sign", key_file]].concat()));
    assert_eq!(pushed["uploaded_bytes"], 0, "{pushed}");

    // Until the registry recovers, it serves only the manifest, the index, the head and the hash pages.
    let mut blobs = Vec::new();
    registry.set_rule(move |request| {
        if request.is("GET", "/blobs/") && !blobs.iter().any(|url| url == request.url()) && blobs.len() < 2 {
            blobs.push(request.url().to_owned());
        }
        let is_served = !request.is("GET", "/blobs/") || blobs.iter().any(|url| url == request.url());
        if is_served { Action::Pass } else { Action::status(403) }
    });
    let pulled = answer(&run(&target, &login, &pull));
    assert_eq!(pulled["pulling"]["from"], pushed["reference"], "{pulled}");
    assert_eq!(run(&target, &login, &[&pull[..], &["--wait"]].concat()).error_code(), "REGISTRY");
    let shown = target.cli(&["template", "show", "base"]).out;
    assert!(shown.contains("\npulling ") && shown.contains("\nretrying "), "{shown}");
    let invalid = json!({ "from": format!("docker://ann:{PASSWORD}@{}/team", registry.address()) }).to_string();
    target.http("POST", "/v1/templates/base/pull", invalid.as_bytes()).refused(400, "BAD_REQUEST");
    for node in [&source, &target] {
        let audited = node.json(&["audit", "ls"]).to_string();
        assert!(audited.contains(&url) && !(audited + &node.log()).contains(PASSWORD));
    }

    // After a restart the node uses its own user's credentials. The fork begins with none of the guest's memory, and
    // outlasts a rate limit that is longer than the page deadline.
    let directory = target.crash();
    registry.take_requests();
    let mut limit = Some(Action::Respond { status: 429, headers: "Retry-After: 15\r\n".to_owned(), body: String::new() });
    registry.set_rule(move |request| limit.take_if(|_| request.is("GET", "/blobs/")).unwrap_or(Action::Pass));
    let target = start(directory, &public, &login);
    let child = &linux::fork(&target, BASE, 1)[0];
    assert_eq!(sh(&target, child, "echo here"), "here");
    let moved_bytes: usize = registry.take_requests().iter().map(|request| request.received_bytes).sum();
    println!("{moved_bytes} of {} bytes had arrived at the first output", pushed["total_bytes"]);
    eventually("the pull is complete", || pulling(&target).is_null());
    assert!(answer(&run(&target, &login, &[&pull[..], &["--wait"]].concat()))["pulling"].is_null());

    drop(registry);
    let files = [&source, &target].map(|node| {
        node.export("base", &node.path().join("base.img"));
        std::fs::read(node.path().join("base.img")).unwrap()
    });
    assert!(files[0] == files[1], "the exported templates differ");
}

#[test]
fn real_cluster_pushes_from_the_node_with_the_template_and_publishes_a_pull() {
    let (cluster, work) = (Cluster::new("push", 2, 1), tempfile::tempdir().unwrap());
    let registry = cluster.run_in(0, || Registry::start(work.path(), false));
    let (holder, other, no_login) = (cluster.node(0), cluster.node(1), work.path().join("none"));
    let (one, two) = (registry.url("one"), registry.url("two"));
    for (name, memory) in [("one", "16MiB"), ("two", "32MiB")] {
        let forked = holder.json(&["fork", "--guest", "probe", "--ram", memory]);
        holder.json(&["image", "save", forked["image"]["id"].as_str().unwrap(), name]);
        answer(&run(other, &no_login, &["template", "push", name, &registry.url(name)]));
    }
    let digest =
        |node: &Node, name: &str| node.http("GET", &format!("/v1/templates/{name}/content"), b"").json()["digest"].clone();
    let pushed = digest(other, "one");
    holder.json(&["kill", "--all"]);
    holder.json(&["template", "rm", "one"]);
    holder.json(&["store", "gc"]);

    let pulled = answer(&run(holder, &no_login, &["template", "pull", "pulled", &one]));
    assert!(pushed.is_string() && pulled["digest"] == pushed && digest(other, "pulled") == pushed, "{pushed}: {pulled}");
    assert_eq!(other.json(&["fork", "pulled", "--on", "node-1"])["children"].as_array().unwrap().len(), 1);
    assert_eq!(run(holder, &no_login, &["template", "pull", "pulled", &two]).error_code(), "NAME_TAKEN");
    registry.set_rule(|_| Action::status(403));
    assert_eq!(run(other, &no_login, &["template", "push", "two", &two]).error_code(), "REGISTRY");
}
