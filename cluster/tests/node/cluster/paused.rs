//! Paused machines while nodes are lost, restart, or run out of disk space.

use serde_json::Value;

use super::stage::Cluster;
use crate::linux::{self, in_time, sh};
use crate::stored::Stored;
use crate::support::{eventually, ids, is_root};

/// Forks a machine on the first host and writes a note that exists only in its memory.
fn machine(cluster: &Cluster, more: &[&str]) -> String {
    let id = ids(&cluster.node(0).json(&[&["fork", "base", "--label", "a=b"], more].concat())["children"]).remove(0);
    sh(cluster.node(0), &id, "echo kept >/tmp/note");
    id
}

fn files(cluster: &Cluster, host: usize) -> usize {
    Stored::of(cluster.node(host).path()).names().iter().filter(|name| name.starts_with("paused.")).count()
}

fn paused(cluster: &Cluster, at: usize) -> Vec<Value> {
    let said = cluster.node(at).cli(&["ls", "--paused", "--output", "json"]);
    serde_json::from_str::<Value>(&said.out).ok().and_then(|list| list["machines"].as_array().cloned()).unwrap_or_default()
}

#[test]
fn real_paused_machine_resumes_exactly_once_after_its_node_is_lost() {
    let mut cluster = Cluster::for_linux("paused", 3, 3);
    linux::provide(cluster.node(0), linux::BASE);
    let (id, other) = (machine(&cluster, &[]), machine(&cluster, &["--at-end", "pause"]));
    let images = |cluster: &Cluster| [0, 1, 2].map(|host| ids(&cluster.node(host).json(&["image", "ls"])["images"]));
    let before = images(&cluster);
    assert_eq!(cluster.node(2).json(&["pause", &id])["copies"].as_array().unwrap().len(), 2);
    cluster.node(1).json(&["lifetime", &other, "1s"]);
    eventually("the lifetime has expired", || cluster.node(1).machines().is_empty() && paused(&cluster, 1).len() == 2);
    assert_eq!(images(&cluster), before, "paused machines keep no image in memory");
    assert!(cluster.node(1).cli(&["exec", &id, "--", "true"]).err.contains("is paused"));

    cluster.crash(0);
    let has_copies = |machine: &&Value| machine["copies"].as_array().unwrap().len() == 3;
    in_time("lost copies are replaced", || paused(&cluster, 1).iter().filter(has_copies).count() == 2);
    let resume = |host: usize| cluster.node(host).command(&["resume", &id, "--on", &format!("node-{host}")]).spawn().unwrap();
    assert!([1, 2, 1, 2].map(resume).map(|mut asking| asking.wait().unwrap().success()).contains(&true));
    assert_eq!(cluster.node(1).machines(), [id.as_str()]);
    assert_eq!(sh(cluster.node(1), &id, "cat /tmp/note"), "kept");
    assert_eq!(cluster.node(2).json(&["show", &id])["machine"]["labels"]["a"], "b");
    eventually("the resumed machine's files are removed", || [1, 2].map(|host| files(&cluster, host)) == [1, 1]);

    // Restart all nodes, then resume on the node that was down during the pause.
    cluster.node(1).json(&["pause", &id]);
    (1..3).for_each(|host| cluster.crash(host));
    (0..3).for_each(|host| cluster.start(host));
    cluster.wait_for_nodes(3, 3);
    assert_eq!(cluster.node(1).json(&["resume", &id, "--on", "node-0"])["node"], cluster.row(1, 0)["id"]);
    assert_eq!(sh(cluster.node(2), &id, "cat /tmp/note"), "kept");
    cluster.node(2).json(&["kill", &other]);
    eventually("nothing is left", || paused(&cluster, 0).is_empty() && files(&cluster, 1) + files(&cluster, 2) == 0);
}

#[test]
fn real_failed_pause_keeps_running_and_failed_resume_stays_paused() {
    if !is_root() {
        return println!("SKIPPED: a disk of its own takes root");
    }
    let mut cluster = Cluster::unstarted("nopause", 1);
    let disk = cluster.on_small_disk(0, "512m");
    cluster.node_args.push(linux::cpu());
    let mut cluster = cluster.joined(1);
    let node = cluster.node(0);
    linux::provide(node, linux::BASE);
    let id = machine(&cluster, &["--lifetime", "1h"]);
    // A pause stores only what changed, so change more than the disk has room for.
    sh(node, &id, "head -c 12m /dev/urandom >/dev/shm/changed && sync");
    // The store leaves a sixteenth of the file system free, so the pause fails after it has written 4 MiB.
    disk.fill_except((32 + 4) << 20);
    assert_eq!(node.cli(&["pause", &id, "--output", "json"]).error_code(), "STORE_FULL");
    assert_eq!((sh(node, &id, "cat /tmp/note").as_str(), files(&cluster, 0)), ("kept", 0));
    assert!(node.json(&["show", &id])["machine"]["ends_unix_ms"].is_u64());
    disk.make_room();

    node.json(&["pause", &id]);
    let stored = Stored::of(node.path());
    let image = stored.digest(stored.names().iter().find(|name| name.starts_with("paused.")).unwrap());
    stored.flip(image);
    assert_eq!(node.cli(&["resume", &id, "--output", "json"]).error_code(), "BAD_IMAGE");
    assert_eq!(paused(&cluster, 0).len(), 1);
    // A node does not read a corrupt record again, so it finds the restored one only after a restart.
    cluster.crash(0);
    stored.flip(image);
    stored.remove_indexes();
    cluster.start(0);
    cluster.wait_for_nodes(1, 1);
    cluster.node(0).json(&["resume", &id]);
    assert_eq!(sh(cluster.node(0), &id, "cat /tmp/note"), "kept");
}
