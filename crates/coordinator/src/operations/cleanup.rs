//! Frees unused images that are not registered with the cluster, and spare copies of those that are.

use std::sync::Arc;
use std::time::{Duration, Instant};

use control::catalog::Catalog;
use control::leader::UNNEEDED_TIMEOUT;
use control::state::ImageKey;

use super::Operations;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long an unused image is kept when the node is short of memory or disk space.
const SHORTAGE_GRACE: Duration = Duration::from_secs(3);

impl Operations {
    /// Frees images left over from forks and branches, until the runtime shuts down. Images that are registered with the
    /// cluster are released by the leader. Only if the store is short of space does this node drop those that it merely caches;
    /// the reconciler then reports them as gone.
    pub(super) async fn free_unused_images(self) {
        let Ok(member) = self.member() else { return };
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let member = Arc::clone(member);
            let freeing = self.host().work(move |service| {
                let state = member.consensus.stale();
                let (catalog, own) = (Catalog::of(&state), member.node());
                let is_disk_short = service.images().store().is_some_and(|store| store.is_short_of_space());
                let is_kept = |key: &ImageKey| {
                    let is_held = state.images.get(key).is_some_and(|image| image.holders.contains_key(&own));
                    member.claims.contains(key) || is_held && !(is_disk_short && catalog.is_spare(key, own))
                };
                let is_short = is_disk_short || service.machines().memory_use().is_tight();
                service.images().free_unused(Instant::now(), if is_short { SHORTAGE_GRACE } else { UNNEEDED_TIMEOUT }, is_kept)
            });
            if let Err(error) = freeing.await {
                tracing::debug!(%error, "cannot free unused images");
            }
        }
    }
}
