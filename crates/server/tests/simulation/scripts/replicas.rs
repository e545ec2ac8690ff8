//! A node whose replica is behind is asked for something that another node has just made.

use std::sync::Arc;
use std::time::Duration;

use api::wire::{ForkAnswer, ForkRequest, ForkSource};
use control::state::Life;
use serde_json::json;
use tokio::time::sleep;

use super::{SETTLE, fork};
use crate::clients::{Outcome, text};
use crate::process::Process;
use crate::run::{is_healthy, reach};
use crate::world::World;

/// The host without a vote, which the others do not need for a quorum.
const BEHIND: usize = 3;
const RETURNING: usize = 2;
/// The replication lag: the time from the start of a request until the node receives the log again.
const LAG: Duration = Duration::from_millis(500);

pub(super) async fn catch_up_before_refusing(world: &Arc<World>) -> Outcome {
    find_a_machine_of_a_returned_node(world).await?;
    sleep(SETTLE).await;

    fork_a_new_digest(world).await
}

async fn find_a_machine_of_a_returned_node(world: &Arc<World>) -> Outcome {
    let node = world.process(RETURNING).node;
    world.process(RETURNING).crash();
    while world.process(BEHIND).state().nodes[&node].life != Life::Lost {
        sleep(SETTLE).await;
    }

    world.hosts.lock()[BEHIND].receives_log = false;
    Process::start(world, RETURNING).await;
    reach(world, "the node returns", |process| async move { is_healthy(&process).await }).await?;
    let id = world.process(0).run(|process| async move { fork(&process, RETURNING, json!({})).await }).await?;

    let showing = world.process(BEHIND).run(move |process| async move { process.show(&id.to_string()).await });
    while_catching_up(world, showing).await.map(drop)
}

async fn fork_a_new_digest(world: &Arc<World>) -> Outcome {
    let earlier = world.process(0).state();
    world.hosts.lock()[BEHIND].receives_log = false;
    let build = |process: Arc<Process>| async move {
        process.build().await?;
        let state = process.member.read().await.map_err(text)?;
        let image = state.images.keys().find(|image| !earlier.images.contains_key(image));
        image.cloned().ok_or_else(|| "the build has made no image".to_owned())
    };
    let image = world.process(0).run(build).await?;

    let forking = || {
        let request = ForkRequest::of(ForkSource::Image(image.digest.to_string()));
        world.process(BEHIND).run(|process| async move {
            let forked: ForkAnswer = process.post("/v1/forks", json!(request)).await?;
            process.record_children("fork", forked);
            Ok::<(), String>(())
        })
    };

    // A node that cannot catch up must not claim that the image does not exist.
    match forking().await {
        Err(error) if error.contains("NO_QUORUM") => while_catching_up(world, forking()).await,
        other => Err(format!("a fork on a node without the log gave {other:?}")),
    }
}

async fn while_catching_up<T>(world: &World, request: impl Future<Output = T>) -> T {
    let catching_up = async {
        sleep(LAG).await;
        world.hosts.lock()[BEHIND].receives_log = true;
    };
    tokio::join!(request, catching_up).0
}
