//! Pauses and preserves the machines of a node that is in no cluster. Only this node can run them, so a note in its store is all
//! that they need.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use membership::{LocalNode, OperationError};
use node::lifecycle::Step;
use node::service::{ForkFrom, ForkSpec};
use node::settings::Record;
use node::{MachineGuard, MachineSettings, NodeError, Service};
use storage::saved::{ResumedMachine, SavedMachine};
use types::{MachineId, NodeId, Reason};
use uuid::Uuid;

use crate::resumed;

/// Number of machines that are saved or resumed at once, for two cores.
const CONCURRENCY: usize = 4;

/// The reason for saving a machine.
#[derive(Clone, Copy)]
pub(crate) enum Cause {
    /// The node stops. Its next start resumes the machine.
    Stop,
    /// The machine stays paused until it is resumed, or removed at this time.
    Pause { until_unix_ms: Option<u64> },
}

/// Lists the saved machines that do not run, oldest first.
pub(crate) fn list(local: &LocalNode) -> Vec<SavedMachine> {
    let mut all = SavedMachine::unrecorded(local);
    all.retain(|saved| local.machine(saved.record.id).is_err());
    all
}

/// Looks up a saved machine that does not run.
pub(crate) fn find(local: &LocalNode, id: MachineId) -> Option<SavedMachine> {
    SavedMachine::find_unrecorded(local, id).filter(|_| local.machine(id).is_err())
}

/// Saves a machine and frees it. Returns `None` if a user has killed it meanwhile. After a failure it keeps running.
pub(crate) async fn save(local: &LocalNode, guard: &MachineGuard, cause: Cause) -> Result<Option<Record>, NodeError> {
    let node = local.id();
    let image = local.machine(guard.id())?.image;
    local.until_settled(image).await?;

    local.change_unlimited(guard, move |service, guard| save_now(service, guard, node, cause)).await?
}

/// Saves machines for a stop within `timeout`, in this order. Logs each failure; that machine keeps running.
pub(crate) async fn save_all(local: &LocalNode, ids: Vec<MachineId>, timeout: Duration) {
    let saving = stream::iter(ids).for_each_concurrent(node::cores::scale(CONCURRENCY), |id| async move {
        let guard = local.lock_machine(id).await;
        if let Err(error) = save(local, &guard, Cause::Stop).await {
            tracing::warn!(machine = %id, %error, remedy = error.remedy(), "cannot save a machine");
        }
    });

    if tokio::time::timeout(timeout, saving).await.is_err() {
        tracing::warn!(?timeout, "timed out while saving machines");
    }
}

/// Resumes a saved machine. After a failure it stays saved.
pub(crate) async fn resume(local: &Arc<LocalNode>, guard: &MachineGuard, saved: SavedMachine) -> Result<(), NodeError> {
    let kept = ResumedMachine { image: saved.image.clone(), record: saved.record.clone(), began: Uuid::now_v7() };
    resumed::keep_until_answered(local, kept).await;

    local.change_unlimited(guard, move |service, guard| resume_now(service, guard, &saved)).await??;
    tracing::info!(machine = %guard.id(), "resumed");
    Ok(())
}

/// Resumes the machines that the last stop has saved. One that fails stays saved.
pub(crate) async fn resume_all(local: &Arc<LocalNode>) {
    for interrupted in ResumedMachine::all(local.store()) {
        let id = interrupted.record.id;
        if let Err(error) = pause_again(local, interrupted).await {
            tracing::error!(machine = %id, %error, "cannot keep a machine whose resume was interrupted; will retry at the next start");
        }
    }

    // The locks keep the saved states until all machines run.
    let mut machines = Vec::new();
    for saved in list(local) {
        if !saved.is_paused {
            machines.push((local.lock_machine(saved.record.id).await, saved));
        }
    }

    let resuming = stream::iter(machines.clone()).for_each_concurrent(node::cores::scale(CONCURRENCY), |(guard, saved)| async move {
        if let Err(error) = resume(local, &guard, saved).await {
            let id = guard.id();
            tracing::error!(machine = %id, %error, remedy = error.remedy(), "cannot resume a machine; will retry at the next start");
        }
    });
    resuming.await;
}

/// Removes a saved machine that does not run. Returns its record, or `None` if there is none.
pub(crate) async fn remove(local: &LocalNode, guard: &MachineGuard) -> Result<Option<Record>, NodeError> {
    let Some(saved) = find(local, guard.id()) else { return Ok(None) };
    local.run_unlimited(move |service| discard(service, &saved).map(|()| Some(saved.record))).await?
}

/// Keeps a machine whose resume a crash has interrupted. It may have run since it was saved, so it does not resume by itself.
async fn pause_again(local: &LocalNode, interrupted: ResumedMachine) -> Result<(), OperationError> {
    let id = interrupted.record.id;
    if SavedMachine::find(local.store(), id).is_none() {
        let record = Record { paused_until_unix_ms: None, ..interrupted.record.clone() };
        let saved = SavedMachine::standalone(local.id(), interrupted.image.clone(), record, true);
        local.run_unlimited(move |service| saved.write(service.images().store())).await??;
        tracing::warn!(machine = %id, "a crash has interrupted the resume of a machine; it is paused again");
    }

    Ok(resumed::forget(local, interrupted).await?)
}

fn save_now(service: &Service, guard: &MachineGuard, node: NodeId, cause: Cause) -> Result<Option<Record>, NodeError> {
    let id = guard.id();
    let machine = service.machines().running(id)?;
    let store = service.images().store();
    // A failure lets the machine run on.
    let transition = service.begin(guard, Step::Pause)?;

    let paused_until_unix_ms = match cause {
        Cause::Pause { until_unix_ms } => until_unix_ms,
        Cause::Stop => {
            service.machines().lift_rate_limits(id);
            None
        }
    };
    let image = service.stop_and_save(guard)?;
    service.unload(&image);

    let history = Some(service.machines().history_of(&machine));
    let console = service.machines().console_to_keep(id);
    let record = Record { history, console, paused_until_unix_ms, ..machine.record() };
    let saved = SavedMachine::standalone(node, image, record, matches!(cause, Cause::Pause { .. }));
    saved.write(store)?;
    transition.finish();

    // A machine that a user has killed meanwhile does not come back.
    if service.leave(guard) == Some(Reason::Killed) {
        return discard(service, &saved).map(|()| None);
    }
    Ok(Some(saved.record))
}

fn resume_now(service: &Service, guard: &MachineGuard, saved: &SavedMachine) -> Result<(), NodeError> {
    let record = &saved.record;
    service.verify_paused(record.id, &saved.image)?;
    let spec = ForkSpec {
        count: 1,
        limit_bytes: record.limit_bytes,
        verify: false,
        network: record.is_connected,
        tenant: Some(record.tenant.clone()),
        settings: MachineSettings::for_resume(record.clone())?,
        from: ForkFrom::Image(service.images().load(&saved.file())?.image.facts.id.to_string()),
    };

    let transition = service.begin_arrival(guard);
    let forked = service.fork(&spec);
    service.unload(&saved.image);
    if let Err(error) = forked {
        transition.cancel();
        service.abandon(guard);
        return Err(error);
    }

    transition.finish();
    SavedMachine::remove(service.images().store(), record.id)
}

fn discard(service: &Service, saved: &SavedMachine) -> Result<(), NodeError> {
    SavedMachine::remove(service.images().store(), saved.record.id)?;
    service.images().remove_outdated(&saved.file(), saved.image.digest)
}
