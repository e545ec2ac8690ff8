//! A restore brings back what was backed up, and keeps the names of machines unique.

use std::sync::Arc;
use std::time::Duration;

use api::wire::{BackupAnswer, RestoreAnswer};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{SETTLE, expect_refusal, fork, write, writing_to};
use crate::clients::{Outcome, admin, text};
use crate::process::Process;

/// A backup has timeouts in real time, which a busy host can exceed.
const BACKUP_ATTEMPTS: usize = 5;

pub(super) async fn back_up_and_restore(process: Arc<Process>) -> Outcome {
    let world = &process.world;
    let directory = world.hosts.lock()[0].directory.with_file_name("backups");
    let location = json!({ "url": directory, "passphrase": "the passphrase of the backup" });

    // The daemon does this at its start. It lets the store fetch from backups.
    process.services.backups.start();

    let volume = process.create_volume().await?;
    let writer = fork(&process, world.below(world.host_count()), writing_to(&volume)).await?;
    let named = fork(&process, world.below(world.host_count()), json!({ "name": "work" })).await?;
    write(world, writer).await?;
    write(world, named).await?;
    process.operate(named, "pause", json!({})).await?;
    process.operate(writer, "pause", json!({})).await?;
    sleep(SETTLE).await;
    back_up(&process, &location).await?;

    process.kill(writer).await?;
    process.kill(named).await?;
    sleep(SETTLE).await;
    process.services.volumes.remove_volume(&admin(), volume.as_str()).await.map_err(text)?;
    sleep(SETTLE).await;

    // The restore may fail or skip the machine, but the name must stay with its new owner.
    let namesake = fork(&process, world.below(world.host_count()), json!({ "name": "work" })).await?;
    let outcome = restore(&process, &location, &named.to_string()).await;
    let owner = process.show("work").await.map(|machine| machine.id);
    if owner != Ok(namesake) {
        return Err(format!("the name of {namesake} resolves to {owner:?} after this restore: {outcome:?}"));
    }
    process.kill(namesake).await?;

    let writer_id = writer.to_string();
    for name in ["work", volume.as_str(), writer_id.as_str()] {
        let answer = restore(&process, &location, name).await?;
        if answer.restored.is_empty() || !answer.failed.is_empty() {
            return Err(format!("{name} was not restored: {answer:?}"));
        }
    }
    sleep(SETTLE).await;

    // The engine compares the machine's memory and the volume's content with the last writes.
    process.post::<Value>("/v1/machines/work/resume", json!({})).await?;
    write(world, named).await?;
    expect_refusal(fork(&process, process.host, writing_to(&volume)).await, "paused machine")?;
    process.operate(writer, "resume", json!({})).await?;
    write(world, writer).await?;
    process.kill(writer).await?;
    fork(&process, world.below(world.host_count()), writing_to(&volume)).await.map(drop)
}

async fn back_up(process: &Arc<Process>, location: &Value) -> Outcome {
    let mut failures = Vec::new();
    for _ in 0..BACKUP_ATTEMPTS {
        match back_up_in_real_time(Arc::clone(process), json!({ "to": location })).await {
            Ok(answer) if answer.backup.missing.is_empty() => {
                process.world.event("backup", process.host, answer.backup.id);
                return Ok(());
            }
            failure => failures.push(failure),
        }
    }
    Err(format!("no backup was complete: {failures:?}"))
}

/// A backup is one blocking call that waits for other nodes, and virtual time stands still during the blocking calls of a node.
/// So it gets a runtime of its own, and the seed does not fix its duration.
async fn back_up_in_real_time(process: Arc<Process>, request: Value) -> Result<BackupAnswer, String> {
    let thread = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(text)?;
        runtime.block_on(process.post::<BackupAnswer>("/v1/backups", request))
    });

    while !thread.is_finished() {
        // Virtual time must not run so fast that the backup's lock expires.
        std::thread::sleep(Duration::from_millis(5));
        sleep(Duration::from_millis(20)).await;
    }
    thread.join().map_err(|_| "the backup has panicked")?
}

async fn restore(process: &Process, location: &Value, object: &str) -> Result<RestoreAnswer, String> {
    process.world.event("restore", process.host, object);
    process.post("/v1/backups/restore", json!({ "from": location, "only": [object], "take_over": true })).await
}
