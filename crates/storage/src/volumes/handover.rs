//! Takes the volumes that a machine writes to along when it moves or is paused.
//!
//! ```text
//!  old node          stop ─▶ freeze, which commits ─▶ log: Commit
//!  new node   copy                                                 copy the rest ─▶ take the machine ─▶ log: Relock ─▶ fork
//! ```

use std::sync::{Arc, Weak};
use std::time::Duration;

use api::ErrorCode;
use api::wire::{Terms, VolumeMount};
use catalog::Scope;
use control::catalog::names;
use control::state::{self, ImageKey, VolumeStep};
use membership::OperationError;
use node::NodeError;
use node::settings::Record;
use node::volumes::Volume;
use types::{Digest, FullName, MachineId};

use super::lineage::Lineage;
use super::local::LocalVolumes;
use super::publish::find;

const READ_RETRY_DELAY: Duration = Duration::from_millis(250);

impl LocalVolumes {
    /// Copies the volumes that a machine of another node writes to. Fetches only what the store lacks.
    pub async fn copy_written(&self, terms: &Terms) -> Result<(), OperationError> {
        for (name, _) in written(terms)? {
            let content = self.open_for_reading(&name, super::Writes::Flushed).await?;
            let key = ImageKey { tenant: name.tenant, digest: content.stored().digest() };
            let _hold = self.catalog.hold(Scope::Copy(names::volume_version(&key))).await;
            self.open_content(&key, true).await?;
        }
        Ok(())
    }

    /// Publishes the writes of a machine that is stopped and frozen, and adds the versions to its record.
    pub async fn publish_written(&self, record: &mut Record) -> Result<(), OperationError> {
        self.publish_locked(record.id).await?;
        for (name, mount) in written(&record.terms)? {
            let (volume, _) = find(&*self.member.read().await?, &name)?;
            let committed = self.committed_by(&names::volume_writer(&name.tenant, volume.id, record.id)).await?;
            if committed != Some(volume.digest) || volume.writer.is_none_or(|writer| writer.machine != record.id) {
                return Err(changed(&name, record.id));
            }
            record.written_versions.insert(mount.name.clone(), volume.digest);
        }
        Ok(())
    }

    /// Adds the versions that a stopped and frozen machine has written to its record. Needs no quorum.
    pub async fn note_written(&self, record: &mut Record) -> Result<(), OperationError> {
        for (name, mount) in written(&record.terms)? {
            let (volume, _) = find(&self.member.consensus.stale(), &name)?;
            let committed = self.committed_by(&names::volume_writer(&name.tenant, volume.id, record.id)).await?;
            record.written_versions.insert(mount.name.clone(), committed.ok_or_else(|| changed(&name, record.id))?);
        }
        Ok(())
    }

    /// Publishes the writes of a machine that this node has saved.
    pub async fn publish_saved(&self, record: &Record) -> Result<(), OperationError> {
        self.publish_locked(record.id).await
    }

    /// Publishes all volumes that a machine has locked on this node. Those include any whose detachment has not reached the log.
    /// The caller must have read the log since the machine last took a lock.
    async fn publish_locked(&self, machine: MachineId) -> Result<(), OperationError> {
        let lock = Some(state::Writer { node: self.member.node(), machine });
        let mut names = Vec::new();
        for ((tenant, name), volume) in &self.member.consensus.stale().volumes.named {
            if volume.writer == lock {
                names.push(FullName { tenant: tenant.clone(), name: name.clone() });
            }
        }

        for name in names {
            self.publish(&name).await?;
        }
        Ok(())
    }

    /// Returns the version that the writer with this file has flushed last, unless it is closed.
    async fn committed_by(&self, file: &FullName) -> Result<Option<Digest>, NodeError> {
        let writer = self.writers.lock().get(file).and_then(Weak::upgrade);
        self.on_store(move |_| Ok(writer.and_then(|writer| writer.digest()))).await
    }

