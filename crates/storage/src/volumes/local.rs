//! Opens volumes for the machines of this node.

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};

use api::wire::{VolumeMode, VolumeMount};
use catalog::{Executor, Scope};
use consensus::RequestKey;
use control::catalog::names;
use control::command::{Command, Refusal};
use control::state::{self, ImageKey, VolumeStep};
use membership::background::supervise;
use membership::placing::name_of;
use membership::{ClusterError, Membership, OperationError};
use node::volumes::{Content, Volume, Writer};
use node::{Host, MachineSettings, NodeError};
use parking_lot::Mutex;
use types::volume::{Mode, Mount};
use types::{Digest, FullName, MachineId, Tenant};
use uuid::Uuid;

use super::lineage::Lineage;
use super::publish::Writes;

/// Number of attempts to open a volume that changes meanwhile.
const OPEN_ATTEMPTS: u32 = 20;

/// This node's part in the cluster's volumes.
pub struct LocalVolumes {
    pub(super) host: Arc<Host>,
    pub(super) member: Arc<Membership>,
    /// This node's writers, by their file. A lock without a living writer is ended.
    pub(super) writers: Mutex<HashMap<FullName, Weak<Writer>>>,
    /// The idempotency keys of attempts to end a lock whose outcome is unknown, by the writer's file. A retry has the same key,
    /// so that a delayed attempt cannot end a later lock of the same machine.
    pub(super) unlocking: Mutex<HashMap<FullName, RequestKey>>,
    /// The machines that are moving to this node. Their writes are discarded if the move is cancelled.
    pub(super) arriving: Mutex<Vec<Weak<MachineId>>>,
    /// Shared while a version is opened, and exclusive while the node reports that it no longer uses one.
    pub(super) opening: tokio::sync::RwLock<()>,
    /// Held from naming a version until the cluster knows it, and while a lineage changes.
    pub(super) publishing: tokio::sync::Mutex<()>,
    /// Held while the versions of frozen writers are recorded.
    pub(super) recording: tokio::sync::Mutex<()>,
    /// Held while the writes of an earlier membership are brought back.
    pub(super) recovering: tokio::sync::Mutex<()>,
    /// Set when a stop that was meant to preserve this node's machines is about to kill those that are left.
    pub(super) is_abandoning: AtomicBool,
    pub(super) catalog: Arc<Executor>,
}

impl LocalVolumes {
    /// Starts the background tasks. Must be called within a Tokio runtime.
    pub(crate) fn start(host: &Arc<Host>, member: &Arc<Membership>, catalog: &Arc<Executor>) -> Arc<Self> {
        let (host, member) = (Arc::clone(host), Arc::clone(member));
        let volumes = Arc::new(Self {
            host,
            member,
            writers: Mutex::default(),
            unlocking: Mutex::default(),
            arriving: Mutex::default(),
            opening: Default::default(),
            publishing: Default::default(),
            recording: Default::default(),
            recovering: Default::default(),
            is_abandoning: AtomicBool::new(false),
            catalog: Arc::clone(catalog),
        });
        supervise("volume writers", &volumes, Self::publish_writes);
        supervise("volumes in use", &volumes, Self::report_use);
        supervise("volumes of frozen writers", &volumes, Self::record_after_freezes);
        volumes
    }

    /// Opens the volumes that `settings` asks for, with everything that their writers have written. Those that are to be written
    /// stay locked until both the settings and the machine are gone.
    pub async fn open(&self, settings: &mut MachineSettings) -> Result<(), OperationError> {
        let machine = node::machine_id::new(self.member.node());
        let volumes = self.open_for(machine, settings.wanted_volumes()).await?;
        let writer = volumes.iter().any(|volume| volume.store.is_some()).then_some(machine);
        settings.set_volumes(volumes, writer);
        Ok(())
    }

    /// Like [`Self::open`], for a machine that has its ID. The mounts must have the full names of their volumes.
    pub async fn open_for(&self, machine: MachineId, mounts: &[VolumeMount]) -> Result<Vec<Volume>, OperationError> {
        let mut volumes = Vec::new();
        for mount in mounts {
            let name = FullName::parse(&mount.name).map_err(NodeError::from)?;
            // A second writer is refused anyway, and should not wait for the first one's guest.
            let writes = if mount.is_persistent() { Writes::Flushed } else { Writes::All };
            volumes.push(self.open_latest(&name, mount, machine, writes).await?);
        }
        Ok(volumes)
    }

