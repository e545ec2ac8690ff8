//! Job options, limits, fairness and retries.

use std::time::Duration;

use control::apply::{JOBS_MAX, TOTAL_TASKS_MAX};
use control::command::{Command, CommandResponse, Ended, Kept, Refusal};
use control::leader::{Heard, tend};
use control::place::place_all;
use control::state::{Counts, ImageKey, JobSpec, Outcome, Output, Task};
use types::{Digest, Reason, Tenant};

use super::{Cluster, image_facts, job, key, node, spec};

fn run_leader(cluster: &mut Cluster) -> Vec<Command> {
    let commands = tend(&cluster.state, &Heard::since(cluster.now()), cluster.now());
    for command in &commands {
        cluster.run(command.clone()).unwrap();
    }
    commands
}

#[test]
fn resubmitting_a_job_is_idempotent() {
    let mut cluster = Cluster::new(1, 10);
    let submit =
        |job, request: &[u8], count| Command::Submit { job, spec: JobSpec { request: Digest::of(request), ..spec(count) } };
    cluster.run(submit(job(1), b"one", 3)).unwrap();
    cluster.place(job(1), &[(1, 0..2)]);
    let before = cluster.state.jobs.clone();
    // To recognize a resubmitted job, only the request digest is compared, not the rest of the spec.
    assert_eq!(cluster.run(submit(job(1), b"one", 4)), Ok(CommandResponse::Done));
    assert_eq!(cluster.run(submit(job(1), b"two", 3)), Err(Refusal::JobExists(job(1))));
    assert_eq!(cluster.state.jobs, before);
}

#[test]
fn largest_tenant_is_evicted_first() {
    let mut cluster = Cluster::new(1, 10);
    let theirs = ImageKey { tenant: "other".parse::<Tenant>().unwrap(), ..key(1) };
    let add = Command::AddImage { key: theirs.clone(), facts: image_facts(), node: node(1), incarnation: 1 };
    cluster.run(add).unwrap();
    let mut submitted = 0;
    let mut ended = |cluster: &mut Cluster, spec: JobSpec| {
        submitted += 1;
        cluster.run(Command::Submit { job: job(submitted), spec }).unwrap();
        cluster.run(Command::Cancel { job: job(submitted) }).unwrap();
        cluster.pass(Duration::from_millis(1));
        job(submitted)
    };
    let small = ended(&mut cluster, JobSpec { image: theirs, ..spec(1000) });
    let large: Vec<_> = (0..5).map(|_| ended(&mut cluster, spec(1_000_000))).collect();
    let left: Vec<_> = cluster.state.jobs.keys().copied().collect();
    assert_eq!(left, [&[small][..], &large[2..]].concat());
    // If a tenant has no finished jobs of its own to evict, its new job is refused. The finished job of a tenant with less
    // usage is not evicted instead.
    large[2..].iter().for_each(|id| drop(cluster.run(Command::Forget { job: *id }).unwrap()));
    let going = |number, count| Command::Submit { job: job(number), spec: spec(count) };
    for (number, count) in [(100, 1_000_000), (101, 1_000_000), (102, 1_000_000), (103, 999_000)] {
        cluster.run(going(number, count)).unwrap();
    }
    let refused = Refusal::TooManyJobs { max: JOBS_MAX, tasks: TOTAL_TASKS_MAX };
    assert_eq!(cluster.run(going(104, 1)), Err(refused));
    assert!(cluster.state.jobs.contains_key(&small));
}

#[test]
fn max_parallel_limits_placed_tasks() {
    let mut cluster = Cluster::new(2, 10);
    let id = cluster.submit(JobSpec { max_parallel: Some(3), ..spec(8) });
    let counts = |cluster: &Cluster| cluster.state.jobs[&id].tasks.counts();
    run_leader(&mut cluster);
    assert_eq!(counts(&cluster), Counts { waiting: 5, placed: 3, ..Counts::default() });
    assert_eq!(
        place_all(&cluster.state, &Default::default()),
        (vec![], vec![]),
        "tasks held back by the limit are not reported as unplaceable"
    );
    // A `Place` command that was planned on a stale state cannot exceed `max_parallel`.
    assert_eq!(cluster.place(id, &[(1, 3..8)]), (0, 5));
    cluster.ends(1, id, 0, Outcome::Exited(0));
    cluster.ends(1, id, 1, Outcome::Exited(1));
    run_leader(&mut cluster);
    assert_eq!(counts(&cluster), Counts { waiting: 3, placed: 3, succeeded: 1, failed: 1 });
}

