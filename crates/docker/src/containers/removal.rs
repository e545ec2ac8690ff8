//! Removes containers.

use std::sync::Arc;

use agent::protocol::ToAgent;
use agent::protocol::workload::WorkloadRequest;
use api::ErrorCode;

use super::machine;
use crate::container_record::{Container, MountKind, Named, Status};
use crate::engine::{Engine, Local};
use crate::error::{Error, Result};
use crate::guest::{self, KILLED};
use crate::volumes;

/// Returns whether a container has stopped, and is to be removed automatically.
pub(super) fn is_due(container: &Container, local: &Local) -> bool {
    // Only the socket that has the host paths knows that the files are back.
    let has_files = container.has_writable(MountKind::Bind) && (local.binds.get().is_none() || local.has_files_to_copy_back());
    container.status == Status::Exited && container.host.auto_remove == Some(true) && !container.run.is_kept && !has_files
}

pub(super) async fn remove_automatically(engine: Arc<Engine>, container: Container) {
    // Attached clients get the rest of the output first, also those of other sockets.
    let local = engine.local(&container.id);
    local.users.closed().await;
    let draining = async {
        let mut guest = guest::connect(&engine.client, &container.machine).await?;
        guest.request(&ToAgent::Workload(WorkloadRequest::Drain)).await?;
        Ok::<_, Error>(guest.receiver.receive().await?)
    };
    // A machine that cannot be asked has no clients.
    let _ = draining.await;

    if let Err(error) = destroy(&engine, &container, false, true).await {
        local.seen.send_modify(|seen| seen.error = Some(error.message));
    }
}

/// Kills a container's machine, and then removes its records and, on request, its anonymous volumes.
pub(super) async fn destroy(engine: &Engine, container: &Container, is_forced: bool, with_volumes: bool) -> Result<()> {
    let local = engine.local(&container.id);
    let _lock = local.lock.lock().await;
    if local.seen.borrow().is_removed {
        return Ok(());
    }

    let mut stored = engine.records.get::<Container>(&container.id).await?;
    let container = stored.as_ref().map_or(container, |stored| &stored.value).clone();
    if !is_forced && stored.is_some() && container.is_running() {
        return Err(Error::conflict(format!(
            "cannot remove container \"/{}\": container is {}: stop the container before removing or force remove",
            container.name,
            container.state()
        )));
    }

    // The name is read meanwhile, since the removal is part of each `docker run --rm`.
    let (killed, name) = tokio::join!(machine::kill(engine, &container.machine), engine.records.get::<Named>(&container.name));
    let lost = match killed {
        // The machine has ended, but the last writes to a volume are lost.
        Err(error) if error.is(ErrorCode::OutputLost) => Some(error),
        killed => killed.map(|()| None)?,
    };

    let mut name = name?;
    while let Some(record) = &stored {
        let own_name = name.filter(|named| named.0 == record.id).map(|named| named.remove());
        if engine.records.commit([record.remove()].into_iter().chain(own_name).collect()).await? {
            break;
        }

        stored = engine.records.get::<Container>(&container.id).await?;
        name = engine.records.get::<Named>(&stored.as_deref().unwrap_or(&container).name).await?;
    }

    if with_volumes {
        for mount in container.volumes().filter(|mount| mount.is_anonymous) {
            if let Err(error) = volumes::remove_if_unused(engine, &mount.source).await {
                engine.warn(&container.name, format!("its anonymous volume {} is left: {error}", mount.source));
            }
        }
    }

    if container.has_program() && local.seen.borrow().ended < container.run.number {
        container.report(engine, "die", &[("exitCode", KILLED.to_string())]);
        local.seen.send_modify(|seen| {
            seen.ended = container.run.number;
            seen.exit_code = KILLED;
        });
    }
    local.seen.send_modify(|seen| seen.error = lost.as_ref().map(|error| error.message.clone()));
    container.report(engine, "destroy", &[]);
    engine.forget(&container.id);
    lost.map_or(Ok(()), Err)
}