    /// Keeps a machine's writes unpublished, and its locks in place, until the result is dropped.
    #[must_use]
    pub fn begin_arrival(&self, machine: MachineId) -> Arc<MachineId> {
        let guard = Arc::new(machine);
        let mut arriving = self.arriving.lock();
        arriving.retain(|other| other.strong_count() > 0);
        arriving.push(Arc::downgrade(&guard));
        guard
    }

    pub(super) fn is_arriving(&self, machine: MachineId) -> bool {
        self.arriving.lock().iter().any(|other| other.upgrade().is_some_and(|other| *other == machine))
    }

    /// Locks and opens the volumes of a moving or paused machine that this node has taken.
    pub async fn reopen_written(&self, record: &Record) -> Result<Vec<Volume>, OperationError> {
        let mut volumes = Vec::new();
        for (name, mount) in written(&record.terms)? {
            volumes.push(self.reopen(&name, mount, record).await?);
        }
        Ok(volumes)
    }

    async fn reopen(&self, name: &FullName, wanted: &VolumeMount, record: &Record) -> Result<Volume, OperationError> {
        let (volume, _) = find(&*self.member.read().await?, name)?;
        let digest = volume.digest;
        // The lock may have ended with a revoked node, or a restore. The guest's caches would corrupt any other version.
        if record.written_versions.get(&wanted.name) != Some(&digest) {
            return Err(changed(name, record.id));
        }
        let content = self.open_copy(name, digest).await?;
        self.settle_displaced().await?;

        let _publishing = self.publishing.lock().await;
        let file = names::volume_writer(&name.tenant, volume.id, record.id);
        // A file from an earlier stay or a failed attempt would be published as the newest version.
        self.remove_writer(file.clone()).await?;
        let reopened = self.add_writer(name, &wanted.path, file, &content);
        self.propose(&name.tenant, VolumeStep::Relock { name: name.name.clone(), machine: record.id, digest }).await?;
        self.write_lineage(Lineage::begin(self.store(), &self.member, name, &volume, record.id)).await;
        Ok(reopened)
    }

    /// Checks that a resumed machine has its locks. Another node may have taken them while this one was considered lost.
    pub async fn check_locked(&self, record: &Record) -> Result<(), OperationError> {
        for (name, _) in written(&record.terms)? {
            let state = loop {
                match self.member.read().await {
                    Ok(state) => break state,
                    // Giving up would kill a machine that most likely has its locks.
                    Err(error) => {
                        tracing::warn!(machine = %record.id, volume = %name, %error, "cannot check a volume's lock; will retry")
                    }
                }
                tokio::time::sleep(READ_RETRY_DELAY).await;
            };
            if find(&state, &name)?.0.writer.is_none_or(|writer| writer.machine != record.id) {
                return Err(changed(&name, record.id));
            }
        }
        Ok(())
    }

    /// Frees the files of a machine that has left this node. After a failure, they stay until its locks end.
    pub async fn forget_written(&self, machine: MachineId, terms: &Terms) {
        for (name, _) in written(terms).unwrap_or_default() {
            let Ok((volume, _)) = find(&self.member.consensus.stale(), &name) else { continue };
            if let Err(error) = self.remove_writer(names::volume_writer(&name.tenant, volume.id, machine)).await {
                tracing::warn!(volume = %name, %machine, %error, "cannot remove the file of a writer that has left");
            }
        }
    }
}

/// Returns the mounts of the volumes that a machine writes to, each with the volume's name.
pub(super) fn written(terms: &Terms) -> Result<Vec<(FullName, &VolumeMount)>, NodeError> {
    terms.volumes.iter().filter(|mount| mount.is_persistent()).map(|mount| Ok((FullName::parse(&mount.name)?, mount))).collect()
}

fn changed(name: &FullName, machine: MachineId) -> OperationError {
    let message = format!("volume {name} has changed since machine {machine} wrote to it");
    OperationError::new(
        ErrorCode::Refused,
        message,
        "mount the volume in a new machine; `farfork volume ls` also lists writes that were recovered",
    )
}
