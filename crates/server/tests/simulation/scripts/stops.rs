//! A node is cut off from the cluster at some point of a stop. Its machine must continue with all its writes.

use std::sync::Arc;
use std::time::Duration;

use api::ErrorCode;
use api::wire::{Lifecycle, MachinesAnswer};
use control::Command;
use serde_json::{Value, json};
use tokio::time::sleep;
use types::MachineId;
use uuid::Uuid;

use super::{SETTLE, branch, expect_refusal, fork, host_of, other_host, write, writing_to};
use crate::clients::{Outcome, admin, text};
use crate::process::Process;
use crate::run::{bases_in, is_healthy, reach};
use crate::world::World;

const STOP_TIMEOUT: Duration = Duration::from_secs(40);
/// Time in which the cluster declares a silent node lost.
const DOWNTIME: Duration = Duration::from_secs(20);

/// The point of a stop at which the network fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cut {
    Before,
    /// The log has the offer of a move, and the machine is stopped.
    InMove,
    /// The machine cannot move, and is being recorded as paused.
    InPause,
}

pub(super) async fn lose_the_quorum(world: &Arc<World>, host: usize) -> Outcome {
    let create = |process: Arc<Process>| async move {
        let volume = process.create_volume().await?;
        let mut request = writing_to(&volume);
        request["name"] = json!("work");
        fork(&process, process.host, request).await
    };
    let id = world.process(host).run(create).await?;

    // The engine compares the machine's memory and its volume with the last write whenever it continues.
    for cut in [Cut::Before, Cut::InMove, Cut::InPause] {
        write(world, id).await?;
        let host = host_of(world, id)?;
        world.event("stop", host, format!("{cut:?}"));
        world.process(host).run(move |process| stop(process, id, cut)).await?;
        world.process(host).crash();
        sleep(DOWNTIME).await;

        Process::start(world, host).await;
        sleep(SETTLE).await;
        if host_of(world, id) == Ok(host) {
            return Err(format!("{cut:?}: the machine has resumed without a quorum"));
        }
        if cut == Cut::Before {
            world.process(host).run(move |process| check_saved(process, id)).await?;
        }

        world.hosts.lock()[host].side = false;
        reach(world, "the machine continues", move |process| async move {
            is_healthy(&process).await?;
            host_of(&process.world, id)?;
            process.show("work").await.map(drop)
        })
        .await?;
        sleep(SETTLE).await;
    }
    write(world, id).await
}

/// Garbage is collected while only a stopped node's store knows a branch. The base of that branch's diffs must stay.
pub(super) async fn keep_the_bases(world: &Arc<World>, host: usize) -> Outcome {
    let other = other_host(world, host);
    let ([_, child], needed) = branch_with_base(world, host).await?;
    let (unneeded_machines, unneeded) = branch_with_base(world, other).await?;

    world.event("stop", host, "");
    world.process(host).run(move |process| stop(process, child, Cut::Before)).await?;
    world.hosts.lock()[host].side = false;

    // The other base goes only in a collection to which every node has responded.
    let collect = move |process: Arc<Process>| async move {
        for id in unneeded_machines {
            process.kill(id).await?;
        }
        while bases_in(&process.state()).contains(&unneeded) {
            process.collect_garbage(false).await?;
            sleep(SETTLE).await;
        }

        let is_kept = bases_in(&process.state()).contains(&needed);
        if is_kept { Ok(()) } else { Err(format!("the base {needed} of the saved machine {child} was removed")) }
    };
    sleep(SETTLE).await;
    world.process(other).run(collect).await
}

/// A node responds again, but has not recorded its saved machine yet. No node may call that machine unknown, or a client would
/// take it for gone.
pub(super) async fn know_the_saved_machine(world: &Arc<World>, host: usize) -> Outcome {
    let id =
        world.process(host).run(move |process| async move { fork(&process, host, json!({ "name": "work" })).await }).await?;

    world.event("stop", host, "");
    world.process(host).run(move |process| stop(process, id, Cut::Before)).await?;
    world.hosts.lock()[host].side = false;
    reach(world, "the node is back", |process| async move { is_healthy(&process).await }).await?;
    sleep(SETTLE).await;

    for process in world.processes() {
        process.run(move |process| check_requests(process, id)).await?;
    }

    world.process(host).crash();
    Process::start(world, host).await;
    reach(world, "the machine continues", |process| async move { process.show("work").await.map(drop) }).await
}

