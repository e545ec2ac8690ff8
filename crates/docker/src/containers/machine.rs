//! The machine of a container.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use api::ErrorCode;
use api::wire::{LifetimeRequest, ResumeRequest};

use crate::container_record::Container;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::guest::{self, Guest};
use crate::times;

/// Time for which a machine may be in the middle of a pause, a resume or a move.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Connects to a container's agent. Resumes its machine if that is paused.
pub(crate) async fn connect(engine: &Engine, container: &Container) -> Result<Guest> {
    engine.local(&container.id).used_ns.store(times::now(), Ordering::Relaxed);
    let began = Instant::now();
    loop {
        match guest::connect(&engine.client, &container.machine).await {
            Err(error) if error.is(ErrorCode::NotReady) && began.elapsed() < CHANGE_TIMEOUT => {}
            connected => return connected,
        }
        // The record changes first, so that a machine that runs is never taken for paused.
        let woken = |record: &mut Container| {
            (record.socket, record.used_ns, record.is_saved) = (engine.id.clone(), times::now(), false);
            true
        };
        engine.records.update(&container.id, woken).await?;
        match engine.client.resume(&container.machine, &ResumeRequest::default()).await.map_err(Error::from) {
            Ok(_) => {}
            // Another request is pausing or resuming it, or has resumed it.
            Err(error) if error.is_gone() || error.is(ErrorCode::NotReady) || error.is(ErrorCode::Refused) => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(error) => return Err(error),
        }
    }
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
