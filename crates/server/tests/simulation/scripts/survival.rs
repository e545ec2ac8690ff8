//! Protected machines under the loss of their node, of their standby, and of the quorum.
//!
//! The engine checks that no machine runs twice, that each continues from an acknowledged write or a later one, and that none returns
//! after its kill.

use std::sync::Arc;
use std::time::Duration;

use api::wire::{CreateNetworkRequest, EventKind, HistoryAnswer};
use control::Command;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};
use types::MachineId;

use super::owners::{cut_off, expect};
use super::stops::branch_with_base;
use super::{SETTLE, expect_refusal, fork, host_of, write, writing_to};
use crate::clients::{DAY_MS, Outcome, admin, text};
use crate::process::Process;
use crate::run::{as_administrator, bases_in, is_healthy, reach};
use crate::world::World;

/// Time in which a machine runs again after the loss of its node.
const TAKEOVER: Duration = Duration::from_secs(25);
/// Time in which work that no reply acknowledges is saved.
const BACKGROUND: Duration = Duration::from_secs(5);
const STEP: Duration = Duration::from_millis(250);
/// The host that is no voter.
const LEARNER: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    Cut,
    Crash,
    Restart,
}

/// Each kind of loss hits the node that has a machine at that time.
pub(super) async fn lose_the_owner(world: &Arc<World>, host: usize) -> Outcome {
    let id = protected(world, host, json!({ "name": "work" })).await?;

    for loss in [Loss::Crash, Loss::Cut, Loss::Restart] {
        let owner = host_of(world, id)?;
        acknowledge(world, id).await?;
        world.event("loss", owner, format!("{loss:?}"));

        match loss {
            Loss::Cut => cut_off(world, owner, true),
            Loss::Crash | Loss::Restart => world.process(owner).crash(),
        }
        if loss == Loss::Restart {
            Process::start(world, owner).await;
        }
        if loss == Loss::Cut {
            let extend = move |process: Arc<Process>| async move {
                process.operate(id, "lifetime", json!({ "lifetime_ms": DAY_MS })).await
            };
            expect_refusal(world.process(owner).run(extend).await, "OUTCOME_UNKNOWN")?;
        } else {
            sleep(TAKEOVER).await;
        }

        let heir = host_of(world, id)?;
        expect(heir != owner || loss == Loss::Restart, "a node that is cut off still runs its machine")?;
        let found = world.process(heir).run(|heir| async move { heir.show("work").await }).await?;
        expect(found.id == id, "the machine has lost its name")?;

        repair(world, owner).await?;
        let copies = world.processes().iter().filter(|process| process.engine.machines().contains(&id)).count();
        expect(copies == 1, "the earlier owner keeps its copy")?;
    }

    let path = format!("/v1/histories/{id}");
    let history = world.process(host).run(|process| async move { process.get::<HistoryAnswer>(&path).await }).await?;
    let recoveries = history.events.iter().filter(|event| event.kind == EventKind::Recover).count();
    expect(recoveries == 3, "the history does not have each recovery")
}

/// Work without a reply is saved too, and an idle machine is not.
pub(super) async fn save_in_the_background(world: &Arc<World>, host: usize) -> Outcome {
    let id = protected(world, host, json!({ "name": "work" })).await?;
    let declined = start(world, host, json!({ "name": "scratch", "terms": { "survive": false } })).await?;

    let saved = async || world.process(host).run(move |process| async move { process.protection(id).await }).await;
    let before = saved().await?;
    sleep(TAKEOVER).await;
    expect(saved().await?.saved_unix_ms == before.saved_unix_ms, "an idle machine was saved")?;

    write(world, id).await?;
    sleep(BACKGROUND).await;
    world.update(id, |machine| machine.acknowledged = machine.earlier.len());
    world.process(host).crash();
    sleep(TAKEOVER).await;

    host_of(world, id)?;
    expect(host_of(world, declined).is_err(), "a machine that has declined survival has returned")
}

/// The machine keeps running while its standby is replaced, and while there is no quorum.
pub(super) async fn lose_others(world: &Arc<World>) -> Outcome {
    let id = protected(world, LEARNER, json!({ "name": "work" })).await?;

    let first = standby_of(world, id)?;
    world.process(first).crash();
    keep_working(world, id).await?;
    expect(standby_of(world, id)? != first, "the machine has no new standby")?;
    repair(world, first).await?;

    let second = standby_of(world, id)?;
    let others = Vec::from_iter((0..LEARNER).filter(|host| *host != second));
    for host in &others {
        world.process(*host).crash();
    }
    keep_working(world, id).await?;

    // The writes without a quorum have reached the standby.
    world.process(LEARNER).crash();
    for host in others {
        Process::start(world, host).await;
    }
    reach(world, "the machine continues", move |process| async move { host_of(&process.world, id).map(drop) }).await
}

