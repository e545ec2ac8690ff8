//! A machine that moves escapes no list and no kill.

use std::sync::Arc;
use std::time::Duration;

use api::wire::{KillAnswer, MachinesAnswer};
use control::state::HandoverStage;
use futures_util::future::join;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until};
use types::MachineId;

use super::{fork, host_of, other_host};
use crate::clients::{Outcome, text};
use crate::process::Process;
use crate::world::World;

/// Long enough for a move, and shorter than the timeout of a list.
const REQUEST_DELAY: Duration = Duration::from_secs(2);
/// Time within which a node has sent the requests of one round.
const SENDING_TIME: Duration = Duration::from_millis(400);

#[derive(Clone, Copy, Debug)]
enum Request {
    List,
    /// The list behind the gateway and backups.
    FindAll,
    KillAll,
    Kill,
}

impl Request {
    fn kills(self) -> bool {
        matches!(self, Self::KillAll | Self::Kill)
    }
}

/// A point in a move.
#[derive(Clone, Copy, Debug)]
enum Moment {
    Offered,
    Taken,
    /// Both nodes have the machine.
    Arrived,
}

impl Moment {
    fn has_come(self, destination: &Process, id: MachineId) -> bool {
        let state = destination.state();
        let stage = state.histories.handovers.values().find(|handover| handover.machine == id).map(|handover| handover.stage);
        match self {
            Self::Offered => stage.is_some(),
            Self::Taken => stage.is_some_and(|stage| stage != HandoverStage::Offered),
            Self::Arrived => destination.engine.memory_of(id).is_some(),
        }
    }
}

pub(super) async fn overlap_moves(world: &Arc<World>, source: usize) -> Outcome {
    let destination = other_host(world, source);
    let third = (0..world.host_count()).find(|host| ![source, destination].contains(host)).ok_or("there is no third host")?;
    let mut violations = Vec::new();

    for request in [Request::List, Request::FindAll, Request::KillAll] {
        for route in [&[source, destination][..], &[source, third, destination]] {
            let outcome = move_past(world, request, route).await;
            violations.extend(outcome.err().map(|error| format!("{request:?} during moves along {route:?}: {error}")));
        }
    }

    for request in [Request::List, Request::FindAll, Request::KillAll, Request::Kill] {
        for moment in [Moment::Offered, Moment::Taken, Moment::Arrived] {
            let outcome = interrupt_a_move(world, request, source, destination, moment).await;
            violations.extend(outcome.err().map(|error| format!("{request:?} when the machine is {moment:?}: {error}")));
        }
    }

    if violations.is_empty() { Ok(()) } else { Err(violations.join("\n")) }
}

/// Moves a machine along a route of hosts. The last one sends the request, which reaches each other one after the machine has left.
async fn move_past(world: &Arc<World>, request: Request, route: &[usize]) -> Outcome {
    let id = start(world, route[0]).await?;

    world.hosts.lock()[route[0]].request_delay = REQUEST_DELAY;
    let moving = async {
        let mut sent_at = Instant::now();
        for step in route.windows(2) {
            sleep_until(sent_at + SENDING_TIME).await;
            world.hosts.lock()[step[0]].request_delay = Duration::ZERO;
            move_to(world, id, step[0], step[1]).await?;

            world.hosts.lock()[step[1]].request_delay = REQUEST_DELAY;
            sent_at += REQUEST_DELAY;
        }
        Ok::<_, String>(())
    };
    let sender = route[route.len() - 1];
    let (sent, moved) = join(send(world, sender, request, id), moving).await;
    world.hosts.lock()[sender].request_delay = Duration::ZERO;
    moved?;

    finish(world, request, id).await.and(sent)
}

async fn interrupt_a_move(world: &Arc<World>, request: Request, source: usize, destination: usize, moment: Moment) -> Outcome {
    let id = start(world, source).await?;

    let sending = async {
        while !moment.has_come(&world.process(destination), id) {
            sleep(Duration::from_millis(1)).await;
        }
        send(world, source, request, id).await?;

        // The machine must not start on its destination after a kill was acknowledged.
        for _ in 0..60 {
            if request.kills() && host_of(world, id).is_ok() {
                return Err("the machine runs after its kill".to_owned());
            }
            sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    };
    let (sent, moved) = join(sending, move_to(world, id, source, destination)).await;
    if !request.kills() {
        moved?;
    }

    finish(world, request, id).await.and(sent)
}

async fn start(world: &World, host: usize) -> Result<MachineId, String> {
    world.process(host).run(move |process| async move { fork(&process, host, json!({})).await }).await
}

async fn move_to(world: &World, id: MachineId, source: usize, destination: usize) -> Outcome {
    let request = json!({ "to": format!("node-{destination}") });
    world.process(source).run(move |process| async move { process.operate(id, "move", request).await }).await
}

/// Sends a request, and checks that the response has only this machine.
async fn send(world: &World, host: usize, request: Request, id: MachineId) -> Outcome {
    let sending = move |process: Arc<Process>| async move {
        match request {
            Request::List => {
                let answer: MachinesAnswer = process.get("/v1/machines").await?;
                Ok(answer.machines.iter().map(|machine| machine.id).collect())
            }
            Request::FindAll => {
                let found = process.services.locator.find_all(None).await.map_err(text)?;
                Ok(found.iter().map(|found| found.record.id).collect())
            }
            Request::KillAll => kill(&process, id, json!({ "all": true })).await,
            Request::Kill => kill(&process, id, json!({ "ids": [id] })).await,
        }
    };

    let ids = world.process(host).run(sending).await?;
    if ids == [id] { Ok(()) } else { Err(format!("the response has {ids:?} instead of {id}")) }
}

async fn kill(process: &Process, id: MachineId, request: Value) -> Result<Vec<MachineId>, String> {
    process.world.update(id, |machine| machine.is_killed = true);
    Ok(process.post::<KillAnswer>("/v1/machines/kill", request).await?.killed)
}

/// Removes the machine, so that the next case starts without one.
async fn finish(world: &World, request: Request, id: MachineId) -> Outcome {
    let Ok(host) = host_of(world, id) else {
        return if request.kills() { Ok(()) } else { Err("the machine is gone".to_owned()) };
    };

    world.process(host).run(move |process| async move { process.kill(id).await }).await?;
    if request.kills() { Err("the machine has survived".to_owned()) } else { Ok(()) }
}
