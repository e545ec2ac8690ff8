//! Clusters whose durable tier is a bucket, on a real S3 server.

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::PermissionsExt;

use ::bucket::testing::{self, BUCKET, SECRET_KEY, Server};
use chaos::proxy::{Behavior, Listening, Proxy};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::stage::Cluster;
use crate::linux::{self, in_time, sh};
use crate::support::{Node, PROGRAM, ids};

pub(super) fn server() -> Option<(Server, TempDir)> {
    if Server::program().is_none() {
        println!("SKIPPED: SeaweedFS is not installed: `make setup` installs it");
        return None;
    }
    let directory = tempfile::tempdir().unwrap();
    Some((Server::start(directory.path()).unwrap(), directory))
}

/// Gives the node of a host the bucket, which it reaches through a proxy on its own loopback address.
pub(super) fn connect(cluster: &mut Cluster, host: usize, server: &Server) -> Listening {
    let proxy = Proxy::new(server.address())
        .serve(cluster.run_in(host, || TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap()))
        .unwrap();
    let variables: Vec<String> =
        testing::variables(proxy.address).iter().map(|(name, value)| format!("{name}={value}")).collect();
    let script =
        format!("#!/bin/sh\nexec env {} FARFORK_STORE_BUCKET=s3://{BUCKET}/library '{PROGRAM}' \"$@\"\n", variables.join(" "));
    let path = cluster.directory(host).join("farfork");
    fs::write(&path, script).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    cluster.set_program(host, &path);
    proxy
}

/// Returns a decompressed file of `tests/fixtures`.
pub(super) fn fixture(name: &str) -> Vec<u8> {
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(name);
    let output = std::process::Command::new("xz").arg("-dc").arg(path).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    output.stdout
}

fn status(node: &Node) -> Value {
    node.json(&["store"])["bucket"].take()
}

fn expected_status(templates: u64, paused_machines: u64) -> Value {
    json!({
        "url": format!("s3://{BUCKET}/library"),
        "templates": templates,
        "paused_machines": paused_machines,
        "pending_templates": [],
        "pending_machines": [],
    })
}

