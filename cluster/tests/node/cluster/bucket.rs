//! Clusters whose durable tier is a bucket, on a real S3 server.

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::PermissionsExt;

use ::bucket::testing::{self, BUCKET, Fault, Proxy, SECRET_KEY, Server};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::stage::Cluster;
use crate::linux::{self, in_time, sh};
use crate::support::{Node, PROGRAM, ids};

fn server() -> Option<(Server, TempDir)> {
    if Server::program().is_none() {
        println!("SKIPPED: SeaweedFS is not installed: `make setup` installs it");
        return None;
    }
    let directory = tempfile::tempdir().unwrap();
    Some((Server::start(directory.path()).unwrap(), directory))
}

/// Gives the node of a host the bucket, which it reaches through a proxy on its own loopback address.
fn connect(cluster: &mut Cluster, host: usize, server: &Server) -> Proxy {
    let proxy = Proxy::start(cluster.run_in(host, || TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap()), server).unwrap();
    let variables: Vec<String> =
        testing::variables(proxy.address()).iter().map(|(name, value)| format!("{name}={value}")).collect();
    let script =
        format!("#!/bin/sh\nexec env {} FARFORK_STORE_BUCKET=s3://{BUCKET}/library '{PROGRAM}' \"$@\"\n", variables.join(" "));
    let path = cluster.directory(host).join("farfork");
    fs::write(&path, script).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    cluster.set_program(host, &path);
    proxy
}

fn status(node: &Node) -> Value {
    node.json(&["store"])["bucket"].take()
}

fn wait_until_stored(node: &Node, templates: u64, paused_machines: u64) {
    let expected = json!({
        "url": format!("s3://{BUCKET}/library"),
        "templates": templates,
        "paused_machines": paused_machines,
        "pending_templates": [],
        "pending_machines": [],
    });
    in_time(&format!("the bucket's state is {expected}"), || status(node) == expected);
}

fn error_code(node: &Node, arguments: &[&str]) -> String {
    node.cli(&[arguments, &["--output", "json"]].concat()).error_code()
}

fn paused(node: &Node) -> Vec<String> {
    ids(&node.json(&["ls", "--paused"])["machines"])
}

#[test]
fn real_new_cluster_finds_what_was_not_removed_or_resumed() {
    let Some((server, _directory)) = server() else { return };
    let [mut old, mut new] = ["bucketold", "bucketnew"].map(|name| Cluster::unstarted(name, 1));
    let proxies = [&mut old, &mut new].map(|cluster| {
        cluster.node_args.push(linux::cpu());
        connect(cluster, 0, &server)
    });
    old.init(0);
    old.wait_for_nodes(1, 1);
    let node = old.node(0);
    linux::provide(node, linux::BASE);
    old.template(0, "removed");
    let [kept, resumed, killed] = <[String; 3]>::try_from(ids(&node.json(&["fork", "base", "-n", "3"])["children"])).unwrap();
    sh(node, &kept, "echo kept >/tmp/note");
    for machine in [&kept, &resumed, &killed] {
        node.json(&["pause", machine]);
    }
    wait_until_stored(node, 2, 3);

    // Packs that vanish are uploaded again. The new cluster below depends on that.
    let packs = || server.list("library/packs").unwrap().into_iter().map(|(key, _)| key).collect::<Vec<String>>();
    for key in packs().iter().filter(|key| key.ends_with(".index")) {
        server.tamper(key, |_| None).unwrap();
    }
    wait_until_stored(node, 2, 3);
    assert!(packs().iter().any(|key| key.ends_with(".index")));

    // Removals need the bucket. Without it they fail, and change nothing.
    proxies[0].set(Some(Fault::Down));
    let removals: [&[&str]; 3] = [&["template", "rm", "removed"], &["resume", &resumed], &["kill", &killed]];
    std::thread::scope(|scope| {
        for removal in removals {
            scope.spawn(move || {
                let said = node.cli(removal);
                assert!(said.code != Some(0) && said.err.contains("the bucket is unavailable"), "{removal:?}: {said:?}");
            });
        }
        assert_eq!(status(node)["error"]["code"], "UNREACHABLE");
    });
    assert_eq!((paused(node).len(), node.machines().len()), (3, 0));
    proxies[0].set(None);
    for removal in removals {
        node.json(removal);
    }
    assert!(!node.log().contains(SECRET_KEY));
    old.crash(0);

    proxies[1].set(Some(Fault::Down));
    new.init(0);
    proxies[1].set(None);
    let node = new.node(0);
    wait_until_stored(node, 1, 1);
    assert_eq!(paused(node), [kept.as_str()]);
    assert_eq!(error_code(node, &["fork", "removed"]), "UNKNOWN_TEMPLATE");
    node.json(&["resume", &kept]);
    assert_eq!(sh(node, &kept, "cat /tmp/note"), "kept");
    let child = ids(&node.json(&["fork", "base"])["children"]).remove(0);

    // The child still reads its extents from the bucket after its template's removal. No entry is left to adopt.
    node.json(&["template", "rm", "base"]);
    assert_eq!(node.json(&["diff", &child])["changes"], serde_json::json!([]));
    let objects = node.json(&["store", "ls"])["objects"].take();
    let base = objects.as_array().unwrap().iter().find(|object| object["kind"] == "checkpoint").unwrap();
    node.json(&["template", "rm", base["name"].as_str().unwrap()]);
    assert_eq!(sh(node, &child, "cat /bin/* 2>/dev/null | head -c 1000000 | wc -c"), "1000000");
    in_time("only tombstones are left", || {
        server.list("library/names").unwrap().iter().all(|(key, _)| key.contains("/resumed/"))
    });
    wait_until_stored(node, 0, 0);

    // The old cluster comes back. It must not run the machine a second time.
    old.start(0);
    old.wait_for_nodes(1, 1);
    in_time("the old cluster refuses", || old.node(0).cli(&["resume", &kept]).err.contains("another cluster has taken over"));
    assert!(old.node(0).machines().is_empty());
}

