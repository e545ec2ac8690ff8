//! Jobs that fork Linux guests on three nodes. Has the same requirements as the `linux` tests.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use vm::harness::{count, held};

use super::{check, counts, job, results, show, submit_ok, with};
use crate::cluster::stage::Cluster;
use crate::linux::{BASE, PYTHON, Shared, in_time, node, provide};
use crate::support::eventually;

/// Starts three nodes and imports the template on the first.
fn real(name: &str, template: Shared, more: &[&str]) -> Cluster {
    let mut cluster = Cluster::unstarted(name, 3);
    cluster.node_args = more.iter().map(|text| (*text).to_owned()).collect();
    cluster.node_args.push(crate::linux::cpu());
    cluster.init(0);
    cluster.add_node(1, true);
    cluster.add_node(2, true);
    cluster.wait_for_nodes(3, 3);
    let file = provide(&node(&[]), template);
    cluster.node(0).json(&["template", "import", "warm", file.to_str().unwrap()]);
    cluster
}

fn sh(script: &str) -> Value {
    job(1, &["sh", "-c", script])
}

/// Waits for the job to finish, with the longer timeout for Linux guests.
fn ended(cluster: &Cluster, at: usize, id: &str) -> Value {
    let mut last = Value::Null;
    in_time("the job ends", || {
        last = show(cluster.node(at), id).unwrap_or_default();
        last["job"]["is_ended"] == true
    });
    last
}

/// Waits until `wanted` tasks have finished, restarting the timeout on progress. Returns the node that reported last.
fn wait_for_tasks(cluster: &Cluster, id: &str, wanted: u64) -> usize {
    let (mut at, mut ended) = (0, 0);
    while ended < wanted {
        in_time("another task ends", || {
            // Poll the nodes in turn, since any of them may have just been killed.
            at = (at + 1) % 3;
            let before = ended;
            ended = show(cluster.node(at), id).map_or(0, |job| counts(&job)[2..].iter().sum::<u64>()).max(before);
            ended > before
        });
    }
    at
}

#[test]
fn real_tasks_have_one_result_each_while_leader_and_workers_die() {
    let tasks = u32::try_from(count(60, 200)).unwrap();
    let mut cluster = real("jobs-x", PYTHON, &[]);
    // Where KVM emulates guest kernels, starting a program takes seconds. A running interpreter responds at once.
    let code = "[uuid.uuid4().hex, INDEX * 7]";
    let request = with(
        job(tasks, &[]),
        json!({ "work": { "eval": code }, "replicas": 3, "retries": 20, "max_parallel": (tasks / 3).min(60), "cpu_millis": 100 }),
    );
    let began = Instant::now();
    let id = submit_ok(cluster.node(0), &request);
    for percent in [10, 50, 90] {
        let at = wait_for_tasks(&cluster, &id, u64::from(tasks) * percent / 100);
        let mut leader = None;
        eventually("there is a leader", || {
            leader = cluster.leader(at);
            leader.is_some()
        });
        let leader = leader.unwrap();
        let victim = if percent == 50 { (0..3).find(|node| *node != leader).unwrap() } else { leader };
        println!("{percent} % after {:?}: node {victim} is killed, node {leader} leads", began.elapsed());
        cluster.crash(victim);
        cluster.start(victim);
    }
    wait_for_tasks(&cluster, &id, u64::from(tasks));
    let last = ended(&cluster, 0, &id);
    println!("{tasks} tasks after {:?}: {last}", began.elapsed());
    assert_eq!(counts(&last), [0, 0, u64::from(tasks), 0], "{last}");
    let task_results = results(cluster.node(1), &id);
    check(&task_results, tasks, |task, result| {
        result["value"].as_str().is_some_and(|value| value.ends_with(&format!(", {}]", task * 7)))
    });
    let ids: BTreeSet<&str> = task_results.iter().filter_map(|result| result["value"].as_str()?.split(',').next()).collect();
    assert_eq!(ids.len(), task_results.len(), "every machine generates a different UUID");
    held("real tasks with one result each", u64::from(tasks));
}

/// Kills a holder while children on another node still need pages from it. Returns the finished job and its results.
fn holder_dies(name: &str, replicas: u8) -> (Value, Vec<Value>) {
    let tasks = 12;
    let mut cluster = real(name, BASE, &["--page-deadline", "4s"]);
    cluster.node(0).json(&["node", "cordon", "node-2"]);
    if replicas > 1 {
        // First replicate the whole image to a second node.
        let waits = with(sh("sleep 1000"), json!({ "replicas": 2 }));
        let id = submit_ok(cluster.node(0), &waits);
        in_time("another node has the whole image", || {
            let explained = cluster.node(0).json(&["explain", "warm"]);
            let settled = |node: &&Value| node["settled_percent"] == 100;
            explained["nodes"].as_array().unwrap().iter().filter(settled).count() >= 2
        });
        cluster.node(0).http("POST", &format!("/v1/jobs/{id}/cancel"), b"");
    }
    // This node fetches pages only on demand.
    cluster.crash(2);
    cluster.start_with(2, &["--no-stream", "--no-replay", "--node-label", "lazy=yes"]);
    eventually("the node is up again", || cluster.row(0, 2)["life"] == "up");
    cluster.node(0).json(&["node", "uncordon", "node-2"]);
    let request = with(
        sh("sleep 6; cat $(busybox find / -xdev -type f -size +0 2>/dev/null) > /dev/null; echo read"),
        json!({ "inputs": { "count": tasks }, "labels": { "lazy": "yes" }, "replicas": replicas, "retries": 1 }),
    );
    let id = submit_ok(cluster.node(0), &request);
    in_time("children run on the node that fetches on demand", || {
        show(cluster.node(0), &id).is_some_and(|job| {
            job["nodes"]
                .as_array()
                .unwrap()
                .iter()
                .any(|node| node["name"] == "node-2" && node["here"]["remote"].as_u64() > Some(0))
        })
    });
    std::thread::sleep(Duration::from_secs(1));
    cluster.crash(0);
    let last = ended(&cluster, 2, &id);
    let task_results = results(cluster.node(2), &id);
    check(&task_results, tasks, |_, result| result["is_success"] == true || result["reason"].is_string());
    (last, task_results)
}

#[test]
fn real_children_fail_with_page_source_lost_when_their_only_holder_dies() {
    let (last, task_results) = holder_dies("jobs-y", 1);
    println!("{last}");
    for result in &task_results {
        let is_right = result["is_success"] == true && result["stdout"] == "read\n" || result["reason"] == "PAGE_SOURCE_LOST";
        assert!(is_right, "{result}");
    }
    assert!(task_results.iter().any(|result| result["reason"] == "PAGE_SOURCE_LOST"), "{last}");
}

#[test]
fn real_children_switch_to_another_holder() {
    let (last, task_results) = holder_dies("jobs-z", 2);
    assert!(
        task_results.iter().all(|result| result["is_success"] == true && result["stdout"] == "read\n"),
        "{last} {task_results:?}"
    );
}
