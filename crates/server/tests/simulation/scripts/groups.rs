//! A group of three machines on two networks: `web` and `app` on `front`, `app` and `db` on `back`. Whenever a machine starts, the
//! engine checks that the running members of each network are on one host.

use std::sync::Arc;
use std::time::Duration;

use api::network_name::{of_copy, original_of};
use api::wire::{
    Checkpoint, CopiesAnswer, CreateNetworkRequest, Group, GroupCheckpoint, GroupRolledBack, GroupSnapshotsAnswer, Network,
    NetworksAnswer, Quota,
};
use control::Command;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use types::{MachineId, Tenant};

use super::{SETTLE, expect_refusal, fork, host_of, other_host, write, writing_to};
use crate::clients::{Outcome, admin, text};
use crate::process::Process;
use crate::run::{is_healthy, reach};
use crate::world::World;

const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Longest time from the start of an operation until its fault, and longest duration of a fault, in milliseconds.
const ONSET_MS_MAX: u64 = 400;
const FAULT_MS_MAX: u64 = 20_000;

#[derive(Clone, Copy, Debug)]
enum Operation {
    Branch,
    PauseAndResume,
    Move,
    SnapshotAndFork,
    CheckpointAndRollback,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Crash,
    Partition,
    /// The client disconnects.
    Impatience,
}

pub(super) async fn stay_together(world: &Arc<World>, host: usize) -> Outcome {
    let ids = world.process(host).run(operate_without_faults).await?;
    let (home, node) = home_of(world, &ids).map(|home| (home, world.process(home).node))?;

    commit(world, Command::Drain { node, is_draining: true }).await?;
    reach(world, "the group has left", move |process| async move {
        if home_of(&process.world, &ids)? == home { Err("it is still there".to_owned()) } else { Ok(()) }
    })
    .await?;
    commit(world, Command::Drain { node, is_draining: false }).await?;
    sleep(SETTLE).await;

    // With nowhere to move to, the group is paused, and resumed after the restart.
    let home = home_of(world, &ids)?;
    for other in (0..world.host_count()).filter(|other| *other != home) {
        let node = world.process(other).node;
        commit(world, Command::Cordon { node, is_cordoned: true }).await?;
    }
    write(world, ids[2]).await?;
    let stop = move |process: Arc<Process>| async move {
        let lost = process.services.shutdown.preserve_machines(STOP_TIMEOUT, machines::shutdown::Destination::Anywhere).await;
        if !lost.is_empty() {
            return Err(format!("the stop has lost {lost:?}"));
        }

        // A resume cannot succeed now, so the error must not advise one.
        match process.services.locator.node_of_machine(&admin(), &ids[0].to_string()).await {
            Err(error) if error.remedy().contains("`farfork up`") => Ok(()),
            other => Err(format!("a request during the stop gets {other:?}")),
        }
    };
    world.process(home).run(stop).await?;
    world.process(home).crash();
    Process::start(world, home).await;
    reach(world, "the group continues", move |process| async move { home_of(&process.world, &ids).map(drop) }).await
}