#[test]
fn real_checkpoints_and_images_with_volumes_are_reported_as_left_out_and_not_adopted() {
    let Some((server, _directory)) = server() else { return };
    let [mut old, mut new] = ["leftold", "leftnew"].map(|name| Cluster::unstarted(name, 1));
    let _proxies = [&mut old, &mut new].map(|cluster| {
        cluster.node_args.push(linux::cpu());
        connect(cluster, 0, &server)
    });
    old.init(0);
    old.wait_for_nodes(1, 1);
    let node = old.node(0);
    linux::provide(node, linux::BASE);
    node.json(&["volume", "create", "data", "--size", "16MiB"]);
    let machine = ids(&node.json(&["fork", "base", "--volume", "data:/data:ro"])["children"]).remove(0);
    node.json(&["checkpoint", &machine]);
    node.json(&["pause", &machine]);
    in_time("the machine is left out", || status(node)["left_out"][0]["name"] == machine.as_str());
    in_time("the template is stored", || status(node)["templates"] == 1);
    let bucket = status(node);
    assert!(bucket["paused_machines"] == 0 && bucket["left_out_checkpoints"].is_u64(), "{bucket}");
    assert!(node.cli(&["store"]).out.contains("it has mounted volume data"));
    let has_checkpoint = || server.list("library/names").unwrap().iter().any(|(key, _)| key.contains("checkpoint"));
    in_time("the checkpoint is kept for this cluster", has_checkpoint);
    old.crash(0);

    new.init(0);
    let node = new.node(0);
    in_time("the machine is passed over", || node.log().contains("not adopted from the bucket"));
    wait_until_stored(node, 1, 0);
    assert!(paused(node).is_empty() && has_checkpoint());
}

#[test]
fn real_template_and_paused_machine_outlive_their_only_node() {
    let Some((server, _directory)) = server() else { return };
    let mut cluster = Cluster::unstarted("bucketlost", 2);
    let _proxies = [0, 1].map(|host| connect(&mut cluster, host, &server));
    let mut cluster = cluster.joined(1);
    // A cordoned node gets no copies.
    cluster.node(0).json(&["node", "cordon", "node-0"]);
    cluster.template(1, "probe");
    let machine = ids(&cluster.node(1).json(&["fork", "probe", "--on", "node-1"])["children"]).remove(0);
    assert_eq!(cluster.node(1).json(&["pause", &machine])["copies"].as_array().unwrap().len(), 1);
    wait_until_stored(cluster.node(0), 1, 1);

    cluster.crash(1);
    let node = cluster.node(0);
    node.json(&["node", "uncordon", "node-0"]);
    // Only the bucket can supply them.
    in_time("the machine can be resumed", || node.cli(&["resume", &machine]).code == Some(0));
    in_time("the template can be forked", || node.cli(&["fork", "probe", "--on", "node-0"]).code == Some(0));
}
