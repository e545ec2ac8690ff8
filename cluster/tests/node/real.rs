//! End-to-end tests of a node with real machines. Needs KVM, and root for cgroups.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use vm::harness::{count, held, seed};

use crate::stored::Stored;
use crate::support::{Node, eventually, ids, is_root, remove_groups};

fn start() -> Node {
    Node::start_in(tempfile::tempdir().unwrap(), &[])
}

pub(crate) fn pids() -> BTreeSet<i32> {
    let entries = std::fs::read_dir("/proc").unwrap().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

/// Returns the PIDs of a process and all its descendants.
pub(crate) fn family(pid: i32) -> BTreeSet<i32> {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let children = tasks.filter_map(|task| std::fs::read_to_string(task.path().join("children")).ok());
    let children: Vec<i32> =
        children.flat_map(|text| text.split_whitespace().map(|pid| pid.parse().unwrap()).collect::<Vec<_>>()).collect();
    children.into_iter().flat_map(family).chain([pid]).collect()
}

/// Counts the cgroups of this node's workers in the `pids` hierarchy.
fn groups(node: &Node) -> usize {
    let data = std::fs::read_to_string(node.path().join("data/node.json")).unwrap();
    let id = serde_json::from_str::<Value>(&data).unwrap()["node"].as_str().unwrap().replace('-', "");
    let path = format!("/sys/fs/cgroup/pids/farfork-{}/workers", &id[20..]);
    std::fs::read_dir(path).into_iter().flatten().flatten().filter(|entry| entry.path().is_dir()).count()
}

/// Returns whether all remaining workers are shells (pre-built workers without a machine).
pub(crate) fn has_only_shells(node: &Node) -> bool {
    let metrics = node.http("GET", "/metrics", b"").body;
    let shells = |state: &str| {
        let name = format!("farfork_shells{{state=\"{state}\"}} ");
        metrics.lines().find_map(|line| line.strip_prefix(&name)).unwrap().trim().parse::<usize>().unwrap()
    };
    groups(node) <= shells("ready") + shells("building")
}

#[test]
fn a_user_forks_branches_saves_loads_and_kills() {
    let mut node = start();
    let forked = node.json(&["fork", "--guest", "probe", "-n", "20", "--ram", "16MiB", "--verify"]);
    let children = forked["children"].as_array().unwrap();
    assert_eq!(children.len(), 20, "{forked}");
    assert!(children.iter().all(|child| child["verified_pages"].as_u64().unwrap() == 1024), "{forked}");
    assert_eq!(node.machines().len(), 20);
    let image = forked["image"]["id"].as_str().unwrap();
    let first = children[0]["id"].as_str().unwrap();

    let branched = node.json(&["branch", first, "-n", "3"]);
    assert_eq!(branched["children"].as_array().unwrap().len(), 3, "{branched}");
    assert!(branched["freeze"]["dirty_pages"].as_u64().unwrap() > 0, "{branched}");
    let shown = node.json(&["show", first]);
    assert!(shown["usage"]["pss_bytes"].as_u64().unwrap() > 0, "{shown}");
    // `show` also accepts the short ID that tables print.
    assert_eq!(node.json(&["show", &first[first.len() - 8..]])["id"], shown["id"]);

    let saved = node.json(&["image", "save", image, "warm"]);
    let taken = node.cli(&["image", "save", image, "warm", "--output", "json"]);
    assert_eq!((taken.code, taken.error_code().as_str()), (Some(4), "NAME_TAKEN"));
    let loaded = node.json(&["image", "load", "warm"]);
    assert_eq!(loaded["digest"], saved["digest"], "{loaded}");
    assert_ne!(loaded["id"], image);
    let again = node.json(&["fork", "--from", loaded["id"].as_str().unwrap(), "-n", "2"]);
    assert_eq!(again["children"].as_array().unwrap().len(), 2);
    assert_eq!(node.cli(&["image", "rm", image]).code, Some(0));
    assert_eq!(node.cli(&["image", "rm", "warm"]).code, Some(0));
    assert_eq!(node.cli(&["fork", "--from", image]).code, Some(4));

    assert_eq!(node.machines().len(), 25);
    assert_eq!(node.cli(&["kill", "--all"]).code, Some(0));
    assert_eq!(node.machines().len(), 0);
    let metrics = node.http("GET", "/metrics", b"");
    assert!(metrics.body.contains("farfork_fork_stage_seconds_bucket"), "{metrics:?}");
    let before = family(node.pid().as_raw_pid());
    node.signal(rustix::process::Signal::TERM);
    assert_eq!(node.wait().code(), Some(0));
    eventually("every process of the node is gone", || before.is_disjoint(&pids()));
    assert_eq!(groups(&node), 0);
}

#[test]
fn oom_killer_prefers_machines_to_their_node() {
    let node = start();
    node.json(&["fork", "--guest", "probe", "--ram", "16MiB"]);
    // A prepared worker may exit at any time.
    let score = |pid: i32| std::fs::read_to_string(format!("/proc/{pid}/oom_score_adj")).ok()?.trim().parse::<i32>().ok();
    let own = node.pid().as_raw_pid();
    let others: Vec<i32> = family(own).into_iter().filter(|pid| *pid != own).filter_map(score).collect();
    assert!(others.len() >= 2 && others.iter().all(|other| *other > score(own).unwrap()), "{others:?}");
}

#[test]
fn crashed_machine_is_shown_with_its_reason() {
    let node = start();
    let forked = node.json(&["fork", "--guest", "probe", "-n", "3", "--ram", "16MiB"]);
    let before = family(node.pid().as_raw_pid());
    // Kill everything except the node and the zygote, which includes all workers and shells.
    let zygote: BTreeSet<i32> = before.iter().copied().filter(|pid| *pid != node.pid().as_raw_pid()).take(1).collect();
    for worker in before.iter().filter(|pid| **pid != node.pid().as_raw_pid() && !zygote.contains(pid)) {
        rustix::process::kill_process(rustix::process::Pid::from_raw(*worker).unwrap(), rustix::process::Signal::KILL)
            .unwrap_or_default();
    }
    eventually("no machine runs", || node.machines().is_empty());
    let ended = node.json(&["ls", "--all"]);
    let ended = ended["machines"].as_array().unwrap();
    assert_eq!(ids(&forked["children"]).len(), ended.len());
    for machine in ended {
        assert_eq!(machine["state"], "ended", "{machine}");
        assert_eq!(machine["ended"]["reason"], "WORKER_CRASHED", "{machine}");
    }
    // The node still works.
    node.json(&["fork", "--from", forked["image"]["id"].as_str().unwrap(), "-n", "2"]);
}

#[test]
fn machine_that_does_not_fit_is_rejected_and_leaves_nothing() {
    let node = start();
    let refused = node.cli(&["fork", "--guest", "probe", "--ram", "16MiB", "--memory-limit", "4KiB", "--output", "json"]);
    assert_eq!((refused.code, refused.error_code().as_str()), (Some(2), "UNFIT"), "{refused:?}");
    let host_gib = vm::harness::host().memory_bytes() >> 30;
    if host_gib < 31 {
        let refused = node.cli(&["fork", "--guest", "probe", "--ram", "32GiB", "--output", "json"]);
        assert_eq!((refused.code, refused.error_code().as_str()), (Some(2), "UNFIT"), "{refused:?}");
    }
    assert_eq!(node.machines().len(), 0);
    let forked = node.json(&["fork", "--guest", "probe", "--ram", "16MiB", "--memory-limit", "8MiB", "-n", "2"]);
    assert_eq!(forked["failures"].as_array().unwrap().len(), 0, "{forked}");
}

#[test]
fn restarted_node_cleans_up_after_a_kill_at_any_moment() {
    let seed = seed();
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut directory = tempfile::tempdir().unwrap();
    let rounds = count(4, 20);
    for _ in 0..rounds {
        let node = Node::start_in(directory, &[]);
        let mut client = node.command(&["fork", "--guest", "probe", "-n", "40", "--ram", "16MiB"]);
        let mut client = client.stdout(std::process::Stdio::null()).stderr(std::process::Stdio::null()).spawn().unwrap();
        std::thread::sleep(Duration::from_micros(rng.u64(0..250_000)));
        let before = family(node.pid().as_raw_pid());
        directory = node.crash();
        client.wait().unwrap();
        eventually("every process of the node is gone", || before.is_disjoint(&pids()));
    }
    let node = Node::start_in(directory, &[]);
    assert_eq!(node.machines().len(), 0);
    assert_eq!(groups(&node), 0, "cgroups of earlier nodes are left");
    node.json(&["fork", "--guest", "probe", "-n", "2", "--ram", "16MiB", "--verify"]);
    held("nodes killed in the middle of forks", rounds);
}

#[test]
fn two_nodes_share_a_host() {
    let (one, other) = (start(), start());
    one.json(&["fork", "--guest", "probe", "-n", "3", "--ram", "16MiB"]);
    other.json(&["fork", "--guest", "probe", "-n", "4", "--ram", "16MiB"]);
    remove_groups(&one.crash().path().join("data"));
    assert_eq!(other.machines().len(), 4);
    other.json(&["fork", "--guest", "probe", "-n", "2", "--ram", "16MiB", "--verify"]);
}

#[test]
fn full_store_rejects_a_save_and_is_unchanged() {
    if !is_root() {
        println!("SKIPPED: only root may mount a small file system");
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("data/store");
    std::fs::create_dir_all(&store).unwrap();
    let small = std::process::Command::new("mount").args(["-t", "tmpfs", "-o", "size=1m", "none"]).arg(&store).status();
    assert!(small.unwrap().success(), "this test mounts a small file system: it needs root");
    let unmount = Unmount(store.clone());
    let node = Node::start_in(directory, &[]);
    let forked = node.json(&["fork", "--guest", "probe", "--ram", "64MiB"]);
    let refused = node.cli(&["image", "save", forked["image"]["id"].as_str().unwrap(), "warm", "--output", "json"]);
    assert_eq!((refused.code, refused.error_code().as_str()), (Some(4), "STORE_FULL"), "{refused:?}");
    assert!(refused.err.contains("no space"), "{refused:?}");
    node.json(&["store", "gc"]);
    let stored = Stored::of(node.path());
    assert_eq!((stored.names(), stored.bytes()), (Vec::new(), 0));
    assert_eq!(node.machines().len(), 1);
    drop(node);
    drop(unmount);
}

struct Unmount(std::path::PathBuf);

impl Drop for Unmount {
    fn drop(&mut self) {
        let _ = std::process::Command::new("umount").arg("-l").arg(&self.0).status();
    }
}
