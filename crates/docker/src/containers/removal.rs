//! Removes containers.

use std::sync::Arc;

use agent::protocol::ToAgent;
use agent::protocol::workload::WorkloadRequest;
use api::ErrorCode;

use super::machine;
use crate::container_record::{Container, MountKind, Named, Status};
use crate::engine::{Engine, Local};
use crate::error::{Error, Result};
use crate::guest::{self, Guest, KILLED};
use crate::records::{self, Stored};
use crate::volumes;

/// Returns whether a container has stopped, and is to be removed automatically.
pub(super) fn is_due(container: &Container, local: &Local) -> bool {
    // Only the socket that has the host paths knows that the files are back.
    let has_files = container.has_writable(MountKind::Bind) && (local.binds.get().is_none() || local.has_files_to_copy_back());
    container.status == Status::Exited && container.host.auto_remove == Some(true) && !container.run.is_kept && !has_files
}

/// Removes a container that is to be removed automatically, unless it has been started again.
pub(super) async fn remove_automatically(engine: Arc<Engine>, container: Container) {
    let local = engine.local(&container.id);
    wait_for_clients(&engine, &container, None).await;
    if let Err(error) = destroy(&engine, &container, false, true).await {
        local.seen.send_modify(|seen| seen.error = Some(error.message));
    }
}

/// Like [`remove_automatically`], for a container whose exit this socket has just seen. `guest` is an idle connection, if any.
pub(super) async fn remove_exited(engine: Arc<Engine>, stored: Stored<Container>, guest: Option<Guest>) {
    let local = engine.local(&stored.id);
    wait_for_clients(&engine, &stored, guest).await;

    let _lock = local.lock.lock().await;
    let seen = local.seen.borrow().clone();
    if seen.is_removed || seen.started > seen.stopped {
        return;
    }

    // The machine powers off by itself if the kill fails, so the record need not outlast it. That of a writer reports lost writes.
    let removing = async {
        if stored.mounts.iter().any(|mount| !mount.is_read_only) {
            return remove(&engine, &stored, Some(stored.clone()), true).await;
        }
        let (killed, removed) =
            tokio::join!(machine::kill(&engine, &stored.machine), remove_records(&engine, Some(stored.clone())));
        removed?;
        conclude(&engine, &stored, true, killed.err()).await
    };
    if let Err(error) = removing.await {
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

    let stored = engine.records.get::<Container>(&container.id).await?;
    let container = stored.as_deref().unwrap_or(container).clone();
    if !is_forced && stored.is_some() && container.is_running() {
        return Err(Error::conflict(format!(
            "cannot remove container \"/{}\": container is {}: stop the container before removing or force remove",
            container.name,
            container.state()
        )));
    }
    remove(engine, &container, stored, with_volumes).await
}

/// Waits until attached clients have the rest of the output, also those of other sockets.
async fn wait_for_clients(engine: &Engine, container: &Container, guest: Option<Guest>) {
    engine.local(&container.id).users.closed().await;
    let draining = async {
        let mut guest = match guest {
            Some(guest) => guest,
            None => guest::connect(&engine.client, &container.machine).await?,
        };
        guest.request(&ToAgent::Workload(WorkloadRequest::Drain)).await?;
        Ok::<_, Error>(guest.receiver.receive().await?)
    };

    // A machine that cannot be asked has no clients.
    let _ = draining.await;
}

async fn remove(engine: &Engine, container: &Container, stored: Option<Stored<Container>>, with_volumes: bool) -> Result<()> {
    let lost = match machine::kill(engine, &container.machine).await {
        // The machine has ended, but the last writes to a volume are lost.
        Err(error) if error.is(ErrorCode::OutputLost) => Some(error),
        killed => killed.map(|()| None)?,
    };
    remove_records(engine, stored).await?;
    conclude(engine, container, with_volumes, lost).await
}

async fn remove_records(engine: &Engine, mut stored: Option<Stored<Container>>) -> Result<()> {
    let mut has_name = true;
    while let Some(record) = stored {
        let name = has_name.then(|| records::remove(&record.name, &Named(record.id.clone())));
        if engine.records.commit([record.remove()].into_iter().chain(name).collect()).await? {
            break;
        }

        stored = engine.records.get::<Container>(&record.id).await?;
        let name = &stored.as_ref().unwrap_or(&record).name;
        has_name = engine.records.get::<Named>(name).await?.is_some_and(|named| named.0 == record.id);
    }
    Ok(())
}

/// Removes the anonymous volumes of a container that is gone, if they are to go, and tells the waiting requests, also of a `failure`.
async fn conclude(engine: &Engine, container: &Container, with_volumes: bool, failure: Option<Error>) -> Result<()> {
    let local = engine.local(&container.id);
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
    local.seen.send_modify(|seen| seen.error = failure.as_ref().map(|error| error.message.clone()));
    container.report(engine, "destroy", &[]);
    engine.forget(&container.id);
    failure.map_or(Ok(()), Err)
}
