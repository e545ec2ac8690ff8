//! Names, networks and listings while nodes are silent, restart or come back.

use std::sync::Arc;
use std::time::Duration;

use api::wire::{CreateNetworkRequest, KillRequest, MachinesAnswer};
use control::Command;
use control::state::{Cause, Life, Target, Transfer};
use serde_json::{Value, json};
use tokio::time::sleep;
use types::{MachineId, Tenant};

use super::{SETTLE, expect_refusal, fork, host_of};
use crate::clients::{Outcome, admin, text};
use crate::process::Process;
use crate::run::{is_healthy, reach};
use crate::world::World;

/// Time after which a node that is cut off is suspected and no leader, and that after which it is lost.
const SUSPECTED: Duration = Duration::from_secs(7);
const LOST: Duration = Duration::from_secs(25);
const OWNED_AGE: Duration = Duration::from_secs(30);

/// Runs on the first host, which is a voter. The last host is cut off.
pub(super) async fn work_beside_a_silent_node(process: Arc<Process>) -> Outcome {
    let world = &process.world;
    let silent = world.host_count() - 1;
    let far = fork(&process, silent, json!({ "name": "far", "terms": { "survive": false } })).await?;
    cut_off(world, silent, true);
    sleep(SUSPECTED).await;

    let networks = &process.services.networks;
    networks.create_network(&admin(), "shop", CreateNetworkRequest { is_internal: true }).await.map_err(text)?;
    let near = fork(&process, 0, json!({ "name": "near", "terms": { "networks": [{ "name": "shop" }] } })).await?;
    let found = world.process(1).run(|other| async move { other.show("near").await }).await?;
    expect(found.id == near, "the name leads to another machine")?;

    process.kill(near).await?;
    networks.remove_network(&admin(), "shop").await.map_err(text)?;
    expect_refusal(process.show("nobody").await, "not found")?;

    let life = process.state().nodes[&world.process(silent).node].life;
    expect(life == Life::Suspect, "the requests have waited until the node was lost")?;
    expect_refusal(fork(&process, 0, json!({ "name": "far" })).await, "is taken")?;

    // The name is free once the node is lost, but the machine may still run.
    sleep(LOST).await;
    let namesake = fork(&process, 0, json!({ "name": "far" })).await?;
    expect(reason_of(&process, far).await?.as_deref() == Some("NODE_LOST"), "the machine is not listed as lost")?;

    cut_off(world, silent, false);
    reach(world, "the node is back", |process| async move { is_healthy(&process).await }).await?;
    sleep(SETTLE).await;

    let returned = process.show(&far.to_string()).await?;
    expect(returned.ended.is_none() && returned.name.is_none(), "the machine has not returned without its name")?;
    expect(process.show("far").await?.id == namesake, "the name has returned to its earlier machine")
}

pub(super) async fn keep_ends_across_a_restart(process: Arc<Process>) -> Outcome {
    let world = &process.world;
    let host = world.host_count() - 1;

    let old = fork(&process, host, json!({ "terms": { "survive": false } })).await?;
    let epoch = process.member.read().await.map_err(text)?.owned.get(&old).map(|listed| listed.epoch);
    expect(epoch.is_none(), "a plain fork is in the log")?;
    sleep(OWNED_AGE + SETTLE).await;

    let saved = fork(&process, host, json!({ "name": "work", "terms": { "survive": false } })).await?;
    process.operate(saved, "checkpoint", json!({})).await?;
    let killed = fork(&process, host, json!({ "name": "done" })).await?;
    process
        .services
        .machines
        .kill(&admin(), false, KillRequest { ids: vec!["done".to_owned()], all: false })
        .await
        .map_err(text)?;

    world.process(host).crash();
    sleep(LOST).await;
    expect_refusal(process.post::<Value>("/v1/machines/work/rollback", json!({})).await, "may still run")?;

    Process::start(world, host).await;
    reach(world, "the node is back", |process| async move { is_healthy(&process).await }).await?;
    for (id, reason) in [(old, "NODE_LOST"), (saved, "NODE_LOST"), (killed, "KILLED")] {
        expect(reason_of(&process, id).await?.as_deref() == Some(reason), &format!("machine {id} is not listed as {reason}"))?;
    }

    process.post::<Value>("/v1/machines/work/rollback", json!({})).await?;
    host_of(world, saved)?;
    expect(process.show("work").await?.id == saved, "the machine has not got its name back")
}

/// The log gives a running machine to another node, as after the removal of a node that was only cut off.
pub(super) async fn give_way_to_the_new_owner(process: Arc<Process>) -> Outcome {
    let world = &process.world;
    let id = fork(&process, 0, json!({ "name": "work", "terms": { "survive": false } })).await?;
    let other = world.process(1);

    // The locks keep both nodes from correcting the log.
    let own_lock = process.service.machines().guard(id).await;
    let _other_lock = other.service.machines().guard(id).await;
    for (sender, to) in [(Arc::clone(&process), Target::Ended(Cause::Restart)), (other, Target::Running)] {
        sender.run(move |sender| transfer(sender, id, to)).await?;
    }
    drop(own_lock);
    sleep(SETTLE).await;

    expect(process.engine.machines().is_empty(), "the earlier owner still runs the machine")?;
    let state = process.state();
    expect(state.templates.keys().any(|(_, name)| name.as_str().starts_with("saved-")), "the machine's state is lost")
}

async fn transfer(sender: Arc<Process>, machine: MachineId, to: Target) -> Outcome {
    let from = sender.member.read().await.map_err(text)?.owned.get(&machine).map(|listed| listed.epoch);
    let transfer =
        Transfer { machine, from, to, tenant: Tenant::default(), name: None, networks: [].into(), description: None };
    let incarnation = sender.member.capacity.incarnation();

    let command = Command::Transfer { node: sender.node, incarnation, transfers: vec![transfer] };
    sender.member.propose(None, command).await.map(drop).map_err(text)
}

async fn reason_of(process: &Process, id: MachineId) -> Result<Option<String>, String> {
    let listed: MachinesAnswer = process.get("/v1/machines?state=all").await?;
    let machine = listed.machines.into_iter().find(|machine| machine.id == id);
    Ok(machine.and_then(|machine| machine.ended).map(|ended| ended.reason))
}

pub(super) fn cut_off(world: &World, host: usize, is_cut_off: bool) {
    world.hosts.lock()[host].side = is_cut_off;
}

pub(super) fn expect(is_met: bool, violation: &str) -> Outcome {
    if is_met { Ok(()) } else { Err(violation.to_owned()) }
}
