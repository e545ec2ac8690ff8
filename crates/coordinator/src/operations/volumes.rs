//! Creating, listing and removing volumes.

use std::sync::Arc;

use api::wire::{CreateVolumeQuery, Volume, VolumeMount, VolumeWriter, VolumesAnswer};
use api::{Caller, Denied};
use catalog::Scope;
use control::State;
use control::command::Refusal;
use control::state::{self, Life, VolumeStep, format};
use futures_util::future::BoxFuture;
use node::NodeError;
use node::settings::generate_secret;
use tokio::io::AsyncRead;
use types::{DiskSize, FullName, Tenant};
use uuid::Uuid;

use super::builds::BuildError;
use super::{OperationError, Operations};
use crate::error::ClusterError;
use crate::member::placing::name_of;

/// The smallest size that has room for the journal and some files, in bytes.
const SIZE_BYTES_MIN: u64 = 16 << 20;

impl Operations {
    /// Creates a volume with the files of a tar archive, which may have no bytes.
    ///
    /// # Errors
    /// Fails if the name is taken, the archive is invalid, its files do not fit, or a node is too old for volumes.
    pub fn create_volume<'a>(
        &'a self,
        caller: &'a Caller,
        given: &'a str,
        CreateVolumeQuery { size_bytes }: CreateVolumeQuery,
        archive: &'a mut (dyn AsyncRead + Send + Unpin),
    ) -> BoxFuture<'a, Result<Volume, BuildError>> {
        Box::pin(async move {
            let name = volume_name(caller, given)?;
            if size_bytes.is_some_and(|bytes| bytes < SIZE_BYTES_MIN || DiskSize::from_bytes(bytes).is_err()) {
                let message = "the size of a volume must be a multiple of 2 MiB, from 16 MiB to 256 GiB";
                return Err(OperationError::Invalid(message.to_owned()).into());
            }
            self.check_creatable(&name).await?;
            self.check_storage_quota(&name.tenant).await?;
            let file = self.volume_file_system(caller, name.tenant.clone(), size_bytes, archive).await?;
            let tenant = name.tenant.clone();
            let hold = self.executor().map_err(OperationError::from)?.hold(Scope::Volumes(tenant.clone())).await;
            let (digest, size, data_bytes) =
                self.host().run_mutating(move |service| service.import_volume(&tenant, &file)).await?;
            let step = VolumeStep::Create {
                name: name.name.clone(),
                id: Uuid::now_v7(),
                size,
                digest,
                data_bytes,
                token: generate_secret(),
            };
            let creating = async {
                hold.record(self.volumes()?.propose(&name.tenant, step)).await?;
                self.show_volume(caller, given).await
            };
            Ok(creating.await?)
        })
    }

    async fn check_creatable(&self, name: &FullName) -> Result<(), OperationError> {
        let state = self.member()?.read().await?;
        if let Some(node) = state.node_older_than(format::WITH_VOLUMES) {
            return Err(ClusterError::OlderNode(name_of(&state, node), "volumes").into());
        }
        state.volumes.get(name).map_or(Ok(()), |_| Err(ClusterError::from(Refusal::VolumeExists(name.name.clone())).into()))
    }

    /// Lists the caller's volumes.
    ///
    /// # Errors
    /// Fails outside a cluster, or without a quorum.
    pub async fn list_volumes(&self, caller: &Caller) -> Result<VolumesAnswer, OperationError> {
        let state = self.state_without_stale_locks(caller, None).await?;
        let own = state.volumes.named.iter().filter(|((tenant, _), _)| caller.sees(tenant));
        let each =
            own.map(|((tenant, name), volume)| view(&state, &FullName { tenant: tenant.clone(), name: name.clone() }, volume));
        Ok(VolumesAnswer { volumes: each.collect() })
    }

    /// Describes a volume.
    ///
    /// # Errors
    /// Fails if the volume is not found, or without a quorum.
    pub async fn show_volume(&self, caller: &Caller, given: &str) -> Result<Volume, OperationError> {
        let name = volume_name(caller, given)?;
        let state = self.state_without_stale_locks(caller, Some(&name)).await?;
        let volume = state.volumes.get(&name).ok_or_else(|| ClusterError::from(Refusal::UnknownVolume(name.name.clone())))?;
        Ok(view(&state, &name, volume))
    }

    /// Reads the state after ending the locks of dead writers: of the volume `only`, or else of all the caller's volumes.
    async fn state_without_stale_locks(&self, caller: &Caller, only: Option<&FullName>) -> Result<Arc<State>, OperationError> {
        let state = self.member()?.read().await?;
        let Ok(volumes) = self.volumes() else { return Ok(state) };
        let mut checks = Vec::new();
        for ((tenant, name), volume) in &state.volumes.named {
            let Some(writer) = volume.writer else { continue };
            let name = FullName { tenant: tenant.clone(), name: name.clone() };
            let is_up = state.nodes.get(&writer.node).is_some_and(|node| node.life == Life::Up);
            if is_up && caller.sees(tenant) && only.is_none_or(|only| *only == name) {
                checks.push(volumes.end_stale_lock(caller, name, writer));
            }
        }
        if checks.is_empty() {
            return Ok(state);
        }
        drop(state);
        futures_util::future::join_all(checks).await;
        Ok(self.member()?.read().await?)
    }

    /// Removes a volume. Machines and snapshots that have mounted it keep their version.
    ///
    /// # Errors
    /// Fails if the volume is not found, or a machine writes to it.
    pub async fn remove_volume(&self, caller: &Caller, given: &str) -> Result<Volume, OperationError> {
        let (name, volumes) = (volume_name(caller, given)?, self.volumes()?);
        // This ends the lock of a writer that has just been killed.
        let (volume, _) = volumes.latest(&name).await?;
        let shown = view(&self.member()?.consensus.stale(), &name, &volume);
        volumes.propose(&name.tenant, VolumeStep::Remove { name: name.name, id: volume.id }).await?;
        Ok(shown)
    }

    /// Publishes what this node's writer of a volume has flushed, at another node's request.
    ///
    /// # Errors
    /// Fails if the store cannot be written, or without a quorum.
    pub async fn publish_volume(&self, name: &str) -> Result<(), OperationError> {
        Ok(self.volumes()?.publish(&FullName::parse(name).map_err(NodeError::from)?).await?)
    }

    /// Flushes and unlocks the volumes that this node's machines write to. Call this before the engine stops.
    pub async fn release_volumes(&self) {
        if let Ok(volumes) = self.volumes() {
            volumes.release().await;
        }
    }

    /// Finds a volume of any tenant by its ID.
    ///
    /// # Errors
    /// Fails outside a cluster, or without a quorum.
    pub async fn find_volume(&self, id: Uuid) -> Result<Option<(FullName, state::Volume)>, OperationError> {
        let state = self.member()?.read().await?;
        let found = state.volumes.named.iter().find(|(_, volume)| volume.id == id);
        Ok(found.map(|((tenant, name), volume)| (FullName { tenant: tenant.clone(), name: name.clone() }, volume.clone())))
    }
}

