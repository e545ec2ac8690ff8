//! Jobs while nodes crash, stall, drain or restart, and when outputs cannot be stored.

use std::process::Stdio;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{check, counts, ended, fakes, fakes_of, job, results, show, submit_ok, with};
use crate::cluster::stage::Cluster;
use crate::support::eventually;

#[test]
fn tasks_with_unreplicated_output_rerun_after_their_node_dies() {
    let mut cluster = fakes("jobs-e");
    // Run all tasks on one node, then stop the other nodes.
    for other in [1, 2] {
        cluster.node(0).json(&["node", "cordon", &format!("node-{other}")]);
    }
    let id = submit_ok(cluster.node(0), &job(16, &["sleep", "4000"]));
    eventually("all tasks run", || show(cluster.node(0), &id).is_some_and(|job| job["nodes"][0]["here"]["running"] == 16));
    for other in [1, 2] {
        cluster.signal(other, Signal::STOP);
    }
    // After this sleep the tasks have finished, and their output is on one disk only.
    std::thread::sleep(Duration::from_secs(6));
    cluster.crash(0);
    for other in [1, 2] {
        cluster.signal(other, Signal::CONT);
    }
    for other in [1, 2] {
        eventually("the node is uncordoned", || {
            cluster.node(1).cli(&["node", "uncordon", &format!("node-{other}")]).code == Some(0)
        });
    }
    let last = ended(cluster.node(1), &id);
    let task_results = results(cluster.node(2), &id);
    check(&task_results, 16, |_, result| result["is_success"] == true && result["run"]["attempt"] == 1);
    assert_eq!(counts(&last), [0, 0, 16, 0], "{last}");
}

#[test]
fn outputs_are_read_from_their_copies_while_a_dead_node_is_still_listed_as_up() {
    let mut cluster = fakes_of("jobs-copy", 2, 1);
    cluster.node(0).json(&["node", "cordon", "node-0"]);
    let id = submit_ok(cluster.node(0), &job(3, &["sleep", "1"]));
    ended(cluster.node(0), &id);
    let before = results(cluster.node(0), &id);
    check(&before, 3, |_, result| result["run"]["node"] == "node-1");
    cluster.crash(1);
    // The log comes first: results are retried, which would hide a failure.
    let log = cluster.node(0).http("GET", &format!("/v1/jobs/{id}/tasks/0/log"), b"");
    assert_eq!(log.status, 200, "{log:?}");
    assert_eq!(results(cluster.node(0), &id), before);
}

#[test]
fn stalled_node_adds_no_results_when_it_returns() {
    let cluster = fakes("jobs-f");
    let request = with(job(60, &["sleep", "3000"]), json!({ "replicas": 3 }));
    let id = submit_ok(cluster.node(0), &request);
    eventually("each node runs some", || {
        show(cluster.node(0), &id).is_some_and(|job| job["nodes"].as_array().unwrap().len() == 3)
    });
    let leader = cluster.leader(0).unwrap();
    let victim = (0..3).find(|node| *node != leader).unwrap();
    let at = leader;
    cluster.signal(victim, Signal::STOP);
    // The node is marked lost meanwhile, and its tasks run elsewhere.
    let last = ended(cluster.node(at), &id);
    assert_eq!(counts(&last), [0, 0, 60, 0], "{last}");
    let before = results(cluster.node(at), &id);
    assert!(before.iter().any(|result| result["run"]["attempt"] == 1), "{before:?}");
    cluster.signal(victim, Signal::CONT);
    eventually("the node is up again", || cluster.row(at, victim)["life"] == "up");
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(results(cluster.node(victim), &id), before);
    assert!(cluster.node(victim).machines().is_empty(), "the machines of its stale tasks are killed");
}

#[test]
fn job_and_task_deadlines_stop_tasks() {
    let cluster = fakes("jobs-g");
    let node = cluster.node(0);
    let sleepy = |more| submit_ok(node, &with(job(6, &["sleep", "600000"]), more));
    let whole = sleepy(json!({ "deadline_ms": 1500 }));
    let each = sleepy(json!({ "task_deadline_ms": 700, "outputs": ["/tmp/so-far"] }));
    for (id, detail, has_files) in [(whole, "the job's deadline passed", false), (each, "not done within 700 ms", true)] {
        let last = ended(node, &id);
        assert_eq!(last["reasons"], json!({ "DEADLINE_EXCEEDED": 6 }), "{last}");
        check(&results(node, &id), 6, |_, result| {
            result["detail"].as_str().is_some_and(|text| text.starts_with(detail))
                && result["files_bytes"].is_u64() == has_files
        });
    }
    eventually("their children are gone", || (0..3).all(|at| cluster.node(at).machines().is_empty()));
}

