//! Preserves the machines of a node that is in no cluster. Only this node can run them, so a note in its store is all that they need.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use membership::{LocalNode, OperationError};
use node::lifecycle::Step;
use node::service::{ForkFrom, ForkSpec};
use node::settings::Record;
use node::{MachineGuard, MachineSettings, NodeError, Service};
use storage::saved::SavedMachine;
use types::{MachineId, Reason};
use uuid::Uuid;

use super::CONCURRENCY;

/// Saves machines within `timeout`, in this order. Logs each failure; that machine keeps running.
pub(super) async fn save_all(local: &LocalNode, ids: Vec<MachineId>, timeout: Duration) {
    let node = local.id();
    let saving = stream::iter(ids).for_each_concurrent(node::cores::scale(CONCURRENCY), |id| async move {
        let guard = local.lock_machine(id).await;
        let saved = async {
            local.until_settled(local.machine(id)?.image).await?;
            Ok::<_, OperationError>(local.change_unlimited(&guard, move |service, guard| save(service, guard, node)).await??)
        };

        if let Err(error) = saved.await {
            tracing::warn!(machine = %id, %error, remedy = error.remedy(), "cannot save a machine");
        }
    });

    if tokio::time::timeout(timeout, saving).await.is_err() {
        tracing::warn!(?timeout, "timed out while saving machines");
    }
}

/// Resumes the saved machines. One that fails stays saved until the next start.
pub(super) async fn resume_all(local: &LocalNode) {
    let all = stream::iter(SavedMachine::unrecorded(local));
    let resuming = all.for_each_concurrent(node::cores::scale(CONCURRENCY), |saved| async move {
        let id = saved.record.id;
        let guard = local.lock_machine(id).await;

        match local.change_unlimited(&guard, move |service, guard| resume(service, guard, saved)).await.and_then(|done| done) {
            Ok(()) => tracing::info!(machine = %id, "resumed"),
            Err(error) => {
                tracing::error!(machine = %id, %error, remedy = error.remedy(), "cannot resume a machine; will retry at the next start");
            }
        }
    });
    resuming.await;
}

fn save(service: &Service, guard: &MachineGuard, node: types::NodeId) -> Result<(), NodeError> {
    let id = guard.id();
    let machine = service.machines().running(id)?;
    let store = service.images().store();
    // A failure lets the machine run on.
    let transition = service.begin(guard, Step::Pause)?;

    service.machines().lift_rate_limits(id);
    let image = service.stop_and_save(guard)?;
    service.unload(&image);

    let history = Some(service.machines().history_of(&machine));
    let record = Record { history, console: service.machines().console_to_keep(id), ..machine.record() };
    let saved =
        SavedMachine { authority: SavedMachine::no_authority(), node, image, record, was_moving: false, key: Uuid::now_v7() };
    saved.write(store)?;
    transition.finish();

    // A machine that a user has killed meanwhile does not come back.
    if service.leave(guard) == Some(Reason::Killed) { discard(service, &saved) } else { Ok(()) }
}

fn resume(service: &Service, guard: &MachineGuard, saved: SavedMachine) -> Result<(), NodeError> {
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
    discard(service, &saved)
}

fn discard(service: &Service, saved: &SavedMachine) -> Result<(), NodeError> {
    SavedMachine::remove(service.images().store(), saved.record.id)?;
    service.images().remove_outdated(&saved.file(), saved.image.digest)
}
