//! Clusters in which an earlier release and this build run together. Releases before the last are tested in `make soak`.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};

use super::stage::Cluster;
use crate::linux::{in_time, sh};
use crate::stored::Stored;
use crate::support::{PROGRAM, ids};

/// The commit of the latest release.
const LATEST: &str = "dc1729b2";
/// Contains `base.img`, a template that release 1edf0eb exported on the software CPU.
const ARCHIVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/node/linux/data-1edf0eb.tar.zst");
/// Number of tasks that must succeed between two steps of the upgrade.
const STEP_TASKS: u64 = 6;

/// Returns the program of the earlier release, or `None` if this clone cannot build it.
fn released(commit: &str) -> Option<PathBuf> {
    let cache = std::env::var_os("XDG_CACHE_HOME").map_or_else(|| std::env::home_dir().unwrap().join(".cache"), PathBuf::from);
    let program = cache.join(format!("farfork/released/farfork-{commit}"));
    if program.is_file() {
        return Some(program);
    }
    let has_commit = Command::new("git").args(["cat-file", "-e", commit]).status().is_ok_and(|status| status.success());
    assert!(!has_commit, "{} is missing: run cluster/tests/released.sh {commit}", program.display());
    None
}

/// Returns a job's number of tasks in a state, or 0 if the node cannot tell at the moment.
fn count(cluster: &Cluster, at: usize, job: &str, state: &str) -> u64 {
    let response = cluster.node(at).http("GET", &format!("/v1/jobs/{job}"), b"");
    if response.status == 200 { response.json()["job"]["counts"][state].as_u64().unwrap() } else { 0 }
}

fn wait_for_progress(cluster: &Cluster, at: usize, job: &str) {
    let mut before = 0;
    in_time("a task has succeeded", || {
        before = count(cluster, at, job, "succeeded");
        before > 0
    });
    in_time("more tasks succeed", || count(cluster, at, job, "succeeded") >= before + STEP_TASKS);
}

/// Returns the number of nodes that hold all of a template.
fn holders(cluster: &Cluster, at: usize, template: &str) -> usize {
    let explained: Value =
        serde_json::from_str(&cluster.node(at).cli(&["explain", template, "--output=json"]).out).unwrap_or_default();
    explained["nodes"].as_array().into_iter().flatten().filter(|node| node["settled_percent"] == 100).count()
}

/// The second copy may follow the response: an older node gives up if its connection is to the sender's previous process.
fn pause_with_two_copies(cluster: &Cluster, at: usize, machine: &str) {
    cluster.node(at).json(&["pause", machine]);
    in_time("the paused machine has two copies", || {
        cluster.node(at).json(&["ls", "--paused"])["machines"][0]["copies"].as_array().unwrap().len() == 2
    });
}

/// Waits until the first `hosts` nodes have applied the same entries, and asserts that they computed the same allocations.
fn assert_replicas_agree(cluster: &Cluster, hosts: usize) {
    let mut lists = Vec::new();
    in_time("all nodes have applied the same entries", || {
        lists = (0..hosts).map(|host| cluster.list(host, true).unwrap()).collect();
        lists.iter().all(|list| list["applied"] == lists[0]["applied"])
    });
    let allocations = |list: &Value| -> Vec<Value> {
        list["nodes"].as_array().unwrap().iter().map(|row| json!([row["name"], row["taken"], row["images"]])).collect()
    };
    for (host, list) in lists.iter().enumerate() {
        assert_eq!(allocations(list), allocations(&lists[0]), "the replica of node {host}");
    }
}

#[test]
fn real_cluster_upgrades_one_node_at_a_time_while_a_job_runs() {
    upgrade_from(LATEST);
}

#[test]
fn real_older_cluster_upgrades_from_34b0956() {
    upgrade_from("34b0956");
}

#[test]
fn real_older_cluster_upgrades_from_1edf0eb() {
    upgrade_from("1edf0eb");
}