async fn operate_without_faults(process: Arc<Process>) -> Result<[MachineId; 3], String> {
    let world = &process.world;
    create_networks(&process).await?;
    let home = world.below(world.host_count());
    let web = fork(&process, home, joining(&["front"])).await?;
    let app = fork(&process, home, joining(&["front", "back"])).await?;
    let idle = fork(&process, home, joining(&["front"])).await?;
    process.operate(idle, "pause", json!({})).await?;

    let back = json!({ "networks": [{ "name": "back", "aliases": ["db"] }] });
    let volume = process.create_volume().await?;
    let db = fork(&process, other_host(world, home), writing_to(&volume)).await?;
    expect_refusal(process.operate(db, "networks", back.clone()).await, "NETWORK_ELSEWHERE")?;
    process.operate(db, "move", json!({ "to": name_of(home) })).await?;
    process.operate(db, "networks", back).await?;
    write(world, db).await?;

    let ids = [web, app, db];
    expect_refusal(process.operate(web, "move", json!({})).await, "farfork network move front")?;

    for on in [home, other_host(world, home)] {
        let branched: CopiesAnswer = process.post("/v1/networks/back/branch", json!({ "on": name_of(on), "count": 2 })).await?;
        let again: CopiesAnswer =
            process.post(&format!("/v1/networks/{}/branch", branched.copies[0].network), json!({})).await?;
        for copy in branched.copies.iter().chain(&again.copies) {
            check_copy(world, copy, on)?;
            process.post::<Group>(&format!("/v1/networks/{}/kill", copy.network), json!({})).await?;
        }
    }

    let set_quota =
        |machines| process.services.quotas.set_quota(Some(Tenant::default()), Quota { machines, ..Quota::default() });
    set_quota(Some(5)).await.map_err(text)?;
    expect_refusal(process.post::<Value>("/v1/networks/front/branch", json!({})).await, "QUOTA_EXCEEDED")?;
    set_quota(None).await.map_err(text)?;
    if networks(&process).await?.len() != 2 {
        return Err("a copy has remained".to_owned());
    }

    // A resume of one member resumes the group, but not the member that was paused alone.
    let other = other_host(world, home);
    process.post::<Group>("/v1/networks/front/pause", json!({})).await?;
    process.operate(app, "resume", json!({ "on": name_of(other) })).await?;
    if home_of(world, &ids)? != other || host_of(world, idle).is_ok() {
        return Err("the wrong machines have been resumed".to_owned());
    }
    process.kill(idle).await?;

    write(world, db).await?;
    process.post::<Group>("/v1/networks/back/move", json!({ "to": name_of(home) })).await?;
    if home_of(world, &ids)? != home {
        return Err("the group has not moved".to_owned());
    }

    roll_back_together(&process, &ids).await?;
    let home = home_of(world, &ids)?;
    let other = other_host(world, home);

    process.post::<Value>("/v1/networks/front/snapshot", json!({ "name": "saved" })).await?;
    let forked: CopiesAnswer = process.post("/v1/network-snapshots/saved/fork", json!({ "on": name_of(other) })).await?;
    check_copy(world, &forked.copies[0], other)?;
    remove_copies_and_snapshots(&process).await?;
    Ok(ids)
}

/// The last of the machines writes to a volume.
async fn roll_back_together(process: &Process, ids: &[MachineId; 3]) -> Outcome {
    let world = &process.world;
    let memories = || ids.map(|id| world.processes().iter().find_map(|of| of.engine.memory_of(id)));
    let roll_back = |body: Value| process.post::<GroupRolledBack>("/v1/networks/front/rollback", body);
    let expect_memories = |expected| match memories() {
        found if found == expected => home_of(world, ids).map(drop),
        found => Err(format!("the group has {found:?} after a rollback to {expected:?}")),
    };

    expect_refusal(roll_back(json!({})).await, "has no checkpoint")?;
    let single: Checkpoint = process.post(&format!("/v1/machines/{}/checkpoint", ids[0]), json!({})).await?;
    expect_refusal(roll_back(json!({ "checkpoint": single.id })).await, "was not made of the group")?;

    let saved = memories();
    let checkpoint: GroupCheckpoint = process.post("/v1/networks/back/checkpoint", json!({})).await?;
    for id in ids {
        write(world, *id).await?;
    }

    // One paused member keeps all as they are.
    let written = memories();
    process.operate(ids[1], "pause", json!({})).await?;
    expect_refusal(roll_back(json!({})).await, "paused")?;
    process.operate(ids[1], "resume", json!({})).await?;
    expect_memories(written)?;

    process.kill(ids[0]).await?;
    roll_back(json!({ "checkpoint": checkpoint.checkpoints[2].id })).await?;
    expect_memories(saved)?;

    // Only `back` still has a member, so the request is not forwarded by its network.
    let home = home_of(world, ids)?;
    process.kill(ids[0]).await?;
    process.kill(ids[1]).await?;
    let elsewhere = world.process(other_host(world, home));
    elsewhere.run(|other| async move { other.post::<GroupRolledBack>("/v1/networks/front/rollback", json!({})).await }).await?;
    expect_memories(saved)?;

    write(world, ids[2]).await?;
    commit(world, Command::Cordon { node: world.process(home).node, is_cordoned: true }).await?;
    expect_refusal(roll_back(json!({})).await, "REFUSED")?;
    process.post::<Group>("/v1/networks/front/kill", json!({})).await?;
    roll_back(json!({})).await?;
    commit(world, Command::Cordon { node: world.process(home).node, is_cordoned: false }).await?;
    expect_memories(saved)?;

    process.services.checkpoints.remove_checkpoint(&admin(), &checkpoint.checkpoints[1].id.to_string()).await.map_err(text)?;
    expect_refusal(roll_back(json!({ "checkpoint": checkpoint.id })).await, "not found")
}