    /// Opens a volume as a machine that only reads it does. The cluster keeps the version for as long as the result lives.
    pub async fn open_for_reading(&self, name: &FullName, writes: Writes) -> Result<Arc<Content>, OperationError> {
        let mount = VolumeMount { name: name.to_string(), path: "/".to_owned(), mode: VolumeMode::Ro };
        let digest = self.open_latest(name, &mount, MachineId::from_uuid(Uuid::nil()), writes).await?.mount.digest;
        Ok(self.open_content(&ImageKey { tenant: name.tenant.clone(), digest }, false).await?)
    }

    pub(super) async fn open_latest(
        &self,
        name: &FullName,
        mount: &VolumeMount,
        machine: MachineId,
        writes: Writes,
    ) -> Result<Volume, OperationError> {
        self.latest(name, writes).await?;
        if mount.is_persistent() {
            self.settle_displaced().await?;
        }

        let mut opened = self.open_one(name, mount, machine).await;
        for _ in 1..OPEN_ATTEMPTS {
            if matches!(opened, Err(OperationError::Cluster(ClusterError::Refused(Refusal::VolumeChanged)))) {
                opened = self.open_one(name, mount, machine).await;
            }
        }
        opened
    }

    async fn open_one(&self, name: &FullName, wanted: &VolumeMount, machine: MachineId) -> Result<Volume, OperationError> {
        let _opening = self.opening.read().await;
        let (name, (volume, version)) = (name.clone(), super::publish::find(&*self.member.read().await?, name)?);
        let (key, node) = (ImageKey { tenant: name.tenant.clone(), digest: volume.digest }, self.member.node());
        let is_rebooting = self.host.service().machines().remains.is_rebooting(machine);
        let has_lock = is_rebooting && volume.writer == Some(state::Writer { node, machine });
        if let Some(state::Writer { node, machine }) = volume.writer.filter(|_| wanted.is_persistent() && !has_lock) {
            return Err(self.describe_lock(Refusal::VolumeLocked { name: name.name, machine, node }.into()).into());
        }
        if !wanted.is_persistent() && !version.users.contains(&node) {
            self.propose(&name.tenant, VolumeStep::Uses(key.digest, true)).await?;
        }
        let _hold = self.catalog.hold(Scope::Copy(names::volume_version(&key))).await;
        let content = self.open_version(&name, &key, wanted.is_persistent()).await?;
        if !wanted.is_persistent() {
            let mount = Mount {
                name: name.name.clone(),
                path: wanted.path.clone(),
                mode: wanted.mode.into(),
                digest: key.digest,
                size: content.size(),
                has_overlay: wanted.mode == VolumeMode::Cow || !content.is_clean(),
            };
            return Ok(Volume { mount, base: content, store: None });
        }
        if !version.copies.contains(&node) {
            self.propose(&name.tenant, VolumeStep::Copied(key.digest)).await?;
        }

        // The machine may have had the volume before. Nothing that belongs to that lock may affect this one.
        let _publishing = self.publishing.lock().await;
        let file = names::volume_writer(&name.tenant, volume.id, machine);
        self.unlocking.lock().remove(&file);
        if self.store().entry(&file).is_some() {
            self.remove_writer(file.clone()).await?;
        }

        let written = self.add_writer(&name, &wanted.path, file, &content);
        if !has_lock {
            self.propose(&name.tenant, VolumeStep::Lock { name: name.name.clone(), machine, digest: key.digest }).await?;
        }
        self.write_lineage(Lineage::begin(self.store(), &self.member, &name, &volume, machine)).await;
        Ok(written)
    }

    /// Returns a volume whose writes go to `file`. Its lock does not end for as long as it lives.
    pub(super) fn add_writer(&self, name: &FullName, path: &str, file: FullName, content: &Content) -> Volume {
        let writer = Writer::new(self.host.service().volumes(), name.name.clone(), file.clone(), content);
        self.writers.lock().insert(file, Arc::downgrade(&writer));

        let base = Arc::clone(content.stored());
        let mount = Mount {
            name: name.name.clone(),
            path: path.to_owned(),
            mode: Mode::Persistent,
            digest: base.digest(),
            size: content.size(),
            has_overlay: false,
        };
        Volume { mount, base, store: Some(writer) }
    }

