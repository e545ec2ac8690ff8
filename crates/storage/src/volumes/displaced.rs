//! The volumes of machines that survive their node (docs/design/survival.md).
//!
//! ```text
//!  save       freeze, which commits ─▶ log: Keep ─▶ the standby copies the version ─▶ log: Keep
//!  recovery   log: Promote returns the volume to that version ─▶ the old node keeps later flushes as a new volume ─▶ log: Settle
//! ```

use std::sync::Weak;

use catalog::Scope;
use control::State;
use control::catalog::names;
use control::state::{Displaced, ImageKey, VolumeStep};
use membership::OperationError;
use node::settings::Record;
use types::{FullName, NodeId};

use super::local::LocalVolumes;
use super::rejoin::keep_as_volume;

/// Returns the volumes that a saved machine writes to, each with its version in the save.
#[must_use]
pub fn saved_versions(record: &Record) -> Vec<(FullName, ImageKey)> {
    let key = |digest| ImageKey { tenant: record.tenant.clone(), digest };
    record.written_versions.iter().filter_map(|(name, digest)| Some((FullName::parse(name).ok()?, key(*digest)))).collect()
}

impl LocalVolumes {
    /// Lets a standby copy the versions at which this node has just frozen a writer. Needs no quorum if it has them.
    ///
    /// # Errors
    /// Fails without a quorum, or if the store cannot be written.
    pub async fn offer_saved(&self, record: &Record, standby: NodeId) -> Result<(), OperationError> {
        let state = self.member.consensus.stale();
        let new = saved_versions(record).into_iter().filter(|(_, key)| !is_kept_by(&state, key, standby));
        self.record_frozen(&record.tenant, &Vec::from_iter(new.map(|(_, key)| key.digest))).await
    }

    /// Copies the versions in the save of another node's machine. The image of the save then keeps them in use.
    ///
    /// # Errors
    /// Fails without a quorum, or if a version cannot be copied.
    pub async fn copy_saved(&self, record: &Record) -> Result<(), OperationError> {
        for (name, key) in saved_versions(record) {
            // A report that the version is no longer used must not follow its entry.
            let _opening = self.opening.read().await;
            if is_kept_by(&self.member.consensus.stale(), &key, self.member.node()) {
                continue;
            }

            let file = names::volume_version(&key);
            let hold = self.catalog.hold(Scope::Copy(file.clone())).await;
            self.open_content(&key, true).await?;

            let data_bytes = self.store().entry(&file).map_or(0, |entry| entry.data_bytes);
            hold.record(self.propose(&key.tenant, VolumeStep::Keep { name: name.name, digest: key.digest, data_bytes }))
                .await?;
        }
        Ok(())
    }

    /// Keeps the flushes that recoveries have undone as new volumes, and removes the files of those writers. This must precede
    /// every new writer on this node, which may have the same file.
    pub(super) async fn settle_displaced(&self) -> Result<(), OperationError> {
        if self.displaced_in(&self.member.consensus.stale()).is_empty() {
            return Ok(());
        }

        // The replica may still have an entry whose file belongs to a new writer.
        let _one_at_a_time = self.recovering.lock().await;
        for Displaced { machine, volume, name, version, published, .. } in self.displaced_in(&*self.member.read().await?) {
            let file = names::volume_writer(&version.tenant, volume, machine);

            // The suspended copy of the machine may still have the file open.
            let writer = self.writers.lock().get(&file).and_then(Weak::upgrade);
            let closing = self.on_store(move |_| {
                writer.iter().for_each(|writer| writer.close());
                Ok(())
            });
            closing.await?;

            // A writer without a file has flushed nothing. If it began at another version than the save has, it began after the save.
            let base = names::volume_version(&ImageKey { tenant: version.tenant.clone(), digest: published });
            let last = self.store().entry(&file).or_else(|| self.store().entry(&base));
            if let Some(later) = last.filter(|entry| entry.digest != Some(version.digest)) {
                keep_as_volume(self, FullName { tenant: version.tenant.clone(), name }, later).await?;
            }
            self.remove_writer(file).await?;
            self.propose(&version.tenant, VolumeStep::Settle { volume, machine }).await?;
        }
        Ok(())
    }

    fn displaced_in(&self, state: &State) -> Vec<Displaced> {
        state.volumes.displaced.iter().filter(|displaced| displaced.node == self.member.node()).cloned().collect()
    }
}

fn is_kept_by(state: &State, key: &ImageKey, node: NodeId) -> bool {
    state.volumes.versions.get(key).is_some_and(|version| version.copies.contains(&node) && version.users.contains(&node))
}
