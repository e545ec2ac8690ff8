//! Keeps the versions of volumes for as long as they are needed, on enough nodes, and no longer.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use control::State;
use control::state::{ImageKey, VolumeStep};
use node::volumes::version_file;
use types::FullName;

use super::{VolumeError, Volumes};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before a copy is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Time for which a file is kept that the cluster has never listed, since it may be about to.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(120);

impl Volumes {
    /// Tells the cluster which versions this node uses, until the runtime shuts down.
    pub(super) async fn report_use(self: Arc<Self>) {
        let mut had_versions = false;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            had_versions |= !self.member.consensus.stale().volumes.versions.is_empty();
            if had_versions && let Err(error) = self.report_changes().await {
                tracing::debug!(%error, "cannot report the volumes in use; will retry");
            }
        }
    }

    async fn report_changes(&self) -> Result<(), VolumeError> {
        let used = || self.host.work(node::Service::used_volumes);
        let changes = |used: &std::collections::BTreeSet<ImageKey>, is_used: bool| -> Vec<ImageKey> {
            let state = self.member.consensus.stale();
            let versions = state.volumes.versions.iter().filter(|(key, _)| used.contains(key) == is_used);
            versions.filter(|(_, of)| of.users.contains(&self.member.node()) != is_used).map(|(key, _)| key.clone()).collect()
        };
        let before = used().await?;
        for key in changes(&before, true) {
            self.propose(&key.tenant, VolumeStep::Uses(key.digest, true)).await?;
        }
        if !changes(&before, false).is_empty()
            && let Ok(_exclusive) = self.opening.try_write()
        {
            for key in changes(&used().await?, false) {
                self.propose(&key.tenant, VolumeStep::Uses(key.digest, false)).await?;
            }
        }
        Ok(())
    }

    /// Makes and repairs this node's copies, and deletes obsolete files, until the runtime shuts down.
    pub(super) async fn maintain_copies(self: Arc<Self>) {
        let Some(volumes) = self.host.service().volumes() else { return };
        let mut failed: HashMap<ImageKey, Instant> = HashMap::new();
        // The time from which each file may be deleted if the cluster does not list it. The proposals of an earlier process
        // precede this one's registration, so its files need not wait.
        let mut deadlines: HashMap<FullName, Instant> =
            volumes.files().into_iter().map(|entry| (entry.name, Instant::now())).collect();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let (state, node, now) = (self.member.consensus.stale(), self.member.node(), Instant::now());
            if !self.member.is_registered(&state) {
                continue;
            }
            deadlines.extend(self.listed.lock().drain(..).map(|file| (file, now)));
            let is_intact = |key: &ImageKey| {
                volumes.store().entry(&version_file(key)).is_some_and(|entry| entry.digest.is_some())
                    && volumes.store().damage(&key.tenant, key.digest).is_none()
            };
            let broken =
                state.volumes.versions.iter().filter(|(key, version)| version.copies.contains(&node) && !is_intact(key));
            failed.retain(|_, at| at.elapsed() < RETRY_DELAY);
            let due = state.versions_to_copy(node).into_iter().chain(broken.map(|(key, _)| key.clone()));
            let (due, needed): (Vec<_>, _) = (due.filter(|key| !failed.contains_key(key)).collect(), self.needed_files(&state));
            drop(state);
            for key in due {
                deadlines.insert(version_file(&key), now);
                if let Err(error) = self.copy(&key).await {
                    tracing::warn!(version = %key, %error, "cannot store a copy of a volume; will retry");
                    failed.insert(key, Instant::now());
                }
            }
            let deadline = |file: &FullName| {
                if needed.contains(file) { now } else { *deadlines.get(file).unwrap_or(&(now + ORPHAN_TIMEOUT)) }
            };
            deadlines = volumes.files().into_iter().map(|entry| (entry.name.clone(), deadline(&entry.name))).collect();
            let obsolete = deadlines.iter().filter(|(file, deadline)| **deadline <= now && !needed.contains(file));
            if let Err(error) = self.delete(obsolete.map(|(file, _)| file.clone()).collect()).await {
                tracing::debug!(%error, "cannot delete obsolete files of volumes; will retry");
            }
        }
    }

    async fn copy(&self, key: &ImageKey) -> Result<(), VolumeError> {
        let copied = key.clone();
        self.on_store(move |volumes| volumes.copy(&copied)).await?;
        Ok(self.propose(&key.tenant, VolumeStep::Copied(key.digest)).await?)
    }

    /// Deletes those of these files that a linearizable read does not list.
    async fn delete(&self, mut files: Vec<FullName>) -> Result<(), VolumeError> {
        if files.is_empty() {
            return Ok(());
        }
        let _publishing = self.publishing.lock().await;
        let state = self.member.read().await?;
        let (needed, locked) = (self.needed_files(&state), self.locked(&state));
        files.retain(|file| !needed.contains(file) && !self.is_writing(file));
        let deleting = self.on_store(move |volumes| {
            // A writer's version may have been proposed with an unknown outcome.
            let digest_of = |file: &FullName| volumes.store().entry(file)?.digest;
            let flushed: HashSet<_> = locked.keys().filter_map(digest_of).collect();
            files.retain(|file| digest_of(file).is_none_or(|digest| !flushed.contains(&digest)));
            files.iter().try_for_each(|file| volumes.store().remove(file))
        });
        Ok(deleting.await?)
    }

    fn needed_files(&self, state: &State) -> HashSet<FullName> {
        state.volumes.versions.keys().map(version_file).chain(self.locked(state).into_keys()).collect()
    }
}