#[test]
fn oldest_job_is_placed_first_and_unplaceable_jobs_are_deduplicated() {
    let mut cluster = Cluster::new(1, 4);
    let first = cluster.submit(spec(3));
    cluster.pass(Duration::from_millis(1));
    let others: Vec<_> = (0..5).map(|_| cluster.submit(spec(2))).collect();
    let (commands, left) = place_all(&cluster.state, &Default::default());
    let placed: Vec<_> = commands
        .iter()
        .map(|command| match command {
            Command::Place { job, on, .. } => (*job, on.clone()),
            other => panic!("{other}"),
        })
        .collect();
    assert_eq!(
        placed,
        [(first, vec![(node(1), 0..3)]), (others[0], vec![(node(1), 0..1)])],
        "placements count within the same pass"
    );
    assert_eq!(left, [others[1]]);
}

#[test]
fn running_jobs_keep_their_image_replicated() {
    let mut cluster = Cluster::new(3, 10);
    let id = cluster.submit(JobSpec { replicas: 2, ..spec(1) });
    run_leader(&mut cluster);
    run_leader(&mut cluster);
    let holders = |cluster: &Cluster| cluster.state.images[&key(1)].holders.len();
    assert_eq!(holders(&cluster), 2, "the task runs on the holder, and one more node fetches the image");
    assert_eq!(run_leader(&mut cluster), []);
    cluster.lose(2);
    run_leader(&mut cluster);
    assert_eq!(holders(&cluster), 2, "the lost replica is replaced");
    // If there are fewer nodes than the job's `replicas`, every remaining node holds the image.
    cluster.lose(3);
    assert_eq!((run_leader(&mut cluster), holders(&cluster)), (vec![], 1));
    assert!(cluster.state.jobs[&id].ended.is_none());
}

#[test]
fn state_records_output_location_and_epoch() {
    let mut cluster = Cluster::new(2, 10);
    let id = cluster.submit(JobSpec { retries: 1, ..spec(2) });
    cluster.place(id, &[(1, 0..2)]);
    let Task::Placed { epoch, .. } = cluster.task(id, 0) else { panic!() };
    let lost = Outcome::Failed(Reason::OutputLost);
    let ended = |task, outcome, kept| vec![Ended { job: id, kept, tasks: vec![(task, epoch, outcome)] }];
    cluster.report(1, vec![], vec![], ended(0, Outcome::Exited(0), Kept::HereAnd(node(2)))).unwrap();
    cluster.report(1, vec![], vec![], ended(1, lost, Kept::Nowhere)).unwrap();
    let output = Some(Output { epoch, node: node(1), copy: Some(node(2)) });
    assert_eq!(cluster.task(id, 0), Task::Done { outcome: Outcome::Exited(0), output });
    // A task whose output is lost is retried, and fails once its retries are used up.
    assert_eq!(cluster.task(id, 1), Task::Waiting { attempt: 1, not_on: Some(node(1)) });
    cluster.open(2, &[1]).unwrap();
    cluster.place(id, &[(2, 1..2)]);
    cluster.ends(2, id, 1, lost);
    assert_eq!(cluster.task(id, 1), Task::ended(lost));
}

#[test]
fn fast_failing_node_does_not_exhaust_retries() {
    let mut cluster = Cluster::new(2, 2);
    cluster.open(2, &[1]).unwrap();
    cluster.has(2, 100);
    let id = cluster.submit(JobSpec { retries: 1, ..spec(6) });
    let crashed = Outcome::Failed(Reason::WorkerCrashed);
    let on = |cluster: &Cluster, number| -> Vec<u32> {
        let is_there = |task: &u32| matches!(cluster.task(id, *task), Task::Placed { node: at, .. } if at == node(number));
        (0..6).filter(is_there).collect()
    };
    run_leader(&mut cluster);
    assert_eq!((on(&cluster, 1).len(), on(&cluster, 2).len()), (2, 2), "both are full");
    // Node 1 fails every task immediately; node 2 is slow.
    for _ in 0..8 {
        on(&cluster, 1).into_iter().for_each(|task| cluster.ends(1, id, task, crashed));
        run_leader(&mut cluster);
    }
    let counts = cluster.state.jobs[&id].tasks.counts();
    assert_eq!((counts.failed, counts.placed), (0, 2), "failed tasks wait for the other node");
    let another = cluster.submit(spec(1));
    run_leader(&mut cluster);
    assert!(
        matches!(cluster.task(another, 0), Task::Placed { node: at, .. } if at == node(1)),
        "other jobs may still use node 1"
    );
    for _ in 0..3 {
        on(&cluster, 2).into_iter().for_each(|task| cluster.ends(2, id, task, Outcome::Exited(0)));
        run_leader(&mut cluster);
    }
    assert_eq!(cluster.state.jobs[&id].tasks.counts(), Counts { succeeded: 6, ..Counts::default() });
}