#[test]
fn all_tasks_succeed_while_nodes_drain_and_restart() {
    let mut cluster = fakes("jobs-h");
    let request = with(job(600, &["sleep", "700"]), json!({ "replicas": 3, "retries": 20, "max_parallel": 30 }));
    let id = submit_ok(cluster.node(0), &request);
    eventually("some tasks have finished", || show(cluster.node(0), &id).is_some_and(|job| counts(&job)[2] > 30));
    cluster.node(0).json(&["node", "drain", "node-2"]);
    eventually("nothing runs on the drained node", || {
        let job = show(cluster.node(0), &id).unwrap_or_default();
        job["nodes"].as_array().is_some_and(|nodes| nodes.iter().all(|node| node["name"] != "node-2" || node["placed"] == 0))
    });
    cluster.node(0).json(&["node", "undrain", "node-2"]);
    for host in [2, 1, 0] {
        let at = (host + 1) % 3;
        cluster.signal(host, Signal::TERM);
        cluster.wait(host);
        cluster.start(host);
        eventually("the node is up and has the template", || {
            // Only a running job brings the template back.
            let has_ended = show(cluster.node(at), &id).is_some_and(|job| counts(&job)[2] == 600);
            let row = cluster.row(at, host);
            row["life"] == "up" && (row["images"] == 1 || has_ended)
        });
        println!("node {host} is back: {}", show(cluster.node(at), &id).unwrap()["job"]["counts"]);
    }
    let last = ended(cluster.node(0), &id);
    assert_eq!(counts(&last), [0, 0, 600, 0], "{last}");
    check(&results(cluster.node(1), &id), 600, |_, result| result["is_success"] == true);
}

#[test]
fn drain_and_removal_name_the_jobs_whose_last_outputs_a_node_has() {
    let cluster = fakes_of("jobs-last", 3, 1);
    let node = cluster.node(0);
    // A draining node gets neither tasks nor copies, so each output is on both of the others.
    node.json(&["node", "drain", "node-0"]);
    let id = submit_ok(node, &job(2, &["sleep", "1"]));
    ended(node, &id);
    // No node is open to take the outputs, or the template.
    node.json(&["template", "rm", "warm"]);
    let revoked = node.cli(&["node", "revoke", "node-2"]);
    assert!(revoked.code == Some(0) && !revoked.err.contains(&id), "{revoked:?}");
    let draining = node.cli(&["node", "drain", "node-1"]);
    assert!(draining.out.contains(&format!("node-1: job {id} has outputs")), "{draining:?}");
    let mut warnings = String::new();
    eventually("the empty node is removed", || {
        let removed = node.cli(&["node", "rm", "node-1"]);
        warnings = removed.err;
        removed.code == Some(0)
    });
    assert!(warnings.contains(&format!("warning: job {id} had outputs")), "{warnings}");
}

#[test]
fn outputs_are_copied_again_and_outlive_both_of_their_first_nodes() {
    let cluster = fakes_of("jobs-copied", 3, 1);
    let node = cluster.node(0);
    node.json(&["node", "drain", "node-0"]);
    let id = submit_ok(node, &job(6, &["sleep", "1"]));
    ended(node, &id);
    node.json(&["node", "undrain", "node-0"]);
    node.json(&["node", "revoke", "node-2"]);
    eventually("the remaining nodes have all outputs", || {
        let objects = node.json(&["store", "ls"])["objects"].as_array().unwrap().clone();
        let copies: Vec<_> =
            objects.iter().filter(|of| of["kind"] == "outputs").map(|of| of["nodes"].as_array().unwrap().len()).collect();
        !copies.is_empty() && copies.iter().all(|count| *count == 2)
    });
    let revoked = node.cli(&["node", "revoke", "node-1"]);
    assert!(revoked.code == Some(0) && !revoked.err.contains(&id), "{revoked:?}");
    check(&results(node, &id), 6, |_, result| result["run"].is_object() && result["is_output_lost"] != true);
}

