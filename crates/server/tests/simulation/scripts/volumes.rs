//! A volume goes with its writer through branches, pauses and rollbacks. The engine compares it with the last flush whenever a
//! machine gets it.

use std::sync::Arc;

use serde_json::json;

use super::{branch, expect_refusal, fork, host_of, other_host, write, writing_to};
use crate::clients::{Outcome, admin, text};
use crate::process::Process;

pub(super) async fn follow_their_writer(process: Arc<Process>) -> Outcome {
    let world = &process.world;
    let volume = process.create_volume().await?;
    let content = || world.volumes.lock()[&volume];
    let id = fork(&process, world.below(world.host_count()), json!({})).await?;
    process.attach(id, &volume).await?;
    write(world, id).await?;

    let flushed = content();
    let child = branch(&process, id, other_host(world, host_of(world, id)?), json!({})).await?;
    write(world, child).await?;
    if content() != flushed {
        return Err("a branch has written to its parent's volume".to_owned());
    }

    process.operate(id, "pause", json!({})).await?;
    expect_refusal(process.services.volumes.remove_volume(&admin(), volume.as_str()).await.map_err(text), "paused machine")?;
    expect_refusal(process.attach(child, &volume).await, "would hide a volume")?;
    process.operate(child, "volumes/detach", json!({})).await?;
    expect_refusal(process.attach(child, &volume).await, "paused machine")?;
    process.operate(id, "resume", json!({ "on": format!("node-{}", world.below(world.host_count())) })).await?;

    for is_detached in [false, true] {
        write(world, id).await?;
        let at_checkpoint = content();
        process.operate(id, "checkpoint", json!({})).await?;
        write(world, id).await?;
        if is_detached {
            process.operate(id, "volumes/detach", json!({})).await?;
        }

        process.operate(id, "rollback", json!({})).await?;
        if content() != at_checkpoint {
            return Err(format!("the volume has not returned to the checkpoint; detached: {is_detached}"));
        }
    }

    process.operate(id, "volumes/detach", json!({})).await?;
    let other = fork(&process, world.below(world.host_count()), writing_to(&volume)).await?;
    expect_refusal(process.operate(id, "rollback", json!({})).await, "VOLUME_IN_USE")?;
    write(world, other).await?;
    process.kill(other).await?;
    expect_refusal(process.operate(id, "rollback", json!({})).await, "writes of another machine")?;
    process.attach(child, &volume).await
}
