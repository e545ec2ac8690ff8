//! A node writes to the log between its restart and its registration.

use std::sync::Arc;
use std::time::Duration;

use control::Command;
use control::state::PauseStep;
use membership::ClusterError;
use serde_json::json;
use tokio::time::sleep;
use types::MachineId;

use super::{SETTLE, fork, other_host};
use crate::clients::{Outcome, text};
use crate::process::Process;
use crate::world::World;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A write usually reaches the leader before the registration, but not always.
const ROUNDS: usize = 2;
const RETRIES: usize = 3;
/// Longer than a write waits for the registration, but short enough for the write to reach the leader afterwards.
const PARTITION_TIME: Duration = Duration::from_millis(5500);

#[derive(Clone, Copy, Debug)]
enum Write {
    /// As in a restore, an import or a build.
    AnnounceImage,
    /// As in the resume of this many machines together.
    TakeMachines(usize),
}

pub(super) async fn register_before_writing(world: &Arc<World>, host: usize) -> Outcome {
    let machines = [world.process(host).run(fork_and_pause).await?, world.process(host).run(fork_and_pause).await?];

    let mut failures = Vec::new();
    let cases = [
        (Write::AnnounceImage, Duration::ZERO),
        (Write::TakeMachines(1), Duration::ZERO),
        (Write::TakeMachines(2), Duration::ZERO),
        (Write::TakeMachines(1), PARTITION_TIME),
        (Write::TakeMachines(2), PARTITION_TIME),
    ];
    for (write, partition_time) in cases.repeat(ROUNDS) {
        sleep(SETTLE).await;
        world.process(host).crash();
        world.hosts.lock()[host].side = !partition_time.is_zero();
        Process::start(world, host).await;

        let writing = world.process(host).run(move |process| async move {
            match write {
                Write::AnnounceImage => announce(&process).await,
                Write::TakeMachines(count) => take(&process, &machines[..count]).await,
            }
        });
        let healing = async {
            sleep(partition_time).await;
            world.hosts.lock()[host].side = false;
        };
        if let (Err(error), ()) = tokio::join!(writing, healing) {
            failures.push(format!("{write:?} after a partition of {partition_time:?}: {error}"));
        }
    }
    if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
}

async fn fork_and_pause(process: Arc<Process>) -> Result<MachineId, String> {
    let id = fork(&process, process.host, json!({})).await?;
    process.operate(id, "pause", json!({})).await?;
    Ok(id)
}

async fn announce(process: &Process) -> Outcome {
    let member = &process.member;
    let state = process.world.process(other_host(&process.world, process.host)).state();
    let key = state.images.keys().next().ok_or("the cluster has no image")?;
    member.claim(key.clone(), state.images[key].facts.clone(), member.capacity.incarnation()).await.map_err(text)
}

/// Takes paused machines, and checks that the node still has them once it has registered.
async fn take(process: &Process, machines: &[MachineId]) -> Outcome {
    let member = &process.member;
    let before = process.world.process(other_host(&process.world, process.host)).state();
    let steps = machines.iter().map(|id| (*id, before.paused[id].image.clone(), PauseStep::Take)).collect();
    let command = Command::of_pause_steps(process.node, steps);
    let key = member.consensus.new_key();

    // A resume retries too.
    let mut answer = member.propose(Some(key.id()), command.clone()).await;
    for _ in 0..RETRIES {
        if matches!(answer, Err(ClusterError::Consensus(_))) {
            answer = member.propose(Some(key.id()), command.clone()).await;
        }
    }
    answer.map_err(text)?;

    while !member.is_registered(&process.state()) {
        sleep(POLL_INTERVAL).await;
    }
    let after = member.read().await.map_err(text)?;
    match machines.iter().find(|id| after.taker(&after.paused[id]) != Some(process.node)) {
        Some(id) => Err(format!("another node could resume {id} too")),
        None => Ok(()),
    }
}
