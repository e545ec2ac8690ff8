//! Tells the cluster which versions of volumes this node's machines and images have mounted. That keeps those versions alive.

use std::sync::Arc;
use std::time::Duration;

use control::state::{ImageKey, VolumeStep};
use membership::OperationError;

use super::local::LocalVolumes;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl LocalVolumes {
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

    async fn report_changes(&self) -> Result<(), OperationError> {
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
}
