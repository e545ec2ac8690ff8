//! Creating, listing, exporting and removing volumes (docs/design/volumes.md).

mod displaced;
mod frozen;
mod handover;
mod in_use;
pub(crate) mod lineage;
mod local;
mod publish;
mod rejoin;
mod rollback;

use std::fs::File;
use std::io::{BufReader, Read};
use std::sync::{Arc, OnceLock};

use api::wire::{Volume, VolumeMount, VolumeWriter, VolumesAnswer};
use api::{Caller, Denied, ErrorCode};
use catalog::{Executor, Scope};
use control::State;
use control::command::Refusal;
use control::state::{self, Life, VolumeStep};
use membership::background::supervise;
use membership::placing::name_of;
use membership::{ClusterError, LocalNode, Membership, OperationError};
use node::NodeError;
use node::engine::named::Archive;
use node::registry::Machine;
use node::settings::generate_secret;
use node::volumes::mounted_versions;
use store::archive::{ArchiveError, Export, Import};
use tenants::quotas::Quotas;
use types::{DiskSize, FullName, Tenant};
use uuid::Uuid;

use crate::bucket::BucketTier;
use crate::files::StoredFiles;
use crate::import::{Importer, VolumeRecord};
pub use displaced::saved_versions;
pub use local::LocalVolumes;
pub use publish::{PublishRequest, Writes};
pub use rejoin::recover_writes;
pub use rollback::Revert;

/// The smallest size that has room for the journal and some files, in bytes.
const SIZE_BYTES_MIN: u64 = 16 << 20;

/// Operations on volumes.
#[derive(derive_new::new)]
pub struct Volumes {
    local: Arc<LocalNode>,
    quotas: Arc<Quotas>,
    files: Arc<StoredFiles>,
    bucket: Arc<BucketTier>,
    importer: Arc<Importer>,
    #[new(default)]
    in_cluster: OnceLock<Arc<LocalVolumes>>,
}

impl Volumes {
    /// Checks that a volume can be created, and returns its full name.
    ///
    /// # Errors
    /// Fails if the name is taken, the size is invalid, or the quota is exceeded.
    pub async fn check_creatable(
        &self,
        caller: &Caller,
        given: &str,
        size_bytes: Option<u64>,
    ) -> Result<FullName, OperationError> {
        let name = volume_name(caller, given)?;
        if size_bytes.is_some_and(|bytes| bytes < SIZE_BYTES_MIN || DiskSize::from_bytes(bytes).is_err()) {
            let message = "the size of a volume must be a multiple of 2 MiB, from 16 MiB to 256 GiB";
            return Err(OperationError::Invalid(message.to_owned()));
        }
        let state = self.local.member()?.read().await?;
        if state.volumes.get(&name).is_some() {
            return Err(ClusterError::from(Refusal::VolumeExists(name.name)).into());
        }
        self.quotas.check_storage_quota(&name.tenant).await?;
        Ok(name)
    }

    /// Creates a volume from an ext4 file system.
    ///
    /// # Errors
    /// Fails if the name is taken, the store cannot be written, or without a quorum.
    pub async fn import_volume(&self, name: FullName, file_system: File) -> Result<(), OperationError> {
        let tenant = name.tenant.clone();
        let hold = self.files.executor()?.hold(Scope::Volumes(tenant.clone())).await;
        let (digest, size, data_bytes) =
            self.local.host().run_mutating(move |service| service.import_volume(&tenant, &file_system)).await?;
        let step =
            VolumeStep::Create { name: name.name, id: Uuid::now_v7(), size, digest, data_bytes, token: generate_secret() };
        Ok(hold.record(self.local_volumes()?.propose(&name.tenant, step)).await?)
    }

    /// Opens the archive of a volume, with everything that its writer has written.
    ///
    /// # Errors
    /// Fails if the volume is not found, or no node can supply it.
    pub async fn export_archive(&self, caller: &Caller, given: &str) -> Result<Archive, OperationError> {
        let content = self.local_volumes()?.open_for_reading(&volume_name(caller, given)?, Writes::All).await?;
        let stored = Arc::clone(content.stored());
        let export = crate::import::blocking(move || Export::new(stored)).await?;
        Ok(Archive { size_bytes: export.size_bytes(), reader: Box::new(VolumeExport { export, _content: content }) })
    }

