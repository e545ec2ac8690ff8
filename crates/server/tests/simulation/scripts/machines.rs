//! An acknowledged change to a machine stays, and a refused one changes nothing.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use api::ErrorCode;
use api::wire::Egress;
use futures_util::future::{join, join_all};
use serde_json::json;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use types::MachineId;

use super::{SETTLE, branch, expect_refusal, fork, host_of, other_host, write, writing_to};
use crate::clients::{DAY_MS, Outcome, text};
use crate::process::Process;
use crate::world::World;

/// The start of a request, relative to the operation with which it races.
#[derive(Clone, Copy, Debug)]
enum Delay {
    /// After this many blocking calls. A local operation may consist of nothing else, and then takes no virtual time.
    Calls(usize),
    /// After a random time of at most this many milliseconds.
    Time(u64),
}

impl Delay {
    async fn wait(self, world: &World) -> Outcome {
        match self {
            Self::Time(ms_max) => world.pause(ms_max).await,
            Self::Calls(count) => {
                for _ in 0..count {
                    spawn_blocking(|| ()).await.map_err(text)?;
                }
            }
        }
        Ok(())
    }
}

/// Changes a machine's lifetime during each operation that replaces the machine's entry.
pub(super) async fn race_lifetimes(process: Arc<Process>) -> Outcome {
    for operation in ["rollback", "adopt", "pause", "move"] {
        for delay in [Delay::Calls(0), Delay::Calls(1), Delay::Calls(2), Delay::Calls(4), Delay::Time(40), Delay::Time(300)] {
            race_lifetime(&process, operation, delay).await.map_err(|error| format!("{operation}, {delay:?}: {error}"))?;
        }
    }

    for at_end in ["kill", "pause"] {
        for delay in [Delay::Calls(0), Delay::Calls(4), Delay::Time(300)] {
            race_expiry(&process, at_end, delay).await.map_err(|error| format!("{at_end} at the end, {delay:?}: {error}"))?;
        }
    }

    // The first host may be the only voter.
    process.world.process(other_host(&process.world, 0)).run(change_without_quorum).await
}

/// Without a quorum, an unprotected machine with a checkpoint accepts a lifetime and saves it later, but refuses network rules.
async fn change_without_quorum(process: Arc<Process>) -> Outcome {
    let id = fork(&process, process.host, json!({ "terms": { "lifetime_ms": DAY_MS, "survive": false } })).await?;
    process.operate(id, "checkpoint", json!({})).await?;

    process.world.hosts.lock()[process.host].side = true;
    sleep(SETTLE).await;

    // These nodes have no NAT, so an attempt to apply the rules would fail with another code.
    match Box::pin(process.services.machines.set_egress(id, Egress::default())).await {
        Err(error) if error.api_code() == ErrorCode::NoQuorum => {}
        other => return Err(format!("new rules without a quorum have returned {other:?}")),
    }
    process.operate(id, "lifetime", json!({ "lifetime_ms": 2 * DAY_MS })).await?;

    process.world.hosts.lock()[process.host].side = false;
    let expected = format!("\"lifetime_ms\":{}", 2 * DAY_MS);
    for _ in 0..20 {
        sleep(SETTLE).await;
        let state = process.member.consensus.stale();
        if state
            .histories
            .checkpoints
            .values()
            .any(|saved| saved.machine == Some(id) && saved.history.expose().contains(&expected))
        {
            return Ok(());
        }
    }
    Err(format!("the checkpoint of machine {id} has kept the old lifetime"))
}

async fn race_lifetime(process: &Process, operation: &str, delay: Delay) -> Outcome {
    let id = fork(process, process.host, json!({ "terms": { "lifetime_ms": DAY_MS } })).await?;
    let mut request = json!({});
    match operation {
        "rollback" => process.operate(id, "checkpoint", json!({})).await?,
        "adopt" => request["child"] = json!(branch(process, id, process.host, json!({})).await?),
        _ => {}
    }

    let extending = async {
        delay.wait(&process.world).await?;
        process.operate(id, "lifetime", json!({ "lifetime_ms": 2 * DAY_MS })).await
    };
    let (extended, operated) = join(extending, process.operate(id, operation, request)).await;
    operated?;
    match operation {
        "pause" => process.operate(id, "resume", json!({})).await?,
        "move" => {}
        // The machine has stayed on its node, so there is no reason for a refusal.
        _ => extended.clone()?,
    }

    let expected_days = if extended.is_ok() { 2 } else { 1 };
    let days = remaining_days(process, id).await?;
    if days != expected_days {
        return Err(format!("machine {id} has {days} days left, but its extension to 2 days has returned {extended:?}"));
    }

    expire(process, id, days * DAY_MS - DAY_MS / 2).await?;
    host_of(&process.world, id).map_err(|_| format!("machine {id} has expired early"))?;

    // A lifetime does not expire while a request holds the machine's lock.
    for _ in 0..10 {
        expire(process, id, days * DAY_MS + DAY_MS / 2).await?;
        if host_of(&process.world, id).is_err() {
            return Ok(());
        }
        sleep(Duration::from_millis(200)).await;
    }
    Err(format!("machine {id} has outlived its lifetime"))
}

