//! After the loss of the majority, one voter is recovered, and the other hosts join again with only their stores. Every flushed
//! write and every paused machine must come back.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use consensus::Disk;
use consensus::recovery::Replayed;
use serde_json::json;
use tokio::time::sleep;
use types::{Digest, MachineId, Name, NodeId};

use super::{SETTLE, fork, write, writing_to};
use crate::clients::{Outcome, text};
use crate::fickle::VolatileDisk;
use crate::network::address;
use crate::process::Process;
use crate::run::{is_healthy, reach};
use crate::world::World;

const SURVIVOR: usize = 0;
/// Time in which a node that has joined must offer the contents of its store.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(20);

/// The objects that were made on one host.
struct Objects {
    volume: Name,
    writer: MachineId,
    paused: MachineId,
}

pub(super) async fn lose_the_majority(world: &World) -> Outcome {
    let mut all_objects = Vec::new();
    for host in 0..world.host_count() {
        all_objects.push(world.process(host).run(create_objects).await?);
    }
    sleep(SETTLE).await;

    // The log learns of none of these writes.
    for host in world.hosts.lock().iter_mut() {
        host.receives_log = false;
    }
    for objects in &all_objects {
        write(world, objects.writer).await?;
    }
    world.pause(2000).await;
    for process in world.processes() {
        process.crash();
    }
    sleep(SETTLE).await;

    recover(world)?;
    for host in 0..world.host_count() {
        if host != SURVIVOR {
            keep_only_the_store(world, host).map_err(text)?;
        }
        world.hosts.lock()[host].receives_log = true;
        Process::start(world, host).await;
        world.pause(3000).await;
    }
    reach(world, "the cluster is whole again", |process| async move { is_healthy(&process).await }).await?;
    sleep(ANNOUNCE_TIMEOUT).await;

    // The engine compares each volume's content and each machine's memory with the last write.
    for Objects { volume, paused, .. } in all_objects {
        let check = move |process: Arc<Process>| async move {
            fork(&process, process.host, writing_to(&volume)).await?;
            process.operate(paused, "resume", json!({})).await
        };
        world.process(world.below(world.host_count())).run(check).await?;
    }
    Ok(())
}

async fn create_objects(process: Arc<Process>) -> Result<Objects, String> {
    let volume = process.create_volume().await?;
    let writer = fork(&process, process.host, writing_to(&volume)).await?;
    write(&process.world, writer).await?;

    let paused = fork(&process, process.host, json!({})).await?;
    write(&process.world, paused).await?;
    process.operate(paused, "pause", json!({})).await?;
    Ok(Objects { volume, writer, paused })
}

/// Does to the survivor's log what `cluster recover` does.
fn recover(world: &World) -> Outcome {
    world.event("recovery", SURVIVOR, "");
    let new = NodeId::from_uuid(world.uuid());
    let host = &mut world.hosts.lock()[SURVIVOR];

    let old_log = Disk::open_on(std::mem::take(&mut host.log)).map_err(text)?;
    let mut replayed = Replayed::read(&old_log).map_err(text)?.ok_or("the log is empty")?;
    control::apply::recover(&mut replayed.state, host.node, (new, Digest::of(b"its key")));
    replayed.state.revoked.extend(&replayed.members);

    host.node = new;
    let new_log = Disk::open_on(host.log.clone()).map_err(text)?;
    replayed.write(&new_log, new, &address(SURVIVOR).to_string()).map_err(text)
}

fn keep_only_the_store(world: &World, host: usize) -> std::io::Result<()> {
    world.event("rejoin", host, "");
    let node = NodeId::from_uuid(world.uuid());
    let host = &mut world.hosts.lock()[host];
    host.node = node;
    host.log = VolatileDisk::default();

    let old = host.directory.with_extension("old");
    fs::rename(&host.directory, &old)?;
    fs::create_dir(&host.directory)?;
    fs::rename(old.join("store"), host.directory.join("store"))
}
