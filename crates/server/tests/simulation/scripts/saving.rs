//! An acknowledged save survives the loss of a node, later checkpoints, and an adoption.

use std::sync::Arc;
use std::time::Duration;

use api::ErrorCode;
use api::wire::{Checkpoint, HistoryAnswer};
use control::catalog::File;
use control::state::MACHINE_CHECKPOINTS_MAX;
use serde_json::{Value, json};
use tokio::time::sleep;
use types::{FullName, MachineId};

use super::{SETTLE, branch, fork, host_of, other_host, write};
use crate::clients::Outcome;
use crate::process::Process;
use crate::run::{is_healthy, reach};
use crate::world::World;

/// The delay of requests to the node that crashes, and of its responses.
const ANSWER_DELAY: Duration = Duration::from_millis(300);

pub(super) async fn keep_checkpoints(process: Arc<Process>) -> Outcome {
    let id = fork(&process, process.host, json!({})).await?;
    let checkpoint = async |request: Value| {
        process.engine.write(id).ok_or("the machine cannot write")?;
        process.post::<Checkpoint>(&format!("/v1/machines/{id}/checkpoint"), request).await
    };
    let kept = async || {
        let history: HistoryAnswer = process.get(&format!("/v1/histories/{id}")).await?;
        Ok::<_, String>(Vec::from_iter(history.checkpoints.into_iter().map(|checkpoint| checkpoint.id)))
    };

    let first = checkpoint(json!({ "message": "known good" })).await?;
    let hosts = process.world.hosts_with(&File::Image(FullName::parse(&first.template).unwrap()));
    if hosts.len() < 2 {
        return Err(format!("an acknowledged checkpoint is only on the hosts {hosts:?}"));
    }

    let second = checkpoint(json!({})).await?;
    for _ in 1..MACHINE_CHECKPOINTS_MAX {
        checkpoint(json!({})).await?;
    }
    let before = kept().await?;
    if !before.contains(&first.id) || before.contains(&second.id) {
        return Err(format!("expected {} to stay and {} to rotate, but {before:?} are left", first.id, second.id));
    }

    let child = branch(&process, id, process.host, json!({})).await?;
    process.operate(id, "adopt", json!({ "child": child })).await?;
    sleep(SETTLE).await;
    if kept().await?.last() > before.last() {
        Ok(())
    } else {
        Err("an adoption has left no checkpoint of the parent".to_owned())
    }
}

/// The node that resumes a machine crashes as soon as the log has recorded the resume.
pub(super) async fn lose_the_resuming_node(world: &Arc<World>, receiver: usize) -> Outcome {
    for destination in (0..world.host_count()).filter(|host| *host != receiver) {
        let source = other_host(world, destination);
        let id = world.process(source).run(move |process| async move { fork(&process, source, json!({})).await }).await?;
        write(world, id).await?;
        operate(world, source, id, "pause", json!({})).await?;
        sleep(SETTLE).await;

        // Otherwise the answer could arrive before any replica has applied the resume.
        world.hosts.lock()[destination].request_delay = ANSWER_DELAY;
        let crashing = async {
            while world.processes().iter().all(|process| process.state().paused.contains_key(&id)) {
                sleep(Duration::from_millis(1)).await;
            }
            world.process(destination).crash();
        };
        let (resumed, ()) =
            tokio::join!(operate(world, receiver, id, "resume", json!({ "on": format!("node-{destination}") })), crashing);
        world.hosts.lock()[destination].request_delay = Duration::ZERO;
        Process::start(world, destination).await;
        reach(world, "the node is back", |process| async move { is_healthy(&process).await }).await?;
        sleep(SETTLE).await;

        let Err(error) = resumed else { return Err("the answer has come before the crash".to_owned()) };
        if !error.contains(ErrorCode::OutcomeUnknown.as_str()) {
            return Err(format!("a resume whose node has crashed says: {error}"));
        }
        operate(world, receiver, id, "rollback", json!({})).await?;
        host_of(world, id)?;
    }
    Ok(())
}

async fn operate(world: &World, host: usize, id: MachineId, operation: &'static str, request: Value) -> Outcome {
    world.process(host).run(move |process| async move { process.operate(id, operation, request).await }).await
}
