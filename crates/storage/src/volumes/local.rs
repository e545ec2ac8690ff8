//! Opens volumes for new machines of this node.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use api::wire::{VolumeMode, VolumeMount};
use catalog::{Executor, Scope};
use control::catalog::names;
use control::command::{Command, Refusal};
use control::state::{self, ImageKey, VolumeStep};
use membership::background::supervise;
use membership::placing::name_of;
use membership::{ClusterError, Membership, OperationError};
use node::volumes::{Content, Volume, Writer};
use node::{Host, MachineSettings, NodeError};
use parking_lot::Mutex;
use types::volume::Mount;
use types::{FullName, MachineId, Tenant};
use uuid::Uuid;

use super::lineage::Lineage;

/// Number of attempts to open a volume that changes meanwhile.
const OPEN_ATTEMPTS: u32 = 20;

/// This node's part in the cluster's volumes.
pub struct LocalVolumes {
    pub(super) host: Arc<Host>,
    pub(super) member: Arc<Membership>,
    /// This node's writers, by their file. A lock without a living writer is ended.
    pub(super) writers: Mutex<HashMap<FullName, Weak<Writer>>>,
    /// The machines that are moving to this node. Their writes are discarded if the move is cancelled.
    pub(super) arriving: Mutex<Vec<Weak<MachineId>>>,
    /// Shared while a version is opened, and exclusive while the node reports that it no longer uses one.
    pub(super) opening: tokio::sync::RwLock<()>,
    /// Held from naming a version until the cluster knows it, and while a lineage changes.
    pub(super) publishing: tokio::sync::Mutex<()>,
    /// Held while the writes of an earlier membership are brought back.
    pub(super) recovering: tokio::sync::Mutex<()>,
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
            arriving: Mutex::default(),
            opening: Default::default(),
            publishing: Default::default(),
            recovering: Default::default(),
            catalog: Arc::clone(catalog),
        });
        supervise("volume writers", &volumes, Self::publish_writes);
        supervise("volumes in use", &volumes, Self::report_use);
        volumes
    }

    /// Opens the volumes that `settings` asks for, with everything that their writers have flushed. Those that are to be written
    /// stay locked until both the settings and the machine are gone.
    pub async fn open(&self, settings: &mut MachineSettings) -> Result<(), OperationError> {
        let (machine, mut volumes) = (node::machine_id::new(self.member.node()), Vec::new());
        for mount in settings.wanted_volumes() {
            let name = FullName::parse(&mount.name).map_err(NodeError::from)?;
            volumes.push(self.open_latest(&name, mount, machine).await?);
        }
        let writer = volumes.iter().any(|volume| volume.store.is_some()).then_some(machine);
        settings.set_volumes(volumes, writer);
        Ok(())
    }

    /// Opens a volume as a machine that only reads it does. The cluster keeps the version for as long as the result lives.
    pub async fn open_for_reading(&self, name: &FullName) -> Result<Arc<Content>, OperationError> {
        let mount = VolumeMount { name: name.to_string(), path: "/".to_owned(), mode: VolumeMode::Ro };
        let digest = self.open_latest(name, &mount, MachineId::from_uuid(Uuid::nil())).await?.mount.digest;
        Ok(self.open_content(&ImageKey { tenant: name.tenant.clone(), digest }, false).await?)
    }

    async fn open_latest(&self, name: &FullName, mount: &VolumeMount, machine: MachineId) -> Result<Volume, OperationError> {
        self.latest(name).await?;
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
        if let Some(state::Writer { node, machine }) = volume.writer.filter(|_| wanted.is_persistent()) {
            return Err(self.with_node_name(Refusal::VolumeLocked { name: name.name, machine, node }.into()).into());
        }
        if !wanted.is_persistent() && !version.users.contains(&node) {
            self.propose(&name.tenant, VolumeStep::Uses(key.digest, true)).await?;
        }
        let _hold = self.catalog.hold(Scope::Copy(names::volume_version(&key))).await;
        let content = self.open_content(&key, wanted.is_persistent()).await.map_err(|error| match error {
            error if version.copies.contains(&node) || error.code() == api::ErrorCode::StoreFull => OperationError::from(error),
            error => {
                let state = self.member.consensus.stale();
                let nodes: Vec<String> = version.copies.iter().map(|node| name_of(&state, *node)).collect();
                ClusterError::VolumeUnavailable { name: name.clone(), node: nodes.join(" and "), detail: error.to_string() }
                    .into()
            }
        })?;
        let mount = Mount {
            name: name.name.clone(),
            path: wanted.path.clone(),
            mode: wanted.mode.into(),
            digest: key.digest,
            size: content.size(),
            has_overlay: wanted.mode == VolumeMode::Cow || wanted.mode == VolumeMode::Ro && !content.is_clean(),
        };
        if !wanted.is_persistent() {
            return Ok(Volume { mount, base: content, store: None });
        }
        if !version.copies.contains(&node) {
            self.propose(&name.tenant, VolumeStep::Copied(key.digest)).await?;
        }
        let file = names::volume_writer(&name.tenant, volume.id, machine);
        let (writer, base) = Writer::new(file.clone(), &content);
        self.writers.lock().insert(file, Arc::downgrade(&writer));
        self.propose(&name.tenant, VolumeStep::Lock { name: name.name.clone(), machine, digest: key.digest }).await?;

        let _publishing = self.publishing.lock().await;
        self.write_lineage(Lineage::begin(self.store(), &self.member, &name, &volume, machine)).await;
        Ok(Volume { mount, base, store: Some(writer) })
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
        let is_repeatable = matches!(step, VolumeStep::Commit { .. } | VolumeStep::Copied(_) | VolumeStep::Uses(..));
        let command = Command::Volume { tenant: tenant.clone(), node: self.member.node(), step };
        let once = (!is_repeatable).then(|| self.member.consensus.new_key());
        let proposed = self.member.propose_with(once.as_ref().map(|key| key.id()), command).await;
        proposed.map(drop).map_err(|error| self.with_node_name(error))
    }

    /// Replaces the ID of a writer's node with its name. Other errors are unchanged.
    fn with_node_name(&self, error: ClusterError) -> ClusterError {
        match error {
            ClusterError::Refused(Refusal::VolumeLocked { name, machine, node }) => {
                ClusterError::VolumeInUse { name, machine, node: name_of(&self.member.consensus.stale(), node) }
            }
            other => other,
        }
    }
}