pub(super) async fn survive_faults(world: &Arc<World>) -> Outcome {
    world.process(0).run(|process| async move { create_networks(&process).await }).await?;
    reach(world, "the group runs", restore).await?;

    for operation in [
        Operation::Branch,
        Operation::PauseAndResume,
        Operation::Move,
        Operation::SnapshotAndFork,
        Operation::Move,
        Operation::CheckpointAndRollback,
    ] {
        let has_members = |host: &usize| !world.process(*host).service.machines().members().is_empty();
        let home = (0..world.host_count()).find(has_members).unwrap_or(0);
        let other = other_host(world, home);
        let victim = world.pick([home, other]).expect("there are two");
        let fault = world.pick([Fault::Crash, Fault::Partition, Fault::Impatience]).expect("there are three");
        world.event("group", home, format!("{operation:?} to host {other}, with {fault:?} on host {victim}"));

        *world.is_lossy.lock() = true;
        let request = world.process(world.below(world.host_count())).run(move |process| async move {
            let operating = operate(&process, operation, other);
            if fault != Fault::Impatience {
                return operating.await;
            }
            let patience = Duration::from_millis(process.world.rng.lock().u64(1..ONSET_MS_MAX));
            timeout(patience, operating).await.map_err(text)?
        });
        let (outcome, ()) = tokio::join!(request, inject(world, fault, victim));
        world.event("outcome", home, format!("{outcome:?}"));
        *world.is_lossy.lock() = false;

        reach(world, "the group is whole, and so are its copies", restore).await?;
    }
    Ok(())
}

async fn operate(process: &Process, operation: Operation, to: usize) -> Outcome {
    let on = json!({ "on": name_of(to) });
    let requests = match operation {
        Operation::Branch => vec![("networks/front/branch", on)],
        Operation::PauseAndResume => vec![("networks/back/pause", json!({})), ("networks/front/resume", on)],
        Operation::Move => vec![("networks/back/move", json!({ "to": name_of(to) }))],
        Operation::CheckpointAndRollback => {
            vec![("networks/front/checkpoint", json!({})), ("networks/back/rollback", json!({}))]
        }
        Operation::SnapshotAndFork => {
            vec![("networks/front/snapshot", json!({ "name": "saved" })), ("network-snapshots/saved/fork", on)]
        }
    };
    for (path, body) in requests {
        process.post::<Value>(&format!("/v1/{path}"), body).await?;
    }
    Ok(())
}

async fn inject(world: &World, fault: Fault, host: usize) {
    world.pause(ONSET_MS_MAX).await;
    match fault {
        Fault::Crash => {
            world.process(host).crash();
            world.pause(FAULT_MS_MAX).await;
            Process::start(world, host).await;
        }
        Fault::Partition => {
            world.hosts.lock()[host].side = true;
            world.pause(FAULT_MS_MAX).await;
            world.hosts.lock()[host].side = false;
        }
        Fault::Impatience => sleep(SETTLE).await,
    }
}