/// Checks that each way to find a machine reports that it is saved.
async fn check_requests(process: Arc<Process>, id: MachineId) -> Outcome {
    let path = format!("/v1/machines/{id}");
    let found = process.services.locator.find(id, None).await;
    let outcomes = [
        ("show by ID", process.get::<Value>(&path).await.map(drop)),
        ("show by name", process.show("work").await.map(drop)),
        ("pause", process.post::<Value>(&format!("{path}/pause"), json!({})).await.map(drop)),
        ("resume", process.post::<Value>(&format!("{path}/resume"), json!({})).await.map(drop)),
        ("branch", process.post::<Value>(&format!("{path}/branch"), json!({})).await.map(drop)),
        ("kill", process.post::<Value>("/v1/machines/kill", json!({ "ids": [id] })).await.map(drop)),
        ("the gateway's lookup", found.map(drop).map_err(|error| format!("{}: {error}", error.api_code().as_str()))),
    ];

    let is_expected = |error: &String| error.contains(ErrorCode::Unreachable.as_str()) && error.contains("was saved");
    let wrong: Vec<_> = outcomes.iter().filter(|(_, outcome)| !outcome.as_ref().is_err_and(is_expected)).collect();
    if wrong.is_empty() { Ok(()) } else { Err(format!("host {} does not report the saved machine: {wrong:?}", process.host)) }
}

/// Returns a new machine and its branch, and the base of the branch's diffs.
pub(super) async fn branch_with_base(world: &World, host: usize) -> Result<([MachineId; 2], Uuid), String> {
    let create = move |process: Arc<Process>| async move {
        let before = bases_in(&process.state());
        let parent = fork(&process, host, json!({})).await?;
        let child = branch(&process, parent, host, json!({})).await?;

        // A checkpoint saves the base. It is removed, since it would keep the base too.
        let checkpoints = &process.services.checkpoints;
        let checkpoint = checkpoints.checkpoint(&admin(), &child.to_string(), None).await.map_err(text)?;
        checkpoints.remove_checkpoint(&admin(), &checkpoint.id.to_string()).await.map_err(text)?;
        sleep(SETTLE).await;

        let base = (&bases_in(&process.state()) - &before).pop_first().ok_or("the branch has no base")?;
        Ok(([parent, child], base))
    };
    world.process(host).run(create).await
}

/// Checks that a node without a quorum names the machine that it has saved, and does not call it gone.
async fn check_saved(process: Arc<Process>, id: MachineId) -> Outcome {
    let listed: MachinesAnswer = process.get("/v1/machines").await?;
    if listed.saved != [id] {
        return Err(format!("the listing does not name the saved machine {id}: {listed:?}"));
    }

    expect_refusal(process.show("work").await, "was saved")?;
    expect_refusal(process.post::<Value>("/v1/machines/kill", json!({ "ids": [id] })).await, "was saved")
}

async fn stop(process: Arc<Process>, id: MachineId, cut: Cut) -> Outcome {
    let world = &process.world;
    if cut == Cut::InPause {
        for other in world.processes().into_iter().filter(|other| other.host != process.host) {
            // Only a voter may cordon a node, and the first host always is one.
            let cordon = Command::Cordon { node: other.node, is_cordoned: true };
            world.process(0).run(|voter| async move { voter.member.propose(None, cordon).await.map_err(text) }).await?;
        }
    }

    let is_due = || match (cut, process.service.machines().known(id)) {
        (Cut::InMove, Some(machine)) => machine.is_stopped,
        (Cut::InPause, Some(machine)) => machine.lifecycle == Lifecycle::Pausing,
        _ => true,
    };
    let cutting = async {
        while !is_due() {
            sleep(Duration::from_millis(1)).await;
        }
        if cut == Cut::InPause {
            world.pause(100).await;
        }
        world.hosts.lock()[process.host].side = true;
    };

    let ((), lost) = tokio::join!(
        cutting,
        process.services.shutdown.preserve_machines(STOP_TIMEOUT, machines::shutdown::Destination::Anywhere)
    );
    if lost.is_empty() { Ok(()) } else { Err(format!("{cut:?}: the stop has lost {lost:?}")) }
}