    /// Closes the writer with this file, if there is one, and deletes the file.
    pub(super) async fn remove_writer(&self, file: FullName) -> Result<(), NodeError> {
        let writer = self.writers.lock().remove(&file).and_then(|writer| writer.upgrade());
        let removing = self.on_store(move |volumes| {
            writer.iter().for_each(|writer| writer.close());
            match volumes.store().remove(&file) {
                Err(store::StoreError::UnknownName(_)) => Ok(()),
                removed => {
                    removed.inspect(|()| tracing::info!(%file, "deleted a file: its writer continues from a published version"))
                }
            }
        });
        removing.await
    }

    /// Makes sure that this node has a complete copy of a volume's version, and that the cluster knows this.
    pub(super) async fn open_copy(&self, name: &FullName, digest: Digest) -> Result<Arc<Content>, OperationError> {
        let key = ImageKey { tenant: name.tenant.clone(), digest };
        let _hold = self.catalog.hold(Scope::Copy(names::volume_version(&key))).await;
        let content = self.open_version(name, &key, true).await?;
        self.propose(&name.tenant, VolumeStep::Copied(digest)).await?;
        Ok(content)
    }

    /// Like [`Self::open_content`], but an error names the other nodes that should have supplied the version.
    async fn open_version(&self, name: &FullName, key: &ImageKey, needs_copy: bool) -> Result<Arc<Content>, OperationError> {
        let error = match self.open_content(key, needs_copy).await {
            Ok(content) => return Ok(content),
            Err(error) => error,
        };

        let state = self.member.consensus.stale();
        let copies = state.volumes.versions.get(key).map(|version| version.copies.clone()).unwrap_or_default();
        if copies.contains(&self.member.node()) || error.code() == api::ErrorCode::StoreFull {
            return Err(error.into());
        }
        let nodes: Vec<String> = copies.iter().map(|node| name_of(&state, *node)).collect();
        Err(ClusterError::VolumeUnavailable { name: name.clone(), node: nodes.join(" and "), detail: error.to_string() }.into())
    }

    /// Stores a lineage. After a failure, a rejoin brings the writes back as a new volume.
    pub(super) async fn write_lineage(&self, lineage: Lineage) {
        let name = lineage.name();
        if let Err(error) = self.on_store(move |volumes| lineage.write(volumes.store())).await {
            tracing::warn!(volume = %name, %error, "cannot record the lineage of a volume");
        }
    }

    pub(super) fn store(&self) -> &store::Store {
        self.host.service().images().store()
    }

    pub(super) async fn open_content(&self, key: &ImageKey, needs_copy: bool) -> Result<Arc<Content>, NodeError> {
        let key = key.clone();
        self.on_store(move |volumes| if needs_copy { volumes.copy(&key) } else { Ok(()) }.and_then(|()| volumes.open(&key)))
            .await
    }

    /// Runs blocking work on the node's volumes. It may take long, so it uses none of the engine's queues.
    pub(super) async fn on_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&node::volumes::Volumes) -> Result<T, store::StoreError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let volumes = self.host.service().volumes();
        Ok(node::spawn::blocking(move || work(&volumes)).await??)
    }

    pub(crate) async fn propose(&self, tenant: &Tenant, step: VolumeStep) -> Result<(), ClusterError> {
        // The frequent steps can be repeated, and need no idempotency key.
        let is_repeatable =
            matches!(step, VolumeStep::Commit { .. } | VolumeStep::Copied(_) | VolumeStep::Uses(..) | VolumeStep::Keep { .. });
        let once = (!is_repeatable).then(|| self.member.consensus.new_key());
        self.propose_with(once.as_ref().map(RequestKey::id), tenant, step).await
    }

    pub(super) async fn propose_with(&self, key: Option<Uuid>, tenant: &Tenant, step: VolumeStep) -> Result<(), ClusterError> {
        let command = Command::Volume { tenant: tenant.clone(), node: self.member.node(), step };
        self.member.propose_with(key, command).await.map(drop).map_err(|error| self.describe_lock(error))
    }

    /// Says whether a volume's writer is paused, or else names its node. Other errors are unchanged.
    fn describe_lock(&self, error: ClusterError) -> ClusterError {
        let state = self.member.consensus.stale();
        match error {
            ClusterError::Refused(Refusal::VolumeLocked { name, machine, .. }) if state.paused.contains_key(&machine) => {
                ClusterError::VolumeHeld { name, machine }
            }
            ClusterError::Refused(Refusal::VolumeLocked { name, machine, node }) => {
                ClusterError::VolumeInUse { name, machine, node: name_of(&state, node) }
            }
            other => other,
        }
    }
}
