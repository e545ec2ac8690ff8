//! Bind mounts, which are copies of the host's files.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use agent::build::DISK_STAGING;
use agent::protocol::FromAgent;
use agent::protocol::workload::{Report, WorkloadRequest};
use parking_lot::Mutex;

use super::machine;
use crate::archives;
use crate::container_record::{Container, MountKind};
use crate::engine::{Bind, Copied, Engine, Local};
use crate::error::{Error, Result, blocking};
use crate::guest::{self, Guest};

/// Maximum number of skipped files that are named for one mount.
const OMISSIONS_MAX: usize = 20;

/// Checks the bind mounts of a new container, and creates missing sources as Docker does.
pub(super) fn check(engine: &Engine, container: &Container) -> Result<BTreeMap<String, Bind>> {
    let mut binds = BTreeMap::new();
    for mount in container.mounts.iter().filter(|mount| mount.kind == MountKind::Bind) {
        let source = Path::new(&mount.source);
        if mount.target.ends_with("/docker.sock") && !source.is_file() {
            return Err(Error::unsupported(
                "mounts of Docker's socket, because the container runs on another host. For Testcontainers, export all \
                 variables that `farfork docker` prints; they include TESTCONTAINERS_RYUK_DISABLED",
            ));
        }
        if source.exists() && !source.is_file() && !source.is_dir() {
            return Err(Error::unsupported(format!("bind mounts of sockets and devices, such as {}", mount.source)));
        }
        if !mount.is_read_only && !engine.settings.copies_binds {
            return Err(Error::unsupported(format!(
                "live writable bind mounts, because the container runs on another host. Mount {} with :ro, or start `farfork \
                 docker` with --copy-binds, which copies it in at the start, and back after each exec and at the exit",
                mount.source
            )));
        }

        let created = if source.exists() { Ok(()) } else { fs::create_dir_all(source) };
        let source = created.and_then(|()| source.canonicalize()).map_err(|error| failure("find", source, &error.into()))?;
        binds.insert(mount.target.clone(), Bind { source, copied: Mutex::default(), finished: Mutex::default() });
    }
    Ok(binds)
}

/// Copies the host's files of the container's mount with this index into the guest, and returns their path there. Warns of
/// what the copy lacks.
pub(super) async fn copy_in(
    engine: &Engine,
    guest: &mut Guest,
    container: &Container,
    index: usize,
    bind: &Bind,
) -> Result<String> {
    let is_writable = !container.mounts[index].is_read_only;
    // An older agent would send the files back without links and attributes, which would look like changes.
    let links_and_attributes = !is_writable || guest::in_time(guest.capabilities()).await?.complete_copies;

    let source = bind.source.clone();
    let packing = blocking(move || {
        let (archive, omissions) = archives::pack(source, PathBuf::from(index.to_string()), links_and_attributes)?;
        Ok((is_writable.then(|| archives::index(&archive)).transpose()?, archive, omissions))
    });
    let (digests, archive, omissions) = packing.await.map_err(|error| failure("read", &bind.source, &error))?;

    for omission in omissions.iter().take(OMISSIONS_MAX) {
        engine.warn(&container.name, format!("skipped {omission}"));
    }
    if omissions.len() > OMISSIONS_MAX {
        engine.warn(&container.name, format!("skipped {} more", omissions.len() - OMISSIONS_MAX));
    }

    guest::unpack(guest, DISK_STAGING, None, archive).await?;
    *bind.copied.lock() = digests.map(|index| Copied { index, fingerprint: None });
    Ok(staging(index))
}

/// Copies the files that a stopped container has changed in its writable bind mounts to the host. The caller holds its lock.
pub(super) async fn copy_back(engine: &Engine, container: &Container, local: &Local) -> Result<()> {
    if !local.has_files_to_copy_back() {
        return Ok(());
    }

    let copying = async {
        let mut guest = machine::connect(engine, container).await?;
        for (index, bind) in numbered(container, local) {
            copy_changes(engine, &mut guest, index, bind, None).await?;
            if let Some(copied) = bind.copied.lock().take() {
                *bind.finished.lock() = Some(copied);
            }
        }
        Ok::<(), Error>(())
    };
    copying.await.map_err(|error| {
        if !error.is_gone() {
            return error;
        }
        forget(local);
        Error::failed(format!("the latest changes in its bind mounts are lost: {error}"))
    })
}