/// Extends a lifetime as it expires. The machine must keep running exactly if the extension was acknowledged.
async fn race_expiry(process: &Process, at_end: &str, delay: Delay) -> Outcome {
    let world = &process.world;
    let id = fork(process, process.host, json!({ "terms": { "lifetime_ms": DAY_MS, "at_end": at_end } })).await?;
    write(world, id).await?;

    let extending = async {
        delay.wait(world).await?;
        process.operate(id, "lifetime", json!({ "lifetime_ms": 2 * DAY_MS })).await
    };
    let (extended, expired) = join(extending, expire(process, id, DAY_MS + DAY_MS / 2)).await;
    expired?;
    sleep(SETTLE).await;

    if extended.is_ok() != host_of(world, id).is_ok() {
        return Err(format!("the extension has returned {extended:?}, but the machine's host is {:?}", host_of(world, id)));
    }
    if extended.is_err() {
        if at_end == "kill" {
            return Ok(());
        }
        // The engine compares the machine's memory with the last write.
        process.operate(id, "resume", json!({})).await?;
    }
    process.kill(id).await
}

/// Has the node of a running machine check the lifetimes as if this much time had passed.
async fn expire(process: &Process, id: MachineId, after_ms: u64) -> Outcome {
    let owner = process.world.process(host_of(&process.world, id)?);
    let now = Instant::now() + Duration::from_millis(after_ms);
    owner.run(move |owner| async move { spawn_blocking(move || owner.service.expire_lifetimes(now)).await.map_err(text) }).await
}

/// Lifetimes follow the monotonic clock, which is not simulated. So they are long, and rounded.
async fn remaining_days(process: &Process, id: MachineId) -> Result<u64, String> {
    let ends_unix_ms = process.show(&id.to_string()).await?.ends_unix_ms.ok_or("the machine has no lifetime")?;
    let now_unix_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_err(text)?.as_secs() * 1000;
    Ok((ends_unix_ms.saturating_sub(now_unix_ms) + DAY_MS / 2) / DAY_MS)
}

/// Forks with the labels that nodes give to their own machines. Each is either refused, or leaves an ordinary machine.
pub(super) async fn try_internal_labels(process: Arc<Process>) -> Outcome {
    let world = &process.world;
    for label in ["farfork.build", "farfork.volume-helper", "farfork.diff", "farfork.job"] {
        for host in [process.host, other_host(world, process.host)] {
            match fork(&process, host, json!({ "terms": { "labels": { label: "x" } } })).await {
                Ok(id) => {
                    for operation in ["move", "pause", "resume"] {
                        process.operate(id, operation, json!({})).await.map_err(|error| format!("with {label}: {error}"))?;
                    }
                    process.kill(id).await?;
                }
                refused => expect_refusal(refused, label)?,
            }

            if world.processes().iter().any(|other| !other.engine.machines().is_empty()) {
                return Err(format!("a fork with {label} has left a machine"));
            }
        }
    }
    Ok(())
}

/// Forks with one name through two nodes at once, and tries to take the name after each operation on the winner.
pub(super) async fn contend_for_a_name(process: Arc<Process>) -> Outcome {
    let world = &process.world;
    let fork_on = |host: usize| {
        world.process(host).run(move |process| async move {
            process.world.pause(100).await;
            fork(&process, host, json!({ "name": "work" })).await
        })
    };

    let outcomes = join_all([process.host, other_host(world, process.host)].map(fork_on)).await;
    let id = match outcomes[..] {
        [Ok(id), Err(_)] | [Err(_), Ok(id)] => id,
        _ => return Err(format!("two forks with one name have returned {outcomes:?}")),
    };

    let child = branch(&process, id, world.below(world.host_count()), json!({ "name": "child" })).await?;
    for operation in ["checkpoint", "rollback", "adopt", "move", "pause", "resume"] {
        let request = if operation == "adopt" { json!({ "child": child }) } else { json!({}) };
        process.operate(id, operation, request).await?;

        let second = fork_on(world.below(world.host_count())).await;
        expect_refusal(second, "is taken").map_err(|error| format!("after {operation}: {error}"))?;
        if operation != "pause" && process.show("work").await?.id != id {
            return Err(format!("after {operation}, the name belongs to another machine than {id}"));
        }
    }

    // A name ends with its machine, and with the ID of an adopted child.
    process.kill(id).await?;
    for name in ["work", "child"] {
        fork(&process, process.host, json!({ "name": name })).await?;
    }
    Ok(())
}

/// Asks for adoptions of machines on another node. Only the one that is allowed may move its child.
pub(super) async fn refuse_adoptions(process: Arc<Process>) -> Outcome {
    let world = &process.world;
    let away = other_host(world, process.host);
    let parent = fork(&process, process.host, json!({})).await?;
    let child = branch(&process, parent, away, json!({})).await?;
    let stranger = fork(&process, away, json!({})).await?;
    let local_writer = branch(&process, parent, process.host, writing_to(&process.create_volume().await?)).await?;
    let remote_writer = branch(&process, parent, away, writing_to(&process.create_volume().await?)).await?;

    let cases = [(parent, remote_writer, "volume"), (local_writer, child, "volume"), (parent, stranger, "lineage")];
    for (replaced, successor, cause) in cases {
        expect_refusal(process.operate(replaced, "adopt", json!({ "child": successor })).await, cause)?;

        let starts = world.machines.lock()[&successor].starts;
        if starts > 0 || host_of(world, successor)? != away || host_of(world, replaced)? != process.host {
            return Err(format!("the refused adoption of {successor} by {replaced} has moved a machine"));
        }
    }

    write(world, child).await?;
    let memory = world.machines.lock()[&child].memory;
    process.operate(parent, "adopt", json!({ "child": child })).await?;
    if process.engine.memory_of(parent) != Some(memory) || host_of(world, child).is_ok() {
        return Err(format!("machine {child} has not taken the place of {parent}"));
    }
    Ok(())
}