/// Checks that the group and each copy is whole or gone. Then leaves only the group, running.
async fn restore(process: Arc<Process>) -> Outcome {
    let world = &process.world;
    is_healthy(&process).await?;
    let all = networks(&process).await?;
    for network in &all {
        check_whole(network, &all)?;
    }
    remove_copies_and_snapshots(&process).await?;

    // A listing can miss machines that are just starting.
    let has_members = world.processes().iter().any(|other| !other.service.machines().members().is_empty());
    if !has_members && all.iter().any(|network| network.name == "front" && network.members.is_empty()) {
        let home = world.below(world.host_count());
        for names in [&["front"][..], &["front", "back"], &["back"]] {
            fork(&process, home, joining(names)).await?;
        }
    }

    // The engine compares each machine's memory with this write whenever it continues.
    let group: Group = process.post("/v1/networks/front/resume", json!({})).await?;
    for member in group.members {
        write(world, member.machine).await?;
    }

    let expected: Vec<MachineId> = world.machines.lock().iter().filter(|(_, of)| !of.may_be_lost).map(|(id, _)| *id).collect();
    expected.into_iter().try_for_each(|id| host_of(world, id).map(drop))
}

/// Checks that a network and the other one of its group have all their members on one node, or all paused, or none.
fn check_whole(network: &Network, all: &[Network]) -> Outcome {
    let suffix = original_of(&network.name).map(|original| &network.name[original.len() + 1..]);
    let mut nodes = Vec::new();
    for original in ["front", "back"] {
        let name = suffix.map_or_else(|| original.to_owned(), |suffix| of_copy(original, suffix));
        nodes.extend(all.iter().filter(|other| other.name == name).flat_map(|other| &other.members).map(|member| member.node));
    }

    let is_whole = nodes.is_empty() || nodes == [nodes[0]; 4];
    if is_whole { Ok(()) } else { Err(format!("the group of {} is not whole: {all:?}", network.name)) }
}

fn check_copy(world: &World, copy: &Group, host: usize) -> Outcome {
    let ids = Vec::from_iter(copy.members.iter().map(|member| member.machine));
    let has_db = copy.members.iter().any(|member| member.service == "db");
    if ids.len() == 3 && has_db && home_of(world, &ids)? == host {
        Ok(())
    } else {
        Err(format!("wrong on host {host}: {copy:?}"))
    }
}

async fn remove_copies_and_snapshots(process: &Process) -> Outcome {
    for network in networks(process).await? {
        if original_of(&network.name) == Some("front") {
            process.post::<Group>(&format!("/v1/networks/{}/kill", network.name), json!({})).await?;
        }
    }

    let listed: GroupSnapshotsAnswer = process.get("/v1/network-snapshots").await?;
    for snapshot in listed.snapshots {
        process.services.group_snapshots.remove(&admin(), &snapshot.name).await.map_err(text)?;
    }
    Ok(())
}

async fn create_networks(process: &Process) -> Outcome {
    for (name, is_internal) in [("front", false), ("back", true)] {
        process.services.networks.create_network(&admin(), name, CreateNetworkRequest { is_internal }).await.map_err(text)?;
    }
    Ok(())
}

async fn networks(process: &Process) -> Result<Vec<Network>, String> {
    let listed: NetworksAnswer = process.get("/v1/networks").await?;
    if listed.unheard.is_empty() { Ok(listed.networks) } else { Err(format!("no response from {:?}", listed.unheard)) }
}

/// Commits a command that only a voter may propose. The first host always is one.
async fn commit(world: &World, command: Command) -> Outcome {
    world.process(0).run(|voter| async move { voter.member.propose(None, command).await.map(drop).map_err(text) }).await
}

/// Returns the host on which all these machines run.
fn home_of(world: &World, ids: &[MachineId]) -> Result<usize, String> {
    let hosts = ids.iter().map(|id| host_of(world, *id)).collect::<Result<Vec<_>, _>>()?;
    if hosts.iter().all(|host| *host == hosts[0]) {
        Ok(hosts[0])
    } else {
        Err(format!("the group runs on the hosts {hosts:?}"))
    }
}

fn joining(networks: &[&str]) -> Value {
    json!({ "terms": { "networks": Vec::from_iter(networks.iter().map(|name| json!({ "name": name }))) } })
}

fn name_of(host: usize) -> String {
    format!("node-{host}")
}
