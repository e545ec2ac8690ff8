//! Faults of the node that children run on.

use std::time::Duration;

use fastrand::Rng;
use rustix::process::{Pid, Signal, kill_process};
use vm::harness::{count, seed};

use super::memory_group::MemoryGroup;
use super::stage::{IMAGE_BYTES, Stage, family};
use super::{CHILDREN, assert_only, inject_all};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    PagerPanics,
    NodeKilled,
    WorkersKilled,
    /// The node's cgroup has no memory left for incoming pages.
    OutOfMemory,
}

const FAULTS: [Fault; 4] = [Fault::PagerPanics, Fault::NodeKilled, Fault::WorkersKilled, Fault::OutOfMemory];

#[test]
fn real_children_exit_with_their_node_pager_or_worker() {
    let run = (seed(), count(8, 24));
    inject_all("faults of the node that children run on", run, &FAULTS, inject, |seed| Stage::new(seed, &[], ""));
}

fn inject(stage: &mut Stage, rng: &mut Rng, fault: Fault) -> Vec<String> {
    let digest = stage.warm();
    let group = MemoryGroup::new("1M");
    let mut pending = stage.start_fork(&digest, CHILDREN, &[&stage.holder()]);
    stage.wait_until(&mut pending, rng.u64(1..IMAGE_BYTES));
    match fault {
        Fault::PagerPanics => stage.destination().signal(Signal::USR2),
        Fault::NodeKilled => stage.destination().signal(Signal::KILL),
        Fault::WorkersKilled => {
            let node = stage.destination().pid().as_raw_pid();
            // Skip the zygote, which is the node's child. Its children are workers and shells (pre-built workers).
            for process in family(node).into_iter().filter(|pid| *pid != node).skip(1).filter(|_| rng.bool()) {
                // The process may have exited already.
                kill_process(Pid::from_raw(process).unwrap(), Signal::KILL).unwrap_or_default();
            }
        }
        Fault::OutOfMemory => match &group {
            Some(group) => group.add(stage.destination()),
            None => println!("SKIPPED: only root may limit memory, by control groups of version 1"),
        },
    }
    let outcomes = pending.outcomes();
    match fault {
        Fault::PagerPanics => assert_only(&outcomes, &["complete", "PAGE_SOURCE_LOST"]),
        Fault::NodeKilled => {
            assert_only(&outcomes, &["complete", "NODE_LOST"]);
            stage.replace_destination();
        }
        // Either the kernel kills the node or the node kills a child, depending on which allocation fails first.
        Fault::OutOfMemory => {
            assert_only(&outcomes, &["complete", "RAM_UNAVAILABLE", "NODE_LOST"]);
            stage.replace_destination();
        }
        Fault::WorkersKilled => assert_only(&outcomes, &["complete", "WORKER_CRASHED"]),
    }
    stage.assert_forks(&digest);
    if fault != Fault::WorkersKilled {
        // A holder keeps a dead reader's connections until they have been idle for 5 s, and allows 12 connections per reader.
        std::thread::sleep(Duration::from_millis(2500));
    }
    outcomes
}

/// Most fetched pages are evicted repeatedly while they are still in use.
#[test]
fn real_children_are_correct_when_their_image_does_not_fit() {
    let mut rng = Rng::with_seed(seed());
    let stage = Stage::new(rng.u64(..), &["--host-image-memory", "1MiB"], "");
    for _ in 0..count(2, 10) {
        let digest = stage.warm();
        let pending = stage.start_fork(&digest, CHILDREN, &[&stage.holder()]);
        assert_only(&pending.outcomes(), &["complete"]);
        stage.clear();
    }
    stage.shut_down();
}
