//! Random commands, among them outdated and repeated ones, mixed with those of the leader.

use std::time::Duration;

use control::Tick;
use control::command::{Command, Key};
use control::leader::{Heard, tend};
use control::state::{JobSpec, Outcome, Spread, State, Task};
use control::validate::validate;
use fastrand::Rng;
use types::{Epoch, Name, Reason};
use uuid::Uuid;

use crate::{Cluster, image_facts, job, key, machines, node, node_facts, of};

const NODES: u128 = 4;
const ROOM: u64 = 30;

/// Returns the exit status that a node reports for an attempt.
fn status(number: u128, epoch: Epoch) -> i32 {
    i32::try_from(u128::from(epoch.0) * NODES + number).unwrap()
}

fn any_command(state: &State, rng: &mut Rng) -> Command {
    let number = rng.u128(1..=NODES);
    let node = node(number);
    let current = state.nodes.get(&node).map_or(1, |known| known.incarnation);
    let incarnation = current - u64::from(rng.u8(..10) == 0);
    let key = key(rng.u8(1..=2));
    let job = job(rng.u128(..4));
    let name = Name::parse(&format!("t{}", rng.u8(..3))).unwrap();
    match rng.u8(..40) {
        0 => Command::Register { node, incarnation: current + 1, facts: node_facts(number, ROOM), images: Vec::new() },
        1..=3 => Command::AddImage { key, facts: image_facts(), node, incarnation },
        4 => Command::PutTemplate { tenant: key.tenant, name, digest: key.digest },
        5 => Command::RemoveTemplate { tenant: key.tenant, name },
        6 => Command::Cancel { job },
        7..=9 => Command::Forget { job },
        10 | 11 => Command::GrantCapacity { node, incarnation, resources: machines(rng.u64(..ROOM)), lasts_ms: 5000 },
        12 => Command::ReturnCapacity { node, epoch: state.epoch },
        13 => Command::Cordon { node, is_cordoned: rng.u8(..4) == 0 },
        14 => Command::Drain { node, is_draining: rng.u8(..4) == 0 },
        15 | 16 => Command::LetGo { key, node },
        17 | 18 => Command::Open { key, node, sources: vec![crate::node(rng.u128(1..=NODES))] },
        19 | 20 => Command::Place { job, opens: Vec::new(), on: vec![(node, 0..rng.u32(..25))] },
        21..=24 => {
            let spec = JobSpec {
                spread: if rng.bool() { Spread::Spread } else { Spread::Pack },
                replicas: rng.u8(1..4),
                lasts_ms: rng.bool().then(|| rng.u64(500..60_000)),
                max_parallel: rng.bool().then(|| rng.u32(1..10)),
                ..JobSpec::new(key, rng.u32(1..25), machines(1))
            };
            Command::Submit { job, spec }
        }
        _ => {
            let held = state.images.get(&key).and_then(|image| image.holders.get(&node)).map(|holder| holder.epoch);
            let progress = held.iter().map(|epoch| (key.clone(), *epoch, rng.u8(60..160).min(100))).collect();
            let gone = held.iter().filter(|_| rng.u8(..20) == 0).map(|epoch| (key.clone(), *epoch)).collect();
            // The node reports on tasks that are not its own, too, and on earlier attempts.
            let placed = state.jobs.get(&job).into_iter().flat_map(|known| known.tasks.iter());
            let tasks = placed.map(|(range, task)| {
                let latest = if let Task::Placed { epoch, .. } = task { epoch } else { state.epoch };
                let epoch = Epoch(latest.0.saturating_sub(u64::from(rng.u8(..4) == 0)));
                let failed = Outcome::Failed(Reason::WorkerCrashed);
                (range.start, epoch, if rng.u8(..8) == 0 { failed } else { Outcome::Exited(status(number, epoch)) })
            });
            Command::Report { node, incarnation, progress, gone, ended: vec![of(job, tasks.collect())], local: None }
        }
    }
}

/// Checks what one entry may do to the jobs, and returns the number of tasks that have exited through it.
fn check_step(before: &State, after: &State) -> u64 {
    assert_eq!(validate(after), Ok(()));
    assert!(after.time >= before.time && after.epoch >= before.epoch);
    let mut exited = 0;
    for (id, old) in &before.jobs {
        let Some(new) = after.jobs.get(id) else {
            assert!(old.ended.is_some(), "job {id} is gone before its end");
            continue;
        };
        assert!(new.spec.max_parallel.is_none_or(|max| new.tasks.counts().placed <= max));
        for task in 0..old.spec.count {
            match (old.tasks.get(task).unwrap(), new.tasks.get(task).unwrap()) {
                (old @ Task::Done { .. }, new) => assert_eq!(old, new),
                (old, Task::Done { outcome: Outcome::Exited(reported), .. }) => {
                    let Task::Placed { node, epoch, .. } = old else { panic!("task {task} has exited without a placement") };
                    assert_eq!(reported, status(node.as_uuid().as_u128(), epoch), "task {task} has another attempt's result");
                    exited += 1;
                }
                _ => {}
            }
        }
    }
    exited
}

#[test]
fn random_commands_keep_the_state_valid_and_results_final() {
    let first = std::env::var("FARFORK_SEED").map_or_else(|_| u64::from(fastrand::u32(..)), |seed| seed.parse().unwrap());
    let seeds = if std::env::var("FARFORK_COUNT").is_ok_and(|count| count == "full") { 20_000 } else { 200 };
    let mut exited = 0;
    for seed in first..first + seeds {
        println!("FARFORK_SEED={seed}");
        let mut rng = Rng::with_seed(seed);
        let mut cluster = Cluster::new(NODES, ROOM);
        let mut heard = Heard::since(Tick::default());
        for _ in 0..300 {
            cluster.pass(Duration::from_millis(if rng.u8(..100) == 0 { 20_000 } else { rng.u64(..500) }));
            (1..=NODES).filter(|_| rng.u8(..4) > 0).for_each(|number| heard.hear(node(number), cluster.now()));
            // The leader's commands are committed after one that it has not seen.
            let mut commands = vec![any_command(&cluster.state, &mut rng)];
            commands.extend(tend(&cluster.state, &heard, cluster.now()));
            for command in commands {
                let before = cluster.state.clone();
                let key = Key(Uuid::from_u128(rng.u128(..)));
                let key = (rng.u8(..10) == 0).then_some(key);
                let response = cluster.entry(key, command.clone());
                exited += check_step(&before, &cluster.state);
                if key.is_some() {
                    let once = cluster.state.clone();
                    assert_eq!((cluster.entry(key, command), &cluster.state), (response, &once));
                }
            }
        }
    }
    assert!(exited > seeds, "only {exited} tasks have exited");
}