fn upgrade_from(commit: &str) {
    let Some(old) = released(commit) else { return println!("SKIPPED: this clone lacks the commit of the release") };
    let files = tempfile::tempdir().unwrap();
    let mut unpack = Command::new("tar");
    unpack.args(["--use-compress-program", "zstd --long=27", "-xf", ARCHIVE, "--directory"]).arg(files.path()).arg("base.img");
    assert!(unpack.status().unwrap().success());
    let mut cluster = Cluster::unstarted("upgrade", 4);
    cluster.node_args.push("--cpu=soft".to_owned());
    (0..4).for_each(|host| cluster.set_program(host, &old));
    cluster.init(0);
    (1..3).for_each(|host| cluster.add_node(host, true));
    cluster.wait_for_nodes(3, 3);
    cluster.node(0).json(&["template", "import", "base", files.path().join("base.img").to_str().unwrap()]);

    // The job has more tasks than can finish, so that it runs through every step.
    let request = json!({
        "template": "base", "inputs": { "count": 100_000 }, "work": { "exec": ["sh", "-c", "sleep 1; echo task $FARFORK_TASK"] },
        "replicas": 3, "retries": 20, "max_parallel": 3, "cpu_millis": 100,
    });
    let submitted = cluster.node(0).http("POST", "/v1/jobs", request.to_string().as_bytes());
    let job = submitted.json()["job"]["id"].as_str().unwrap_or_else(|| panic!("{submitted:?}")).to_owned();

    let mut paused = String::new();
    for host in 0..3 {
        in_time("all nodes hold the job's template", || holders(&cluster, host, "base") == 3);
        wait_for_progress(&cluster, host, &job);
        cluster.crash(host);
        cluster.set_program(host, PROGRAM.as_ref());
        cluster.start_with(host, &["--template-copies=2"]);
        wait_for_progress(&cluster, host, &job);
        cluster.wait_for_nodes(3, 3);
        if host == 0 {
            // Old nodes fork a new node's template, and store its paused machine.
            paused = ids(&cluster.node(0).json(&["fork", "base", "--on", "node-0"])["children"]).remove(0);
            sh(cluster.node(0), &paused, "echo kept >/tmp/note");
            cluster.node(0).json(&["snapshot", &paused, "new"]);
            pause_with_two_copies(&cluster, 0, &paused);
            let child = ids(&cluster.node(1).json(&["fork", "new", "--on", "node-2"])["children"]).remove(0);
            assert_eq!(sh(cluster.node(2), &child, "cat /tmp/note"), "kept");
            if commit != LATEST {
                let refused = cluster.node(0).cli(&["fork", "new", "--", "true"]);
                assert!(refused.err.contains("does not support forks with a command"), "{refused:?}");
            }
            // The machine goes to an old node and is paused there, with a copy from the old release.
            cluster.node(1).json(&["resume", &paused, "--on", "node-1"]);
            pause_with_two_copies(&cluster, 1, &paused);
        }
        assert_replicas_agree(&cluster, 3);
    }
    cluster.node(2).json(&["resume", &paused]);
    assert_eq!(sh(cluster.node(2), &paused, "cat /tmp/note"), "kept");
    for name in ["base", "new"] {
        let has_copy = |host: &usize| Stored::of(cluster.node(*host).path()).names().iter().any(|stored| stored == name);
        in_time(&format!("two nodes store {name}"), || (0..3).filter(has_copy).count() >= 2);
    }

    assert_eq!(count(&cluster, 0, &job, "failed"), 0);
    let done = count(&cluster, 0, &job, "succeeded");
    let results = cluster.node(1).cli(&["job", "results", &job]).out;
    let mut tasks = BTreeSet::new();
    for result in results.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()) {
        let task = result["task"].as_u64().unwrap();
        assert!(tasks.insert(task) && result["stdout"] == format!("task {task}\n"), "{result}");
    }
    assert!(done > 0 && tasks.len() as u64 >= done, "{} results of {done} tasks", tasks.len());

    // A node of the old release that joins now replays what the new nodes have written.
    cluster.add_node(3, false);
    in_time("the node has caught up", || cluster.row(3, 3)["life"] == "up");
    let child = ids(&cluster.node(3).json(&["fork", "new", "--on", "node-3"])["children"]).remove(0);
    assert_eq!(sh(cluster.node(3), &child, "cat /tmp/note"), "kept");
    assert_replicas_agree(&cluster, 4);
}