/// Copies the changes that a running container has made so far. A failure is only a warning, since the exit repeats the copy.
pub(super) async fn copy_back_while_running(engine: &Engine, container: &Container) {
    let local = engine.local(&container.id);
    if !local.has_files_to_copy_back() {
        return;
    }

    let _lock = local.lock.lock().await;
    let copying = async {
        let mut guest = machine::connect(engine, container).await?;
        let has_fingerprints = guest::is_current(&mut guest).await?;
        for (index, bind) in numbered(container, &local).filter(|(_, bind)| bind.copied.lock().is_some()) {
            let fingerprint = if has_fingerprints { fingerprint(&mut guest, index).await? } else { None };
            copy_changes(engine, &mut guest, index, bind, fingerprint).await?;
        }
        Ok::<(), Error>(())
    };
    if let Err(error) = copying.await
        && local.has_files_to_copy_back()
    {
        engine.warn(&container.name, error);
    }
}

/// Goes on copying back the files of a container that runs again without a start, as after a rollback.
pub(super) fn revive(local: &Local) {
    for bind in local.binds.get().into_iter().flat_map(BTreeMap::values) {
        let mut copied = bind.copied.lock();
        if copied.is_none() {
            *copied = bind.finished.lock().take().map(|finished| Copied { fingerprint: None, ..finished });
        }
    }
}

/// Notes that the guest's copies have no changes for the host.
pub(super) fn forget(local: &Local) {
    for bind in local.binds.get().into_iter().flat_map(BTreeMap::values) {
        *bind.copied.lock() = None;
    }
}

/// Returns this socket's bind mounts of a container, with their indexes among its mounts.
fn numbered<'a>(container: &'a Container, local: &'a Local) -> impl Iterator<Item = (usize, &'a Bind)> + Send {
    container.mounts.iter().enumerate().filter_map(|(index, mount)| Some((index, local.binds.get()?.get(&mount.target)?)))
}

async fn fingerprint(guest: &mut Guest, index: usize) -> Result<Option<u64>> {
    match guest::ask_workload(guest, WorkloadRequest::Fingerprint { path: staging(index) }).await? {
        FromAgent::Workload(Report::Fingerprint(fingerprint)) => Ok(fingerprint),
        _ => Err(guest::unexpected()),
    }
}

/// Copies the changes in one mount, unless its files had the same `fingerprint` before the last copy.
async fn copy_changes(engine: &Engine, guest: &mut Guest, index: usize, bind: &Bind, fingerprint: Option<u64>) -> Result<()> {
    let Some(old) = bind.copied.lock().clone() else { return Ok(()) };
    if fingerprint.is_some() && fingerprint == old.fingerprint {
        return Ok(());
    }

    let archive = guest::download(guest, staging(index)).await?;
    let to = bind.source.clone();
    let deletes = engine.settings.copies_deletions;
    let unpacked = blocking(move || archives::unpack_changes(&archive, &old.index, &to, deletes)).await;
    let unpacked = unpacked.map_err(|error| failure("copy back", &bind.source, &error))?;

    // The files that have arrived are not written again, since the host may edit them.
    let fingerprint = fingerprint.filter(|_| unpacked.failure.is_none());
    *bind.copied.lock() = Some(Copied { index: unpacked.index, fingerprint });
    unpacked.failure.map_or(Ok(()), |error| Err(failure("copy back", &bind.source, &error.into())))
}

fn staging(index: usize) -> String {
    format!("{DISK_STAGING}/{index}")
}

fn failure(action: &str, source: &Path, error: &Error) -> Error {
    Error::failed(format!("cannot {action} the bind mount {}: {error}", source.display()))
}
