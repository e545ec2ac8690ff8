//! A garbage collection frees the cached copy of a removed template, even if background work refers to it for a moment.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use control::catalog::Kind;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::{SETTLE, fork};
use crate::clients::Outcome;
use crate::process::Process;
use crate::world::World;

const BUSY_TIME: Duration = Duration::from_millis(500);
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn wait_for_a_busy_copy(world: &World) -> Outcome {
    let without_template = world.processes().into_iter().filter(|process| process.engine.image_count() == 0);
    let process = world.pick(without_template).ok_or("every node has the template")?;
    process.run(collect_beside_other_work).await
}

async fn collect_beside_other_work(process: Arc<Process>) -> Outcome {
    let child = fork(&process, process.host, json!({})).await?;
    sleep(SETTLE).await;
    process.kill(child).await?;

    process.engine.are_images_busy.store(true, Ordering::Relaxed);
    process.remove(process.any_image(Kind::Template)?).await?;
    if count_images_after_a_collection(&process).await? == 0 {
        return Err("a copy that is still in use was freed".to_owned());
    }

    let ending_the_work = async {
        sleep(BUSY_TIME).await;
        process.engine.are_images_busy.store(false, Ordering::Relaxed);
    };
    let (count, ()) = tokio::join!(count_images_after_a_collection(&process), ending_the_work);
    match count? {
        0 => Ok(()),
        count => Err(format!("{count} copies remain, although they were busy only for {BUSY_TIME:?}")),
    }
}

async fn count_images_after_a_collection(process: &Process) -> Result<usize, String> {
    timeout(COLLECTION_TIMEOUT, process.collect_garbage(false)).await.map_err(|_| "the collection hangs")??;
    Ok(process.engine.image_count())
}
