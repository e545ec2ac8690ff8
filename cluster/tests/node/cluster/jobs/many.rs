//! Large numbers of tasks and jobs, with node failures and races.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::{Value, json};

use vm::harness::{count, held, seed};

use super::{check, counts, fakes_of, job, results, show, submit_ok, with};
use crate::cluster::stage::Cluster;
use crate::support::{DEADLINE, eventually};

/// Waits until at least `ended` tasks of the job have finished.
fn until(cluster: &Cluster, at: usize, id: &str, ended: u64, deadline: Duration) {
    let until = Instant::now() + deadline;
    loop {
        let done: u64 = show(cluster.node(at), id).map_or(0, |job| counts(&job)[2..].iter().sum());
        if done >= ended {
            return;
        }
        assert!(Instant::now() < until, "{done} of {ended} tasks have ended after {deadline:?}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn every_task_of_a_huge_job_has_one_result_while_nodes_die() {
    let all = count(20_000, 100_000);
    let tasks = u32::try_from(all).unwrap();
    let mut cluster = fakes_of("jobs-m", 4, 3);
    let request = with(job(tasks, &["echo", "{index}"]), json!({ "replicas": 4, "retries": 20 }));
    // Requests go to the fourth node, which does not vote and is never killed.
    let at = 3;
    let began = Instant::now();
    let id = submit_ok(cluster.node(at), &request);
    let timeout = Duration::from_secs(300 + all / 500);
    for (percent, what) in [(10, "the leader is killed"), (50, "a worker is killed"), (90, "a worker is stopped")] {
        until(&cluster, at, &id, all * percent / 100, timeout);
        let mut leader = None;
        eventually("there is a leader", || {
            leader = cluster.leader(at);
            leader.is_some()
        });
        let leader = leader.unwrap();
        let victim = if percent == 10 { leader } else { (0..3).find(|node| *node != leader).unwrap() };
        println!("{percent} % after {:?}: {what} ({victim})", began.elapsed());
        if percent == 90 {
            // Stop the node until it is marked lost, so that its later reports are stale.
            cluster.signal(victim, Signal::STOP);
            std::thread::sleep(Duration::from_secs(17));
            cluster.signal(victim, Signal::CONT);
        } else {
            cluster.crash(victim);
            std::thread::sleep(Duration::from_secs(1));
            cluster.start(victim);
        }
    }
    until(&cluster, at, &id, all, timeout);
    println!("{all} tasks after {:?}", began.elapsed());
    let last = show(cluster.node(at), &id).unwrap();
    assert_eq!(counts(&last), [0, 0, all, 0], "{last}");
    let task_results = results(cluster.node(at), &id);
    check(&task_results, tasks, |task, result| result["stdout"] == format!("{task}\n") && result["is_success"] == true);
    let mut attempts = BTreeMap::<u64, u64>::new();
    task_results.iter().for_each(|result| *attempts.entry(result["run"]["attempt"].as_u64().unwrap()).or_default() += 1);
    println!("tasks by number of retries: {attempts:?}");
    held("tasks with one result each", all);
}

#[test]
fn task_racing_with_cancel_either_succeeds_or_is_killed() {
    let cluster = super::fakes("jobs-r");
    let jobs = count(8, 50);
    let mut rng = fastrand::Rng::with_seed(seed());
    for _ in 0..jobs {
        // Removing a job while its output is being replicated must not block the output of other jobs.
        let forgotten = submit_ok(cluster.node(0), &job(200, &["echo", "{index}"]));
        std::thread::sleep(Duration::from_millis(rng.u64(0..300)));
        cluster.node(0).http("POST", &format!("/v1/jobs/{forgotten}/cancel"), b"");
        cluster.node(0).http("DELETE", &format!("/v1/jobs/{forgotten}"), b"");
        let id = submit_ok(cluster.node(0), &job(200, &["echo", "{index}"]));
        std::thread::sleep(Duration::from_millis(rng.u64(0..600)));
        let path = format!("/v1/jobs/{id}/cancel");
        let cancelled = cluster.node(rng.usize(0..3)).http("POST", &path, b"");
        assert_eq!(cancelled.status, 200, "{cancelled:?}");
        let then = counts(&cancelled.json());
        assert_eq!(then[..2], [0, 0]);
        std::thread::sleep(Duration::from_millis(rng.u64(0..400)));
        assert_eq!(counts(&show(cluster.node(1), &id).unwrap()), then, "the counts are final after the cancel");
        let task_results = results(cluster.node(2), &id);
        check(&task_results, 200, |task, result| match result["reason"].as_str() {
            None => result["stdout"] == format!("{task}\n"),
            reason => reason == Some("KILLED"),
        });
        let succeeded = task_results.iter().filter(|result| result["is_success"] == true).count() as u64;
        assert_eq!(succeeded, then[2]);
    }
    held("jobs cancelled while their tasks finished", jobs);
}

#[test]
fn concurrent_submits_are_all_stored_or_rejected() {
    let cluster = super::fakes("jobs-s");
    let (all, threads) = (count(500, 3000), 50_usize);
    // No node has this label, so all the jobs stay pending at the same time.
    let request = with(job(1, &["true"]), json!({ "labels": { "there": "is none" } }));
    let began = Instant::now();
    let taken: Vec<String> = std::thread::scope(|scope| {
        let submitting: Vec<_> = (0..threads)
            .map(|thread| {
                let (cluster, request) = (&cluster, &request);
                scope.spawn(move || {
                    let mut taken = Vec::new();
                    for number in 0..all / 50 {
                        let request = with(request.clone(), json!({ "key": format!("{thread}-{number}") }));
                        let until = Instant::now() + DEADLINE;
                        loop {
                            let answer = super::submit(cluster.node(thread % 3), &request);
                            match answer.status {
                                200 => break taken.push(answer.json()["job"]["id"].as_str().unwrap().to_owned()),
                                // Rate limited, overloaded, or the outcome is unknown: retry with the same key.
                                429 | 503 | 504 if Instant::now() < until => std::thread::sleep(Duration::from_millis(200)),
                                _ => panic!("{answer:?}"),
                            }
                        }
                    }
                    taken
                })
            })
            .collect();
        submitting.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    println!("{} submits in {:?}", taken.len(), began.elapsed());
    let listed = cluster.node(1).http("GET", "/v1/jobs", b"");
    let there: std::collections::BTreeSet<String> =
        listed.json()["jobs"].as_array().unwrap().iter().map(|job: &Value| job["id"].as_str().unwrap().to_owned()).collect();
    assert_eq!(there.len() as u64, all);
    assert!(taken.iter().all(|id| there.contains(id)), "every acknowledged job exists");
}