fn wait_until_stored(node: &Node, templates: u64, paused_machines: u64) {
    let expected = expected_status(templates, paused_machines);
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
    proxies[0].set(Behavior::Down);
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
    proxies[0].set(Behavior::Pass);
    for removal in removals {
        node.json(removal);
    }
    assert!(!node.log().contains(SECRET_KEY));
    old.crash(0);

    proxies[1].set(Behavior::Down);
    new.init(0);
    proxies[1].set(Behavior::Pass);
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
fn real_volumes_and_checkpoints_are_adopted_and_garbage_is_collected() {
    let Some((server, _directory)) = server() else { return };
    let [mut old, mut new] = [("wholeold", 1), ("wholenew", 2)].map(|(name, hosts)| Cluster::unstarted(name, hosts));
    let _proxies = [connect(&mut old, 0, &server), connect(&mut new, 0, &server), connect(&mut new, 1, &server)];
    old.node_args.push(linux::cpu());
    new.node_args.push(linux::cpu());
    let old_cluster = &mut old.joined(1);
    let node = old_cluster.node(0);
    linux::provide(node, linux::BASE);
    for name in ["data", "removed"] {
        node.json(&["volume", "create", name, "--size", "32MiB"]);
    }
    let writer =
        ids(&node.json(&["fork", "base", "--volume", "data:/data", "--volume", "removed:/removed"])["children"]).remove(0);
    sh(node, &writer, "echo first >/data/note; head -c 8000000 /dev/urandom >/removed/large; sync");
    let machine = ids(&node.json(&["fork", "base", "--volume", "data:/data:ro"])["children"]).remove(0);
    let checkpoint = node.json(&["checkpoint", &machine])["id"].as_str().unwrap().to_owned();
    sh(node, &machine, "touch /tmp/later");
    node.json(&["pause", &machine]);
    sh(node, &writer, "echo second >/data/note");
    node.json(&["kill", &writer]);
    let is_stored = |node: &Node, volumes: u64| {
        let mut expected = expected_status(1, 1);
        (expected["volumes"], expected["checkpoints"]) = (volumes.into(), 1.into());
        status(node) == expected
    };
    in_time("the volumes are unlocked", || !node.json(&["volume", "ls"]).to_string().contains("machine"));
    in_time("everything is stored", || is_stored(node, 2));
    node.json(&["volume", "rm", "removed"]);
    let freed = |node: &Node| node.json(&["store", "gc", "--bucket", "--now"])["bucket_freed_bytes"].as_u64().unwrap();
    assert_eq!(node.json(&["store", "gc", "--bucket"])["bucket_freed_bytes"], 0, "the packs are recent");
    let size = || server.list("library/packs").unwrap().iter().map(|(_, len)| len).sum::<u64>();
    let before = size();
    in_time("the volume's data is freed", || (freed(node), size() + 8_000_000 < before).1);
    assert!(is_stored(node, 1));
    old_cluster.crash(0);

    let mut new = new.joined(1);
    let node = new.node(0);
    in_time("everything is adopted", || is_stored(node, 1));
    assert!(old_cluster_is_refused(old_cluster));
    freed(node);
    node.json(&["resume", &machine, "--on", "node-1"]);
    assert_eq!(sh(node, &machine, "echo 3 >/proc/sys/vm/drop_caches; cat /data/note; ls /tmp/later"), "first\n/tmp/later");
    node.json(&["rollback", &machine, &checkpoint]);
    sh(node, &machine, "! test -e /tmp/later");
    let reader = ids(&node.json(&["fork", "base", "--volume", "data:/data:ro", "--on", "node-1"])["children"]).remove(0);

    // A machine on the other node keeps what it reads from the bucket, although all names are gone.
    node.json(&["kill", &machine]);
    node.json(&["volume", "rm", "data"]);
    while let Some(object) = node.json(&["store", "ls"])["objects"].as_array().unwrap().iter().find(|of| of["kind"] != "volume")
    {
        node.cli(&["template", "rm", object["name"].as_str().unwrap()]);
    }
    in_time("only tombstones are left", || {
        server.list("library/names").unwrap().iter().all(|(key, _)| key.contains("/resumed/"))
    });
    freed(node);
    assert_eq!(sh(node, &reader, "cat /data/note; cat /bin/* 2>/dev/null | head -c 1000000 | wc -c"), "second\n1000000");
    new.crash(1);
    assert!(new.node(0).cli(&["store", "gc", "--bucket", "--now"]).err.contains("without node-1"));
}

/// Starts a cluster whose bucket has been taken over, and returns whether it refuses to collect it.
fn old_cluster_is_refused(cluster: &mut Cluster) -> bool {
    cluster.start(0);
    cluster.wait_for_nodes(1, 1);
    let said = cluster.node(0).cli(&["store", "gc", "--bucket", "--now"]);
    cluster.crash(0);
    said.err.contains("another cluster has taken over")
}

#[test]
fn real_bucket_of_release_34b0956_is_adopted_and_collected() {
    let Some((server, _directory)) = server() else { return };
    // It has two templates and a paused machine of the probe guest, and what a resumed machine and a removed template have left.
    let fixture = fixture("bucket-34b0956.tar.xz");
    let mut fixture = tar::Archive::new(&fixture[..]);
    for mut file in fixture.entries().unwrap().map(Result::unwrap).filter(|entry| entry.header().entry_type().is_file()) {
        let mut content = Vec::new();
        std::io::copy(&mut file, &mut content).unwrap();
        server.put(file.path().unwrap().to_str().unwrap(), content).unwrap();
    }
    let mut cluster = Cluster::unstarted("released", 1);
    cluster.node_args.push("--cpu=soft".to_owned());
    let _proxy = connect(&mut cluster, 0, &server);
    let cluster = cluster.joined(1);
    let node = cluster.node(0);
    wait_until_stored(node, 2, 1);
    assert!(node.json(&["store", "gc", "--bucket", "--now"])["bucket_freed_bytes"].as_u64().unwrap() > 0);
    wait_until_stored(node, 2, 1);
    for template in ["app", "team/app"] {
        node.json(&["fork", template]);
    }
    node.json(&["resume", &paused(node)[0]]);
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