/// A node crashes as soon as it has acknowledged a kill, with a quorum and with nothing but the standby.
pub(super) async fn stay_dead(world: &Arc<World>) -> Outcome {
    for has_quorum in [true, false] {
        let id = protected(world, LEARNER, json!({ "name": format!("work-{has_quorum}") })).await?;
        let standby = standby_of(world, id)?;
        for host in [LEARNER, standby] {
            cut_off(world, host, !has_quorum);
        }

        world.process(LEARNER).run(move |process| async move { process.kill(id).await }).await?;
        world.process(LEARNER).crash();
        cut_off(world, standby, false);
        sleep(TAKEOVER).await;

        repair(world, LEARNER).await?;
        expect(host_of(world, id).is_err(), "a killed machine runs")?;
    }

    // No node has this machine when all are killed.
    let id = protected(world, LEARNER, json!({ "name": "orphan" })).await?;
    world.process(LEARNER).crash();
    while !world.process(0).state().is_orphaned(id) {
        sleep(Duration::from_millis(1)).await;
    }

    let kill_all =
        |process: Arc<Process>| async move { process.post::<Value>("/v1/machines/kill", json!({ "all": true })).await };
    world.process(0).run(kill_all).await?;
    sleep(TAKEOVER).await;
    expect(host_of(world, id).is_err(), "a machine has escaped the kill of all")
}

/// A resume starts a lifetime again, and a recovery keeps its end.
pub(super) async fn keep_the_lifetime(world: &Arc<World>, host: usize) -> Outcome {
    let id = protected(world, host, json!({ "name": "work", "terms": { "lifetime_ms": DAY_MS } })).await?;
    let resume = move |process: Arc<Process>| async move {
        process.operate(id, "pause", json!({})).await?;
        process.operate(id, "resume", json!({ "on": format!("node-{host}"), "lifetime_ms": 3 * DAY_MS })).await
    };
    world.process(host).run(resume).await?;

    world.process(host).crash();
    sleep(TAKEOVER).await;
    let found = world.process(host_of(world, id)?).run(|heir| async move { heir.show("work").await }).await?;
    expect(found.ends_unix_ms > Some(node::now_ms() + 2 * DAY_MS), "the machine has returned to its earlier lifetime")
}

/// Garbage is collected while only a save knows a branch. The base of that branch's diffs must stay.
pub(super) async fn keep_the_base(world: &Arc<World>) -> Outcome {
    let ([_, child], base) = branch_with_base(world, LEARNER).await?;
    acknowledge(world, child).await?;

    let owner = world.process(LEARNER);
    owner.crash();
    as_administrator(world, Command::Revoke { node: owner.node }).await;
    drop(owner);

    let collect = move |process: Arc<Process>| async move {
        process.collect_garbage(false).await?;
        expect(process.state().is_orphaned(child), "the takeover has come before the collection")?;
        sleep(TAKEOVER).await;
        expect(bases_in(&process.state()).contains(&base), "the base of a protected machine was removed")
    };
    world.process(0).run(collect).await
}

pub(super) async fn return_as_a_group(world: &Arc<World>, host: usize) -> Outcome {
    let create = |process: Arc<Process>| async move {
        let request = CreateNetworkRequest { is_internal: true };
        process.services.networks.create_network(&admin(), "shop", request).await.map(drop).map_err(text)
    };
    world.process(host).run(create).await?;

    let member = || json!({ "terms": { "networks": [{ "name": "shop" }] } });
    let ids = [protected(world, host, member()).await?, protected(world, host, member()).await?];
    for id in ids {
        acknowledge(world, id).await?;
    }

    world.process(host).crash();
    sleep(TAKEOVER).await;
    expect(host_of(world, ids[0])? == host_of(world, ids[1])?, "the group was split")
}

