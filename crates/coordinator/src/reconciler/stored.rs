//! Measures this node's free disk space for the cluster.

use std::time::Duration;

use tokio::time::Instant;

use super::Reconciler;

/// Minimum interval between two measurements of the store's free space.
const FREE_SPACE_INTERVAL: Duration = Duration::from_secs(5);
/// The free space is reported again when it has changed by 1/`FREE_SPACE_SHARE`. Each report is an entry in the Raft log.
const FREE_SPACE_SHARE: u64 = 4;

impl Reconciler {
    /// Returns the store's free space in bytes, as it should be reported. The value changes rarely.
    pub(super) async fn reported_free_bytes(&self) -> Option<u64> {
        let last = self.lock().free_space;
        let reported = last.map(|(bytes, _)| bytes);
        if last.is_some_and(|(_, measured)| measured.elapsed() < FREE_SPACE_INTERVAL) {
            return reported;
        }
        let measuring = self.host.run_read_only(|service| Ok(service.images().store().free_bytes().ok()));
        let Ok(Some(free)) = measuring.await else { return reported };
        let bytes = reported.filter(|reported| reported.abs_diff(free) <= reported / FREE_SPACE_SHARE).unwrap_or(free);
        self.lock().free_space = Some((bytes, Instant::now()));
        Some(bytes)
    }
}
