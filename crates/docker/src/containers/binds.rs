//! Bind mounts, which are copies, and tmpfs mounts.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use agent::build::{BuildRequest, DISK_STAGING};
use agent::protocol::ToAgent;

use super::machine;
use crate::archives;
use crate::container_record::{Container, MountKind};
use crate::engine::{Bind, Engine, Local};
use crate::error::{Error, Result, blocking};
use crate::guest::{self, Guest};

/// Checks the bind mounts of a new container, and creates missing sources as Docker does.
pub(super) fn check(engine: &Engine, container: &Container) -> Result<BTreeMap<String, Bind>> {
    let mut binds = BTreeMap::new();
    for mount in container.mounts.iter().filter(|mount| mount.kind == MountKind::Bind) {
        let source = Path::new(&mount.source);
        if source.exists() && !source.is_file() && !source.is_dir() {
            return Err(Error::unsupported(format!("bind mounts of sockets and devices, such as {}", mount.source)));
        }
        if !mount.is_read_only && !engine.settings.copies_binds {
            return Err(Error::unsupported(format!(
                "live writable bind mounts, because the container runs on another host. Mount {} with :ro, or start `farfork \
                 docker` with --copy-binds, which copies it in at the start and back at the exit",
                mount.source
            )));
        }
        let created = if source.exists() { Ok(()) } else { fs::create_dir_all(source) };
        let source = created.and_then(|()| source.canonicalize()).map_err(|error| failure("find", source, &error.into()))?;
        binds.insert(mount.target.clone(), Bind { source, copied: Default::default() });
    }
    Ok(binds)
}

/// Makes a container's mounts, with new copies of the host's files.
pub(super) async fn mount(guest: &mut Guest, container: &Container, local: &Local) -> Result<()> {
    if container.mounts.iter().all(|mount| mount.kind == MountKind::Volume) {
        return Ok(());
    }
    let bind_of = |target: &str| local.binds.get().and_then(|binds| binds.get(target));
    if container.mounts.iter().any(|mount| mount.kind == MountKind::Bind && bind_of(&mount.target).is_none()) {
        return Err(Error::unsupported("starting a container with bind mounts that another `farfork docker` has created"));
    }
    // If the last run's files could not be copied back, a new copy would destroy them.
    copy_back_with(guest, container, local).await?;
    guest::ask(guest, ToAgent::Build(BuildRequest::Unmount)).await?;
    for (index, mount) in container.mounts.iter().enumerate().filter(|(_, mount)| mount.kind != MountKind::Volume) {
        let bind = bind_of(&mount.target);
        if let Some(Bind { source, copied }) = bind {
            let (path, is_writable) = (source.clone(), !mount.is_read_only);
            let packing = blocking(move || {
                let name = PathBuf::from(index.to_string());
                let archive = archives::write(|builder| Ok(agent::archive::pack(builder, path, name, false).map(drop)?))?;
                Ok((is_writable.then(|| archives::index(&archive)).transpose()?, archive))
            });
            let (digests, archive) = packing.await.map_err(|error| failure("read", source, &error))?;
            guest::unpack(guest, DISK_STAGING, None, archive).await?;
            *copied.lock() = digests;
        }
        let (source, target) = (bind.map(|_| format!("{DISK_STAGING}/{index}")), mount.target.clone());
        guest::ask(guest, ToAgent::Build(BuildRequest::Mount { source, target, is_read_only: mount.is_read_only })).await?;
    }
    Ok(())
}

/// Copies the files that a container has changed in its writable bind mounts to the host.
pub(super) async fn copy_back(engine: &Engine, container: &Container, local: &Local) -> Result<()> {
    if local.has_files_to_copy_back() {
        copy_back_with(&mut machine::connect(engine, container).await?, container, local).await?;
    }
    Ok(())
}

async fn copy_back_with(guest: &mut Guest, container: &Container, local: &Local) -> Result<()> {
    for (index, mount) in container.mounts.iter().enumerate() {
        let Some(Bind { source, copied }) = local.binds.get().and_then(|binds| binds.get(&mount.target)) else { continue };
        let Some(old) = copied.lock().clone() else { continue };
        let (archive, to) = (guest::download(guest, format!("{DISK_STAGING}/{index}")).await?, source.clone());
        let unpacked = blocking(move || archives::unpack_changes(&archive, &old, &to)).await;
        unpacked.map_err(|error| failure("copy back", source, &error))?;
        *copied.lock() = None;
    }
    Ok(())
}

fn failure(action: &str, source: &Path, error: &Error) -> Error {
    Error::failed(format!("cannot {action} the bind mount {}: {error}", source.display()))
}