/// After each loss, the volume is as in the save, and what was flushed after that save is in a new volume.
pub(super) async fn return_with_the_volume(world: &Arc<World>, host: usize) -> Outcome {
    let volume = world.process(host).run(|process| async move { process.create_volume().await }).await?;
    let content = || world.volumes.lock()[&volume];
    let id = protected(world, host, writing_to(&volume)).await?;

    for (round, loss) in [Loss::Crash, Loss::Restart, Loss::Cut].into_iter().enumerate() {
        let owner = host_of(world, id)?;
        acknowledge(world, id).await?;
        let acknowledged = content();
        write(world, id).await?;

        match loss {
            Loss::Cut => cut_off(world, owner, true),
            Loss::Crash | Loss::Restart => world.process(owner).crash(),
        }
        if loss == Loss::Restart {
            Process::start(world, owner).await;
        }
        sleep(TAKEOVER).await;

        let heir = world.process(host_of(world, id)?);
        expect(content() == acknowledged, "the volume is not as in the last save")?;
        let is_writer = heir.service.machines().known(id).is_some_and(|machine| machine.writes_to_volume());
        expect(is_writer, "the machine is no longer the writer")?;

        repair(world, owner).await?;
        let volumes = &heir.state().volumes;
        let recovered = volumes.named.keys().filter(|(_, name)| name.as_str().contains(".recovered-")).count();
        expect(recovered == round + 1 && volumes.displaced.is_empty(), "the flush after the last save is not kept")?;
    }

    // A kill frees the volume at once, with all writes.
    write(world, id).await?;
    world.process(host).run(move |process| async move { process.kill(id).await }).await?;
    start(world, host, writing_to(&volume)).await.map(drop)
}

/// The owner is not heard, or hears nothing: first by its standby alone, and then by all hosts. A client keeps sending commands.
pub(super) async fn cut_one_way(world: &Arc<World>, host: usize) -> Outcome {
    let id = protected(world, host, json!({ "name": "work" })).await?;

    for (is_mute, is_from_all) in [(true, false), (false, false), (true, true), (false, true)] {
        let owner = host_of(world, id)?;
        let standby = standby_of(world, id)?;
        acknowledge(world, id).await?;

        for other in (0..world.host_count()).filter(|other| *other != owner && (is_from_all || *other == standby)) {
            let (from, to) = if is_mute { (owner, other) } else { (other, owner) };
            world.hosts.lock()[from].unheard_by.push(to);
        }

        // The engine checks each command that is acknowledged. The others may fail.
        let end = Instant::now() + TAKEOVER;
        while Instant::now() < end {
            drop(timeout(SETTLE, acknowledge(world, id)).await);
            sleep(SETTLE).await;
        }

        world.hosts.lock().iter_mut().for_each(|host| host.unheard_by.clear());
        repair(world, owner).await?;

        // Saves that have failed for long are retried slowly.
        sleep(TAKEOVER).await;
    }
    acknowledge(world, id).await
}

async fn start(world: &World, host: usize, request: Value) -> Result<MachineId, String> {
    world.process(host).run(move |process| async move { fork(&process, host, request).await }).await
}

/// Forks a machine, and waits for its first save.
async fn protected(world: &World, host: usize, request: Value) -> Result<MachineId, String> {
    let id = start(world, host, request).await?;
    sleep(SETTLE).await;

    let protection = world.process(host).run(move |process| async move { process.protection(id).await }).await?;
    expect(protection.is_protected, &format!("a new machine is not protected: {protection:?}"))?;
    Ok(id)
}

async fn acknowledge(world: &World, id: MachineId) -> Outcome {
    let owner = world.process(host_of(world, id)?);
    let is_protected = owner.run(move |owner| async move { owner.command(id).await }).await?;
    expect(is_protected, "a write was acknowledged without protection")
}

/// Checks that a machine is never suspended for the time of a takeover, and then acknowledges a write.
async fn keep_working(world: &World, id: MachineId) -> Outcome {
    let end = Instant::now() + TAKEOVER;
    while Instant::now() < end {
        write(world, id).await?;
        sleep(STEP).await;
    }
    acknowledge(world, id).await
}

fn standby_of(world: &World, id: MachineId) -> Result<usize, String> {
    let standby = world.process(host_of(world, id)?).state().standby_of(id);
    let host = world.hosts.lock().iter().position(|host| Some(host.node) == standby);
    host.ok_or_else(|| format!("machine {id} has no standby"))
}

/// Connects and starts a host, and waits until the cluster has it.
async fn repair(world: &World, host: usize) -> Outcome {
    cut_off(world, host, false);
    if world.reach(host, host).is_none() {
        Process::start(world, host).await;
    }

    reach(world, "the node is back", |process| async move { is_healthy(&process).await }).await?;
    sleep(SETTLE).await;
    Ok(())
}
