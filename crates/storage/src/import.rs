//! Adds objects from outside to the cluster: from its bucket, a backup, an archive or a registry.
//!
//! Each method takes an image whose manifest is in the store, fetches the rest from the store's origins, and records the object in
//! the log. It can be repeated after a failure at any point.

use std::sync::Arc;

use catalog::{Hold, Scope};
use control::State;
use control::catalog::names;
use control::command::{CatalogStep, Command, CommandResponse, Key};
use control::state::{HistoryStep, ImageKey, PauseStep, Paused, VolumeStep};
use membership::{LocalNode, Membership, OperationError};
use node::NodeError;
use node::settings::Record;
use node::volumes::{Content, mounted_versions};
use serde::{Deserialize, Serialize};
use store::{StoreError, StoredImage};
use types::{Digest, DiskSize, FullName, MachineId, Secret};
use uuid::Uuid;

use crate::files::{StoredFiles, facts_of};
use crate::paused::{PausedImages, record_of};

/// Metadata of a volume. Buckets and backups store it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    /// The volume's ID.
    pub id: Uuid,
    /// The token with which E2B's SDKs access its files.
    pub token: Secret,
}

/// Metadata of a checkpoint. Buckets and backups store it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointRecord {
    /// See [`control::state::Checkpoint::machine`].
    pub machine: Option<MachineId>,
    /// See [`control::state::Checkpoint::history`].
    pub history: Secret,
}

/// Returns `key` or an idempotency key derived from it, or `None` if a command has succeeded under one of them.
#[must_use]
pub fn unused_key(state: &State, mut key: Uuid) -> Option<Uuid> {
    // The cluster remembers refusals too, so each refusal moves on to a further key.
    while let Some(remembered) = state.keys.get(&Key(key)) {
        if !matches!(remembered.answer, CommandResponse::Refused(_)) {
            return None;
        }
        key = derived_key(key.as_bytes());
    }
    Some(key)
}

/// Returns an idempotency key that depends only on these bytes.
#[must_use]
pub fn derived_key(bytes: &[u8]) -> Uuid {
    let digest = Digest::of(bytes);
    Uuid::from_bytes(std::array::from_fn(|index| digest.as_bytes()[index]))
}

/// Adds objects to the cluster. `once` is the idempotency key of an addition.
#[derive(derive_new::new)]
pub struct Importer {
    local: Arc<LocalNode>,
    files: Arc<StoredFiles>,
    paused: Arc<PausedImages>,
}

impl Importer {
    /// Adds a template, unless its name is taken. With an `origin`, its extents are not fetched, and the name records where they are.
    ///
    /// # Errors
    /// Fails if the data cannot be fetched or stored, this node cannot run the image, or without a quorum.
    pub async fn add_template(
        &self,
        name: &FullName,
        image: &Arc<StoredImage>,
        origin: Option<String>,
        once: Uuid,
    ) -> Result<(), OperationError> {
        let (member, named) = (self.local.member()?, name.clone());
        let hold = self.store_as(name, image, origin).await?;
        let describing =
            self.local.host().run_mutating(move |service| Ok(facts_of(service, &service.images().template_held(&named)?)));
        let facts = describing.await?;
        let state = member.read().await?;
        // A user or another node may have taken the name during the download.
        if Membership::template(&state, name).is_none() {
            let facts = state.images.get(&key_of(image)).map_or(facts, |known| known.facts.clone());
            hold.record(member.publish(name, image.digest(), facts, None, once)).await?;
        }
        Ok(())
    }

    /// Adds a checkpoint.
    ///
    /// # Errors
    /// As [`Self::add_template`].
    pub async fn add_checkpoint(
        &self,
        id: Uuid,
        image: &Arc<StoredImage>,
        record: CheckpointRecord,
        once: Uuid,
    ) -> Result<(), OperationError> {
        let (member, tenant) = (self.local.member()?, image.tenant().clone());
        self.add_template(&names::checkpoint(&tenant, id), image, None, Uuid::now_v7()).await?;
        let step = HistoryStep::AddCheckpoint { id, tenant, machine: record.machine, history: record.history };
        member.propose_with(Some(once), Command::History { node: member.node(), step }).await?;
        Ok(())
    }

    /// Adds a paused machine, or replaces its record.
    ///
    /// # Errors
    /// Fails if the record is invalid, if the data cannot be fetched or stored, or without a quorum.
    pub async fn add_paused(
        &self,
        id: MachineId,
        image: &Arc<StoredImage>,
        record: Secret,
        once: Uuid,
    ) -> Result<(), OperationError> {
        let (member, key) = (self.local.member()?, key_of(image));
        let paused = Paused { image: key.clone(), copies: vec![member.node()], record, taken: None };
        let Some(decoded) = record_of(&paused).ok().filter(|record| record.id == id && record.tenant == key.tenant) else {
            return Err(OperationError::Invalid(format!("the record of paused machine {id} is invalid")));
        };
        let _guard = self.local.lock_machine(id).await;
        let hold = self.store_as(&names::paused(id, &key), image, None).await?;
        if member.read().await?.paused.get(&id).is_some_and(|other| other.image != key) {
            return Err(OperationError::Invalid(format!("machine {id} has run and been paused again meanwhile")));
        }
        let step = PauseStep::Add { copies: paused.copies, record: paused.record };
        hold.record(member.propose(Some(once), Command::Pause { machine: id, image: key.clone(), node: member.node(), step }))
            .await?;
        lock_for_paused(member, &decoded).await;
        self.paused.release(id, &key).await;
        Ok(())
    }

