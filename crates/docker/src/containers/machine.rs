//! The machine of a container.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use api::ErrorCode;
use api::wire::{LifetimeRequest, ResumeRequest};
use types::profile::{AVX_HINT, SIGILL_STATUS};

use crate::container_record::Container;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::guest::{self, Guest};
use crate::{networks, times};

/// Time for which a machine may be in the middle of a pause, a resume or a move.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Connects to a container's agent. Resumes the machine of a stopped container. That of a running one stays paused, since a user
/// has paused it.
pub(crate) async fn connect(engine: &Engine, container: &Container) -> Result<Guest> {
    connect_with(engine, container, !container.is_running()).await
}

/// Connects to a container's agent, and resumes its machine if that is paused.
pub(super) async fn wake(engine: &Engine, container: &Container) -> Result<Guest> {
    connect_with(engine, container, true).await
}

async fn connect_with(engine: &Engine, container: &Container, may_resume: bool) -> Result<Guest> {
    engine.local(&container.id).used_ns.store(times::now(), Ordering::Relaxed);
    let began = Instant::now();
    loop {
        match guest::connect(&engine.client, &container.machine).await {
            Err(error) if error.is(ErrorCode::NotReady) && began.elapsed() < CHANGE_TIMEOUT => {}
            connected => return connected,
        }

        if !is_paused(engine, container).await {
            tokio::time::sleep(RETRY_DELAY).await;
        } else if may_resume {
            resume(engine, container).await?;
        } else {
            let name = &container.name;
            return Err(Error::conflict(format!(
                "the machine of container {name} is paused; `docker unpause {name}` resumes it"
            )));
        }
    }
}

async fn resume(engine: &Engine, container: &Container) -> Result<()> {
    // This socket pauses the machine again when it is idle.
    let woken = |record: &mut Container| {
        record.socket.clone_from(&engine.id);
        record.used_ns = times::now();
        record.is_saved = record.is_running();
        true
    };
    engine.records.update(&container.id, woken).await?;

    let resuming = async || Ok(engine.client.resume(&container.machine, &ResumeRequest::default()).await.map(drop)?);
    match networks::on_one_node(engine, container.networks.keys(), None, resuming).await {
        // Another request is pausing or resuming it.
        Err(error) if error.is_gone() || error.is(ErrorCode::NotReady) => {
            tokio::time::sleep(RETRY_DELAY).await;
            Ok(())
        }
        resumed => resumed,
    }
}

/// Returns whether a container's machine is paused. A machine that is being paused or moved can still be described.
pub(super) async fn is_paused(engine: &Engine, container: &Container) -> bool {
    engine.client.machine(&container.machine).await.map_err(Error::from).is_err_and(|error| error.is(ErrorCode::NotReady))
}

/// Removes the lifetime that a new machine has.
pub(super) async fn keep(engine: &Engine, container: &Container) -> Result<()> {
    Ok(engine.client.set_lifetime(&container.machine, &LifetimeRequest { lifetime_ms: None }).await.map(drop)?)
}

/// Kills a running or paused machine, unless it has ended.
pub(crate) async fn kill(engine: &Engine, machine: &str) -> Result<()> {
    match engine.client.kill_one(machine).await.map_err(Error::from) {
        Err(error) if error.is_gone() => Ok(()),
        killed => killed.map(drop),
    }
}

/// Gives a hint if SIGILL has killed a program in a container without AVX. The program's own output stays as it is.
pub(super) async fn warn_if_avx_is_missing(engine: &Engine, container: &Container, exit_code: i32) {
    if exit_code == SIGILL_STATUS && engine.client.lacks_avx(&container.machine).await {
        let remedy = "for Docker's images, start the nodes with --default-cpu-model x86-64-v3, and pull or build them again";
        engine.warn(&container.name, format!("{AVX_HINT}; {remedy}"));
    }
}
