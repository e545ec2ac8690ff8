//! Makes a container's mounts for a run or a copy, and releases its volumes afterwards. Callers hold the container's lock.

use std::path::Path;
use std::time::{Duration, Instant};

use agent::build::BuildRequest;
use agent::protocol::ToAgent;
use api::ErrorCode;
use api::rules::docker_name;
use api::wire::{AttachVolumesRequest, DetachVolumesRequest, VolumeMode, VolumeMount};

use super::{binds, machine, options};
use crate::container_record::{Container, Mount, MountKind};
use crate::engine::{Engine, Local};
use crate::error::{Error, Result};
use crate::guest::{self, Guest};
use crate::volumes;

/// Time for which a container waits for another that has a volume but does not run, such as during a copy.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Makes all mounts, with new copies of the host's files.
pub(super) async fn mount_for_run(engine: &Engine, guest: &mut Guest, container: &Container, local: &Local) -> Result<()> {
    if has(container, MountKind::Bind) && local.binds.get().is_none() {
        return Err(Error::unsupported("starting a container with bind mounts that another `farfork docker` has created"));
    }

    // If the last run's files could not be copied back, a new copy would destroy them.
    binds::copy_back(engine, container, local).await?;
    mount_all(engine, guest, container, local, false).await
}

/// Makes the mounts of a stopped container that a copy from or to `path` needs. A volume that another container is writing to
/// is read-only.
pub(super) async fn mount_for_copy(
    engine: &Engine,
    guest: &mut Guest,
    container: &Container,
    local: &Local,
    path: &Path,
) -> Result<()> {
    let is_concerned = |mount: &Mount| path.starts_with(&mount.target) || Path::new(&mount.target).starts_with(path);
    let needs_binds = container.mounts.iter().any(|mount| mount.kind == MountKind::Bind && is_concerned(mount));

    // Otherwise the last run's copies stay mounted, and `docker cp` can fetch what has not been copied back.
    if needs_binds && local.binds.get().is_some() && !local.has_files_to_copy_back() {
        return mount_all(engine, guest, container, local, true).await;
    }
    attach(engine, container, &container.volumes().cloned().collect::<Vec<_>>(), true).await
}

/// Gives empty volumes the files of the image, which other containers may need before this one starts.
pub(super) async fn fill(engine: &Engine, container: &Container) -> Result<()> {
    // Nothing else uses a writable anonymous volume before this container's start fills it.
    let needed = container.volumes().filter(|mount| !mount.has_flag("nocopy") && (mount.is_read_only || !mount.is_anonymous));
    let mut writable: Vec<Mount> = Vec::new();
    for mount in needed {
        if writable.iter().all(|other| other.source != mount.source) {
            writable.push(Mount { is_read_only: false, ..mount.clone() });
        }
    }

    if !writable.is_empty() {
        attach(engine, container, &writable, true).await?;
        release(engine, container).await?;
    }
    Ok(())
}

/// Detaches a container's volumes. The agent refuses that while the program runs.
pub(super) async fn release(engine: &Engine, container: &Container) -> Result<()> {
    if container.attaches_volumes && has(container, MountKind::Volume) {
        engine.client.detach_volumes(&container.machine, &DetachVolumesRequest { paths: Vec::new() }).await?;
    }
    Ok(())
}

pub(super) fn volume_mount(mount: &Mount) -> VolumeMount {
    let mode = if mount.is_read_only { VolumeMode::Ro } else { VolumeMode::Rw };
    VolumeMount { name: docker_name(&mount.source), path: mount.target.clone(), mode }
}

async fn mount_all(
    engine: &Engine,
    guest: &mut Guest,
    container: &Container,
    local: &Local,
    may_only_read: bool,
) -> Result<()> {
    if has(container, MountKind::Bind) || has(container, MountKind::Tmpfs) {
        // A volume that is still attached may be within one of the old mounts.
        if container.run.number > 0 {
            release(engine, container).await?;
        }
        guest::ask(guest, ToAgent::Build(BuildRequest::Unmount)).await?;
    }

    let mut volumes = Vec::new();
    for (index, mount) in container.mounts.iter().enumerate() {
        if mount.kind == MountKind::Volume {
            volumes.push(mount.clone());
            continue;
        }

        // Parents are mounted first.
        attach(engine, container, &std::mem::take(&mut volumes), may_only_read).await?;
        let source = match local.binds.get().and_then(|binds| binds.get(&mount.target)) {
            Some(bind) => Some(binds::copy_in(engine, guest, container, index, bind).await?),
            None => None,
        };
        let request = if mount.kind == MountKind::Tmpfs && guest::can_confine(guest).await? {
            BuildRequest::MountTmpfs(options::tmpfs(mount))
        } else {
            BuildRequest::Mount { source, target: mount.target.clone(), is_read_only: mount.is_read_only }
        };
        guest::ask(guest, ToAgent::Build(request)).await?;
    }
    attach(engine, container, &volumes, may_only_read).await
}

async fn attach(engine: &Engine, container: &Container, mounts: &[Mount], may_only_read: bool) -> Result<()> {
    if !container.attaches_volumes {
        return Ok(());
    }

    for batch in mounts.chunk_by(|one, other| one.has_flag("nocopy") == other.has_flag("nocopy")) {
        let mut request =
            AttachVolumesRequest { volumes: batch.iter().map(volume_mount).collect(), fill: !batch[0].has_flag("nocopy") };

        let began = Instant::now();
        while let Err(error) = engine.client.attach_volumes(&container.machine, &request).await.map_err(Error::from) {
            if !error.is(ErrorCode::VolumeInUse) || began.elapsed() > RELEASE_TIMEOUT {
                return Err(error);
            }

            for (mount, wanted) in batch.iter().zip(&mut request.volumes).filter(|(_, wanted)| wanted.mode == VolumeMode::Rw) {
                match take_from_writer(engine, container, mount).await {
                    Err(error) if may_only_read && error.is(ErrorCode::VolumeInUse) => wanted.mode = VolumeMode::Ro,
                    taken => taken?,
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
    Ok(())
}

/// Releases a volume that another container holds although it has stopped, as it does after an exit that no socket has seen.
async fn take_from_writer(engine: &Engine, container: &Container, mount: &Mount) -> Result<()> {
    let name = &mount.source;
    let writer = volumes::writer(engine, name).await?;
    let Some(machine) = writer.as_ref().filter(|machine| **machine != container.machine) else { return Ok(()) };

    let containers = engine.records.list::<Container>("").await?;
    let remedy = match containers.iter().find(|other| other.machine == *machine) {
        None => format!("remove the machine {machine}"),
        Some(other) if !other.attaches_volumes => {
            format!("remove the container {}, which is from an earlier release", other.name)
        }
        Some(other) => {
            // A request of this socket may be about to release the volume, and to wait for this container's lock.
            let local = engine.local(&other.id);
            let Ok(_lock) = local.lock.try_lock() else { return Ok(()) };
            if machine::connect(engine, other).await.is_ok() && release(engine, other).await.is_ok() {
                return Ok(());
            }
            format!("stop the container {}", other.name)
        }
    };

    // The writer may have been removed meanwhile.
    if volumes::writer(engine, name).await? != writer {
        return Ok(());
    }
    let refusal = Error::unsupported(format!("two running writers of one volume: {remedy}, or mount {name} with :ro"));
    Err(Error { code: Some(ErrorCode::VolumeInUse), ..refusal })
}

fn has(container: &Container, kind: MountKind) -> bool {
    container.mounts.iter().any(|mount| mount.kind == kind)
}