#[test]
fn task_retries_on_the_same_node_after_a_short_backoff() {
    let mut cluster = Cluster::new(2, 2);
    let occupied = cluster.submit(spec(2));
    cluster.place(occupied, &[(1, 0..2)]);
    cluster.open(2, &[1]).unwrap();
    cluster.has(2, 100);
    let id = cluster.submit(JobSpec { retries: 1, ..spec(1) });
    run_leader(&mut cluster);
    cluster.ends(2, id, 0, Outcome::Failed(Reason::WorkerCrashed));
    run_leader(&mut cluster);
    assert_eq!(cluster.task(id, 0), Task::Waiting { attempt: 1, not_on: Some(node(2)) }, "not before the backoff");
    cluster.wait(Duration::from_secs(1));
    run_leader(&mut cluster);
    assert!(matches!(cluster.task(id, 0), Task::Placed { node: at, attempt: 1, .. } if at == node(2)));
}

#[test]
fn task_retries_on_the_same_node_while_other_nodes_stay_busy() {
    let mut cluster = Cluster::new(2, 2);
    cluster.open(2, &[1]).unwrap();
    cluster.has(2, 100);
    let id = cluster.submit(spec(4));
    run_leader(&mut cluster);
    let on = |cluster: &Cluster, number| -> Vec<u32> {
        let is_there = |task: &u32| matches!(cluster.task(id, *task), Task::Placed { node: at, .. } if at == node(number));
        (0..4).filter(is_there).collect()
    };
    on(&cluster, 1).into_iter().for_each(|task| cluster.ends(1, id, task, Outcome::Failed(Reason::WorkerCrashed)));
    for _ in 0..5 {
        cluster.wait(Duration::from_secs(5));
        run_leader(&mut cluster);
        assert_eq!(on(&cluster, 1).len(), 0);
    }
    cluster.wait(Duration::from_secs(5));
    run_leader(&mut cluster);
    assert_eq!(on(&cluster, 1).len(), 1, "a single task probes the node first");
    run_leader(&mut cluster);
    assert_eq!(on(&cluster, 1).len(), 2);
    // A task that is interrupted by a restart of its node does not count as having failed on that node.
    cluster.register(1, 2, 2, &[1]).unwrap();
    run_leader(&mut cluster);
    assert_eq!(on(&cluster, 1).len(), 2);
}

#[test]
fn results_are_kept_for_an_idle_hour() {
    let mut cluster = Cluster::new(2, 10);
    let id = cluster.submit(spec(1));
    cluster.place(id, &[(1, 0..1)]);
    cluster.ends(1, id, 0, Outcome::Exited(0));
    let ended = cluster.task(id, 0);
    for _ in 0..120 {
        cluster.wait(Duration::from_secs(30));
        run_leader(&mut cluster);
    }
    assert_eq!(cluster.task(id, 0), ended);
}

#[test]
fn large_job_yields_room_to_later_jobs() {
    let mut cluster = Cluster::new(1, 10);
    let large = cluster.submit(spec(1000));
    run_leader(&mut cluster);
    cluster.pass(Duration::from_secs(1));
    let small = cluster.submit(spec(3));
    let placed = |cluster: &Cluster, id| cluster.state.jobs[&id].tasks.counts().placed;
    run_leader(&mut cluster);
    assert_eq!((placed(&cluster, large), placed(&cluster, small)), (10, 0));
    (0..3).for_each(|task| cluster.ends(1, large, task, Outcome::Exited(0)));
    run_leader(&mut cluster);
    assert_eq!((placed(&cluster, large), placed(&cluster, small)), (7, 3));
}

#[test]
fn orderly_stops_fail_no_task_that_may_be_retried() {
    for (retries, is_upgraded, attempts) in [(1, true, 5), (0, true, 1), (1, false, 2)] {
        let mut cluster = Cluster::new(1, 10);
        let job = cluster.submit(JobSpec { retries, ..spec(1) });
        let mut placed = 0;
        while placed < 5 && matches!(cluster.task(job, 0), Task::Waiting { .. }) {
            if is_upgraded {
                cluster.upgrade();
            }
            assert_eq!(cluster.place(job, &[(1, 0..1)]), (1, 0));
            placed += 1;
            cluster.stop(1);
            cluster.register(1, placed + 1, 10, &[1]).unwrap();
        }
        assert_eq!(placed, attempts);
    }
}