/// Replaces the names of a new job's volumes with their full names, and checks that the job's tenant has them.
pub(super) fn resolve_for_job(state: &State, tenant: &Tenant, mounts: &mut [VolumeMount]) -> Result<(), OperationError> {
    for mount in mounts {
        let name = FullName::parse_of(&mount.name, tenant).map_err(NodeError::from)?;
        if name.tenant != *tenant || state.volumes.get(&name).is_none() {
            return Err(ClusterError::from(Refusal::UnknownVolume(name.name)).into());
        }
        mount.name = name.to_string();
    }
    Ok(())
}

/// Replaces the names of volumes with their full names, and checks that the caller may use them.
pub(super) fn qualify(caller: &Caller, mounts: &mut [VolumeMount]) -> Result<(), OperationError> {
    mounts.iter_mut().try_for_each(|mount| volume_name(caller, &mount.name).map(|name| mount.name = name.to_string()))
}

fn volume_name(caller: &Caller, given: &str) -> Result<FullName, OperationError> {
    caller.name(given).map_err(|error| match (error, FullName::parse(given)) {
        (Denied::UnknownTemplate { .. }, Ok(name)) => ClusterError::from(Refusal::UnknownVolume(name.name)).into(),
        (error, _) => error.into(),
    })
}

fn view(state: &State, name: &FullName, volume: &state::Volume) -> Volume {
    let version = state.volumes.version(&name.tenant, volume.digest);
    let copies = version.into_iter().flat_map(|version| &version.copies);
    let available = copies.filter(|id| state.nodes.get(*id).is_some_and(|node| node.life != Life::Lost));
    Volume {
        name: name.to_string(),
        id: volume.id,
        size_bytes: volume.size.bytes(),
        data_bytes: version.map_or(0, |version| version.data_bytes),
        // The first 48 bits of a version 7 UUID are its Unix time in milliseconds.
        created_unix_ms: volume.id.as_u64_pair().0 >> 16,
        copies: available.map(|node| name_of(state, *node)).collect(),
        writer: volume.writer.map(|writer| VolumeWriter { machine: writer.machine, node: writer.node }),
    }
}