#[test]
fn drain_copies_the_outputs_of_a_job_that_is_still_running() {
    let cluster = fakes_of("jobs-running", 3, 1);
    let node = cluster.node(0);
    node.json(&["node", "drain", "node-0"]);
    let id = submit_ok(node, &with(job(2000, &["sleep", "200"]), json!({ "max_parallel": 2 })));
    let succeeded = || show(node, &id).map_or(0, |job| counts(&job)[2]);
    eventually("a task has succeeded", || succeeded() > 0);
    // All outputs so far are on the two nodes that now leave.
    node.json(&["node", "undrain", "node-0"]);
    for other in ["node-1", "node-2"] {
        node.json(&["node", "drain", other]);
    }
    eventually("both nodes are drained", || {
        let rows = [1, 2].map(|other| cluster.row(0, other));
        rows.iter().all(|row| row["taken"]["machines"] == 0 && row["drain_waits_for"].as_array().is_none_or(Vec::is_empty))
    });
    for other in ["node-1", "node-2"] {
        let revoked = node.cli(&["node", "revoke", other]);
        assert!(revoked.code == Some(0) && !revoked.err.contains(&id), "{revoked:?}");
    }
    let cancelled = node.json(&["job", "cancel", &id])["job"].clone();
    assert_eq!(cancelled["cancelled"].as_u64().unwrap_or(0), cancelled["counts"]["failed"].as_u64().unwrap(), "{cancelled}");
    ended(node, &id);
    let first = node.cli(&["job", "results", &id]).out.lines().next().map(|line| serde_json::from_str::<Value>(line).unwrap());
    assert!(first.as_ref().is_some_and(|first| first["is_success"] == true && first["is_output_lost"] != true), "{first:?}");
}

#[test]
fn output_that_cannot_be_replicated_fails_with_output_lost() {
    // Two hosts get disks that are smaller than the free space a node keeps in reserve, so they cannot store task output.
    let mut cluster = Cluster::unstarted_with_fakes("jobs-i", 3);
    if !cluster.is_isolated() {
        return println!("SKIPPED: without root no disk of a test's own can be made");
    }
    let _small = [1, 2].map(|host| cluster.on_small_disk(host, "60m"));
    cluster.init(0);
    cluster.add_node(1, true);
    cluster.add_node(2, true);
    cluster.wait_for_nodes(3, 3);
    cluster.template(0, "warm");
    let node = cluster.node(0);
    node.json(&["node", "cordon", "node-0"]);
    let id = submit_ok(node, &with(job(4, &["true"]), json!({ "retries": 1 })));
    let last = ended(node, &id);
    assert_eq!(last["reasons"], json!({ "OUTPUT_LOST": 4 }), "{last}");
    // Running the tasks on node 0, whose disk has room, fails too: no other node can store the second copy of the output.
    node.json(&["node", "uncordon", "node-0"]);
    let id = submit_ok(node, &with(job(4, &["true"]), json!({ "retries": 0 })));
    let last = ended(node, &id);
    assert_eq!(last["reasons"], json!({ "OUTPUT_LOST": 4 }), "{last}");
    super::submit(cluster.node(1), &job(1, &["echo", &"x".repeat(8 << 10)])).refused(507, "STORE_FULL");
}

