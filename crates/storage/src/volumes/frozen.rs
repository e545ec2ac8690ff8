//! Records the versions at which writers were frozen. Branches, snapshots and checkpoints have mounted them, while their volumes
//! go on from there.
//!
//! A task records each version right after its freeze. Only an image that other nodes are about to use waits for that.

use std::sync::Arc;
use std::time::Duration;

use catalog::Scope;
use control::catalog::names;
use control::state::VolumeStep;
use membership::OperationError;
use types::{Digest, Tenant};

use super::local::LocalVolumes;

const RETRY_DELAY: Duration = Duration::from_secs(1);

impl LocalVolumes {
    /// Makes sure that the cluster knows those of these versions at which this node has frozen a writer.
    pub async fn record_frozen(&self, tenant: &Tenant, digests: &[Digest]) -> Result<(), OperationError> {
        if digests.is_empty() {
            return Ok(());
        }

        let _one_at_a_time = self.recording.lock().await;
        let volumes = self.host.service().volumes();
        for version in volumes.frozen() {
            let key = version.key();
            if key.tenant != *tenant || !digests.contains(&key.digest) {
                continue;
            }

            // A report that the version is no longer used must not follow its entry.
            let _opening = self.opening.read().await;
            let hold = self.catalog.hold(Scope::Copy(names::volume_version(&key))).await;
            let name = version.volume.clone();
            let data_bytes = self.on_store(move |volumes| volumes.name_frozen(&version)).await?;
            hold.record(self.propose(tenant, VolumeStep::Keep { name, digest: key.digest, data_bytes })).await?;
            volumes.mark_recorded(&key);
        }
        Ok(())
    }

    /// Records the versions of all frozen writers, until the runtime shuts down.
    pub(super) async fn record_after_freezes(self: Arc<Self>) {
        let volumes = self.host.service().volumes();
        loop {
            let mut has_failed = false;
            for version in volumes.frozen() {
                let key = version.key();
                if let Err(error) = self.record_frozen(&key.tenant, &[key.digest]).await {
                    tracing::warn!(volume = %version.volume, %error, "cannot record the version of a frozen writer; will retry");
                    has_failed = true;
                }
            }

            if has_failed {
                tokio::time::sleep(RETRY_DELAY).await;
            } else {
                volumes.until_frozen().await;
            }
        }
    }
}