    /// Creates a volume from an exported archive.
    ///
    /// # Errors
    /// Fails if the name is taken, the archive is invalid, the store cannot be written, or without a quorum.
    pub async fn import_archive(
        &self,
        caller: &Caller,
        given: &str,
        archive: impl Read + Send + 'static,
    ) -> Result<(), OperationError> {
        let name = self.check_creatable(caller, given, None).await?;
        let store = Arc::clone(self.local.store());
        let tenant = name.tenant.clone();
        let storing = tokio::task::spawn_blocking(move || {
            let import = Import::begin(BufReader::new(archive)).map_err(invalid_archive)?;
            if !import.head().is_volume() {
                let message = "the archive has a template, not a volume";
                return Err(OperationError::new(ErrorCode::BadImage, message, "use `farfork template import`"));
            }
            import.store(store.hold(&tenant).map_err(NodeError::from)?).map_err(invalid_archive)
        });
        let image = storing.await.map_err(|_| NodeError::Panicked)??;
        let record = VolumeRecord { id: Uuid::now_v7(), token: generate_secret() };
        let once = self.local.member()?.consensus.new_key();
        self.importer.add_volume(&name, &image, record, once.id()).await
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
        let state = self.local.member()?.read().await?;
        let Ok(volumes) = self.local_volumes() else { return Ok(state) };
        let mut checks = Vec::new();
        for ((tenant, name), volume) in &state.volumes.named {
            let Some(writer) = publish::active_writer(&state, volume) else { continue };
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
        Ok(self.local.member()?.read().await?)
    }

    /// Removes a volume. Machines and snapshots that have mounted it keep their version.
    ///
    /// # Errors
    /// Fails if the volume is not found, or a running or paused machine writes to it.
    pub async fn remove_volume(&self, caller: &Caller, given: &str) -> Result<Volume, OperationError> {
        let (name, volumes) = (volume_name(caller, given)?, self.local_volumes()?);
        // This ends the lock of a writer that has just been killed.
        let (volume, _) = volumes.latest(&name, Writes::Flushed).await?;
        let shown = view(&self.local.member()?.consensus.stale(), &name, &volume);
        if volume.writer.is_none() {
            self.bucket.remove_volume_from_bucket(&name).await?;
        }
        volumes.propose(&name.tenant, VolumeStep::Remove { name: name.name, id: volume.id }).await?;
        Ok(shown)
    }

    /// Publishes the writes of this node's writer of a volume, at another node's request.
    ///
    /// # Errors
    /// Fails if the store cannot be written, or without a quorum.
    pub async fn publish_volume(&self, name: &str, writes: Writes) -> Result<(), OperationError> {
        self.local_volumes()?.flush_and_publish(&FullName::parse(name).map_err(NodeError::from)?, writes).await
    }

    /// Checks that a machine can be frozen for a branch, a snapshot or a checkpoint.
    ///
    /// # Errors
    /// Fails if the machine writes to a volume, and the cluster has no quorum.
    pub async fn check_copyable(&self, machine: &Machine) -> Result<(), OperationError> {
        if machine.writes_to_volume() {
            self.local.member()?.read().await?;
        }
        Ok(())
    }

    /// Makes sure that the cluster knows the versions that an image in this node's store has mounted.
    pub(crate) async fn record_mounted(&self, image: &FullName) -> Result<(), OperationError> {
        let Ok(volumes) = self.local_volumes() else { return Ok(()) };
        if self.local.service().volumes().frozen().is_empty() || self.local.store().entry(image).is_none() {
            return Ok(());
        }

        let name = image.clone();
        let digests = volumes.on_store(move |local| Ok(mounted_versions(local.store().open_image(&name)?.head()))).await?;
        volumes.record_frozen(&image.tenant, &digests).await
    }

    /// Flushes and unlocks the volumes that this node's machines write to. Call this before the engine stops.
    pub async fn release_volumes(&self) {
        if let Ok(volumes) = self.local_volumes() {
            volumes.release(self.local.is_stopping()).await;
        }
    }

    /// Finds a volume of any tenant by its ID.
    ///
    /// # Errors
    /// Fails outside a cluster, or without a quorum.
    pub async fn find_volume(&self, id: Uuid) -> Result<Option<(FullName, state::Volume)>, OperationError> {
        let state = self.local.member()?.read().await?;
        let found = state.volumes.named.iter().find(|(_, volume)| volume.id == id);
        Ok(found.map(|((tenant, name), volume)| (FullName { tenant: tenant.clone(), name: name.clone() }, volume.clone())))
    }

    /// Starts this node's part in the cluster's volumes. Must be called within a Tokio runtime.
    pub fn start_volumes(&self, member: &Arc<Membership>, executor: &Arc<Executor>) -> &Arc<LocalVolumes> {
        self.in_cluster.get_or_init(|| {
            let volumes = LocalVolumes::start(self.local.host(), member, executor);
            supervise("earlier writes to volumes", &volumes, rejoin::run);
            volumes
        })
    }

    /// Returns this node's part in the cluster's volumes, or [`ClusterError::Alone`] outside a cluster.
    pub fn local_volumes(&self) -> Result<&Arc<LocalVolumes>, ClusterError> {
        self.in_cluster.get().ok_or(ClusterError::Alone)
    }
}

/// The archive of a version, which the cluster keeps for as long as it is open.
struct VolumeExport {
    export: Export,
    _content: Arc<node::volumes::Content>,
}

impl Read for VolumeExport {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        self.export.read(buffer)
    }
}

fn invalid_archive(error: ArchiveError) -> OperationError {
    match error {
        ArchiveError::Store(error) => NodeError::from(error).into(),
        ArchiveError::NotAnImage => OperationError::new(
            ErrorCode::BadImage,
            "not an exported volume",
            "use a file from `farfork volume export`; for a tar archive, use `farfork volume create --from`",
        ),
        error => OperationError::new(ErrorCode::BadImage, error.to_string(), error.remedy()),
    }
}

/// Replaces the names of a new job's volumes with their full names, and checks that the job's tenant has them.
pub fn resolve_for_job(state: &State, tenant: &Tenant, mounts: &mut [VolumeMount]) -> Result<(), OperationError> {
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
pub fn qualify(caller: &Caller, mounts: &mut [VolumeMount]) -> Result<(), OperationError> {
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
        writer: volume.writer.map(|writer| VolumeWriter {
            machine: writer.machine,
            node: writer.node,
            is_paused: state.paused.contains_key(&writer.machine),
        }),
    }
}