#[test]
fn submits_without_a_leader_create_one_job_per_key() {
    let mut cluster = fakes("jobs-t");
    let mut keys = Vec::new();
    for round in 0..2 {
        let mut leads = None;
        eventually("there is a leader", || {
            leads = cluster.leader(0);
            leads.is_some()
        });
        let leader = leads.unwrap();
        let dead = cluster.list(leader, true).unwrap()["leader"].clone();
        cluster.crash(leader);
        // Confirm that no new leader has been elected yet, so that the jobs below are submitted without a leader.
        let seen = cluster.list((leader + 1) % 3, true).unwrap()["leader"].clone();
        assert!(seen.is_null() || seen == dead, "{seen} leads already");
        let said = std::thread::scope(|scope| {
            let asking = (0..12).map(|number| {
                // Submit each key twice, once on each remaining node.
                let (key, at) = (format!("{round}-{}", number / 2), (leader + 1 + number % 2) % 3);
                let node = cluster.node(at);
                let ask = move || {
                    let run = ["run", "warm", "-n", "2", "--detach", "--cpus", "0.001", "--key"];
                    node.cli(&[&run[..], &[&key, "--", "echo", "{index}"]].concat())
                };
                scope.spawn(ask)
            });
            let asking: Vec<_> = asking.collect();
            asking.into_iter().map(|thread| thread.join().unwrap()).collect::<Vec<_>>()
        });
        assert!(said.iter().all(|said| said.code == Some(0)), "{said:?}");
        keys.extend(said.chunks(2).map(|pair| {
            assert_eq!(pair[0].out, pair[1].out, "one key, one job");
            pair[0].out.trim().to_owned()
        }));
        cluster.start(leader);
        cluster.wait_for_nodes(3, 3);
    }
    let jobs = cluster.node(1).json(&["job", "ls"]);
    let mut there: Vec<&str> = jobs["jobs"].as_array().unwrap().iter().map(|job| job["id"].as_str().unwrap()).collect();
    there.sort_unstable();
    keys.sort_unstable();
    assert_eq!(there, keys);
    for id in &keys {
        assert_eq!(counts(&ended(cluster.node(2), id)), [0, 0, 2, 0]);
        check(&results(cluster.node(0), id), 2, |task, result| result["stdout"] == format!("{task}\n"));
    }
}

#[test]
fn results_are_available_an_hour_after_the_submitter_died() {
    let mut cluster = fakes("jobs-u");
    let run = ["run", "warm", "-n", "60", "--cpus", "0.001", "--key", "left", "--", "echo", "{index}"];
    let mut submitter = cluster.node(1).command(&run).stderr(Stdio::null()).stdout(Stdio::null()).spawn().unwrap();
    eventually("the job exists", || !cluster.node(0).json(&["job", "ls"])["jobs"].as_array().unwrap().is_empty());
    submitter.kill().unwrap();
    submitter.wait().unwrap();
    let id = cluster.node(0).json(&["job", "ls"])["jobs"][0]["id"].as_str().unwrap().to_owned();
    ended(cluster.node(0), &id);
    // Restart all nodes with their clocks one hour ahead.
    for host in 0..3 {
        cluster.crash(host);
        cluster.set_clock(host, 60 * 60);
    }
    for host in 0..3 {
        cluster.start(host);
    }
    cluster.wait_for_nodes(3, 3);
    let attached = cluster.node(2).cli(&["job", "attach", &id]);
    assert_eq!(attached.code, Some(0), "{attached:?}");
    let task_results: Vec<Value> = attached.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    check(&task_results, 60, |task, result| result["stdout"] == format!("{task}\n"));
}

#[test]
fn outputs_outlive_the_repair_of_both_nodes_that_have_them() {
    let mut cluster = fakes_of("jobs-rep", 3, 1);
    // Tasks run on node-1, and a draining node is the last choice for a copy.
    cluster.node(0).json(&["node", "drain", "node-0"]);
    cluster.node(0).json(&["node", "cordon", "node-2"]);
    let id = submit_ok(cluster.node(0), &job(4, &["echo", "{index}"]));
    assert_eq!(counts(&ended(cluster.node(0), &id)), [0, 0, 4, 0]);
    for host in [1, 2] {
        cluster.crash(host);
        std::fs::remove_file(cluster.directory(host).join("data/raft.redb")).unwrap();
        let said = cluster.offline(host, &["cluster", "repair", "--from-peers"]);
        assert_eq!(said.code, Some(0), "{said:?}");
        cluster.start(host);
    }
    cluster.wait_for_nodes(3, 1);
    eventually("the outputs are found", || results(cluster.node(0), &id).iter().all(|result| result["stdout"].is_string()));
    check(&results(cluster.node(0), &id), 4, |task, result| {
        result["stdout"] == format!("{task}\n") && result["run"]["node"] == "node-1"
    });
}

#[test]
fn job_is_accepted_right_after_the_only_holder_of_its_template_has_restarted() {
    let mut cluster = Cluster::new("jobs-new", 1, 1);
    cluster.template(0, "warm");
    for _ in 0..3 {
        cluster.crash(0);
        cluster.start(0);
        cluster.wait_for_nodes(1, 1);
        // The probe guest runs no programs, so the tasks' results say nothing.
        let id = submit_ok(cluster.node(0), &job(1, &["true"]));
        cluster.node(0).http("POST", &format!("/v1/jobs/{id}/cancel"), b"");
    }
}
