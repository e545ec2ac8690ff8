//! A checkpoint keeps the bases of its machine, but a record that has outlived the checkpoint's image does not.

use std::sync::Arc;

use control::Command;
use control::catalog::names;
use serde_json::json;
use tokio::time::sleep;
use types::Tenant;

use super::{SETTLE, branch, fork};
use crate::clients::{Outcome, admin, text};
use crate::process::Process;
use crate::run::bases_in;

pub(super) async fn ignore_a_record_without_an_image(process: Arc<Process>) -> Outcome {
    let parent = fork(&process, process.host, json!({})).await?;
    let child = branch(&process, parent, process.host, json!({})).await?;
    let checkpoint = process.services.checkpoints.checkpoint(&admin(), &child.to_string(), None).await.map_err(text)?;
    for id in [parent, child] {
        process.kill(id).await?;
    }

    if count_bases_after_a_collection(&process).await? == 0 {
        return Err("the base of a checkpoint was removed".to_owned());
    }

    // This state is left if a new lifetime rewrites the record during the checkpoint's removal, and then the quorum fails.
    let image = names::checkpoint(&Tenant::default(), checkpoint.id);
    process
        .member
        .propose_with(None, Command::RemoveTemplate { tenant: image.tenant, name: image.name })
        .await
        .map_err(text)?;

    match count_bases_after_a_collection(&process).await? {
        0 => Ok(()),
        count => Err(format!("a checkpoint without an image keeps {count} bases")),
    }
}

async fn count_bases_after_a_collection(process: &Process) -> Result<usize, String> {
    sleep(SETTLE).await;
    process.collect_garbage(false).await?;
    sleep(SETTLE).await;
    Ok(bases_in(&process.state()).len())
}