    /// Adds a volume.
    ///
    /// # Errors
    /// Fails if the name is taken, the image is not a volume, the data cannot be fetched or stored, or without a quorum.
    pub async fn add_volume(
        &self,
        name: &FullName,
        image: &Arc<StoredImage>,
        record: VolumeRecord,
        once: Uuid,
    ) -> Result<(), OperationError> {
        let region = image.head().regions.first().filter(|_| image.head().is_volume());
        let size = region.and_then(|region| DiskSize::from_bytes(region.size_bytes()).ok());
        let size = size.ok_or_else(|| OperationError::Invalid(format!("the image of {name} is not a volume")))?;
        let (member, file) = (self.local.member()?, names::volume_version(&key_of(image)));
        let hold = self.store_as(&file, image, None).await?;
        let (digest, data_bytes) = (image.digest(), self.data_bytes(&file));
        let step = VolumeStep::Create { name: name.name.clone(), id: record.id, size, digest, data_bytes, token: record.token };
        hold.record(member.propose(Some(once), Command::Volume { tenant: name.tenant.clone(), node: member.node(), step }))
            .await?;

        // Searching the records costs less than decoding them.
        let text = serde_json::to_string(&digest).expect("a digest serializes to JSON");
        let state = member.read().await.unwrap_or_else(|_| member.consensus.stale());
        for paused in state.paused.values() {
            if paused.record.expose().contains(&text)
                && let Ok(record) = record_of(paused)
            {
                lock_for_paused(member, &record).await;
            }
        }
        Ok(())
    }

    /// Gives this node a copy of an image that the cluster lists under this name. The catalog records the copy.
    ///
    /// # Errors
    /// Fails if the data cannot be fetched or stored.
    pub async fn add_copy(&self, name: &FullName, image: &Arc<StoredImage>) -> Result<(), OperationError> {
        self.store_as(name, image, None).await.map(drop)
    }

    /// Stores and records the versions of volumes that an image has mounted. The cluster keeps them while the result lives, and
    /// afterwards for as long as the image has a name.
    ///
    /// # Errors
    /// Fails outside a cluster, or if a version cannot be fetched or stored.
    pub async fn add_mounted(&self, image: &StoredImage) -> Result<Vec<Arc<Content>>, OperationError> {
        let mut opened = Vec::new();
        for digest in mounted_versions(image.head()) {
            let (member, key) = (self.local.member()?, ImageKey { tenant: image.tenant().clone(), digest });
            let file = names::volume_version(&key);
            let hold = self.files.executor()?.hold(Scope::Copy(file.clone())).await;
            let (volumes, wanted) = (self.local.service().volumes(), key.clone());
            opened.push(blocking(move || volumes.copy(&wanted).and_then(|()| volumes.open(&wanted))).await?);
            let step = CatalogStep::AddVersion(key, self.data_bytes(&file));
            hold.record(member.propose_with(None, Command::Catalog { node: member.node(), step })).await?;
        }
        Ok(opened)
    }

    /// Gives an image a name in the store. When the hold ends, the name is deleted unless the cluster lists it.
    async fn store_as(
        &self,
        name: &FullName,
        image: &Arc<StoredImage>,
        origin: Option<String>,
    ) -> Result<Hold, OperationError> {
        let store = Arc::clone(self.local.store());
        let _mounted = self.add_mounted(image).await?;
        let hold = self.files.executor()?.hold(Scope::Copy(name.clone())).await;
        let (name, image) = (name.clone(), Arc::clone(image));
        blocking(move || {
            let is_incomplete = origin.is_some() && !image.missing()?.is_empty();
            if !is_incomplete {
                image.fetch_missing(None, &mut |_, _| true)?;
            }
            if store.entry(&name).is_some_and(|entry| entry.digest.is_none()) {
                store.remove(&name)?;
            }
            let is_named = store.entry(&name).is_some_and(|entry| entry.digest == Some(image.digest()));
            match origin.filter(|_| is_incomplete) {
                Some(origin) if is_named => image.set_origin(&origin)?,
                Some(origin) => image.save_incomplete_as(&name, &origin)?,
                None if is_named => {}
                None => image.save_as(&name)?,
            }
            Ok(hold)
        })
        .await
    }

    fn data_bytes(&self, file: &FullName) -> u64 {
        self.local.store().entry(file).map_or(0, |entry| entry.data_bytes)
    }
}

/// Gives a paused machine the locks of the volumes that are as it has left them. A machine and its volume are added in either
/// order. After a failure the machine can still be resumed, until another one writes to the volume.
async fn lock_for_paused(member: &Membership, record: &Record) {
    for (given, digest) in &record.written_versions {
        let Some(name) = FullName::parse(given).ok().filter(|name| name.tenant == record.tenant) else { continue };
        let state = member.read().await.unwrap_or_else(|_| member.consensus.stale());
        if state.volumes.get(&name).is_none_or(|volume| volume.digest != *digest || volume.writer.is_some()) {
            continue;
        }

        let step = VolumeStep::Lock { name: name.name, machine: record.id, digest: *digest };
        if let Err(error) = member.propose(None, Command::Volume { tenant: name.tenant, node: member.node(), step }).await {
            tracing::warn!(machine = %record.id, volume = %given, %error, "cannot lock a volume for a paused machine");
        }
    }
}

fn key_of(image: &StoredImage) -> ImageKey {
    ImageKey { tenant: image.tenant().clone(), digest: image.digest() }
}

/// Runs work on the store that may wait for the network, and so takes no slot of the node's queues.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, OperationError> {
    Ok(node::spawn::blocking(work).await?.map_err(NodeError::from)?)
}
