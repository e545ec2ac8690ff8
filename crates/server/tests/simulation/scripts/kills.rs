//! A kill ends its machine at any moment of a pause or a resume, through any node.

use std::sync::Arc;
use std::time::Duration;

use api::wire::KillAnswer;
use futures_util::future::join;
use serde_json::json;
use tokio::time::{Instant, sleep};
use types::MachineId;

use super::{SETTLE, fork, host_of, other_host};
use crate::clients::{Outcome, text};
use crate::process::Process;
use crate::world::World;

/// Difference between the delays of two consecutive kills. It is about the latency of one message.
const DELAY_STEP: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug)]
enum Operation {
    Pause,
    Resume,
}

#[derive(Clone, Copy, Debug)]
enum Request {
    KillOne,
    KillSeveral,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    operation: Operation,
    request: Request,
    /// The host that starts and pauses the machine.
    source: usize,
    /// The host that resumes it.
    destination: usize,
    /// The host that receives the kill.
    receiver: usize,
}

pub(super) async fn overlap_pauses_and_resumes(world: &Arc<World>, source: usize) -> Outcome {
    let destination = other_host(world, source);
    let third = (0..world.host_count()).find(|host| ![source, destination].contains(host)).ok_or("there is no third host")?;
    let mut violations = Vec::new();

    for operation in [Operation::Pause, Operation::Resume] {
        for request in [Request::KillOne, Request::KillSeveral] {
            for receiver in [source, destination, third] {
                let case = Case { operation, request, source, destination, receiver };
                violations.extend(try_all_delays(world, case).await.err().map(|error| format!("{case:?}: {error}")));
            }
        }
    }
    if !violations.is_empty() {
        return Err(violations.join("\n"));
    }

    // No killed machine comes back later.
    sleep(SETTLE).await;
    let ids = Vec::from_iter(world.machines.lock().keys().copied());
    for id in ids {
        check_gone(world, id).await?;
    }
    Ok(())
}

/// Sends the kill later each time, until it no longer overlaps the operation.
async fn try_all_delays(world: &World, case: Case) -> Outcome {
    let mut delay = Duration::ZERO;
    loop {
        let duration = kill_during_operation(world, case, delay).await.map_err(|error| format!("after {delay:?}: {error}"))?;
        if duration < delay {
            return Ok(());
        }
        delay += DELAY_STEP;
    }
}

/// Starts the operation on a new machine, and kills the machine after `delay`. Returns the duration of the operation.
async fn kill_during_operation(world: &World, case: Case, delay: Duration) -> Result<Duration, String> {
    let source = world.process(case.source);
    let id = source.clone().run(move |process| async move { fork(&process, case.source, json!({})).await }).await?;
    let pause = move |process: Arc<Process>| async move { process.operate(id, "pause", json!({})).await };
    let resume = move |process: Arc<Process>| async move {
        process.operate(id, "resume", json!({ "on": format!("node-{}", case.destination) })).await
    };
    if matches!(case.operation, Operation::Resume) {
        source.clone().run(pause).await?;
    }

    let operating = async {
        let began = Instant::now();
        let outcome = match case.operation {
            Operation::Pause => source.run(pause).await,
            Operation::Resume => source.run(resume).await,
        };
        (outcome, began.elapsed())
    };
    let killing = async {
        sleep(delay).await;
        world.process(case.receiver).run(move |process| async move { kill(&process, case.request, id).await }).await
    };
    let ((outcome, duration), killed) = join(operating, killing).await;

    // The operation may fail only because of the kill.
    if duration < delay {
        outcome?;
    }
    killed?;
    check_gone(world, id).await?;
    Ok(duration)
}

async fn kill(process: &Process, request: Request, id: MachineId) -> Outcome {
    process.world.update(id, |machine| machine.is_killed = true);
    let answer: KillAnswer = match request {
        Request::KillOne => process.delete(&format!("/v1/machines/{id}")).await?,
        Request::KillSeveral => process.post("/v1/machines/kill", json!({ "ids": [id] })).await?,
    };

    if answer.killed == [id] { Ok(()) } else { Err(format!("the response is {answer:?}")) }
}

async fn check_gone(world: &World, id: MachineId) -> Outcome {
    if let Ok(host) = host_of(world, id) {
        return Err(format!("machine {id} runs on host {host} after its kill"));
    }

    let reading = |process: Arc<Process>| async move { process.member.read().await.map_err(text) };
    let state = world.process(0).run(reading).await?;
    if state.paused.contains_key(&id) { Err(format!("machine {id} is paused after its kill")) } else { Ok(()) }
}
