//! Fetches the digests of the extents that a provisional manifest lists as pending.
//!
//! Nothing vouches for these digests but the node that sent the head, which has frozen the image. No other source is asked.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use pages::client::LinkError;
use pages::transfer::ExtentId;
use pages::wire::RefusalCode;
use types::{ExtentIndex, HashPage, Reason};

use super::fetch::Fetch;

/// Maximum number of concurrent requests, each for the pending extents of one hash page.
const REQUESTS_IN_FLIGHT: usize = 8;
const RETRY_DELAY: Duration = Duration::from_millis(50);

impl Fetch {
    /// Returns those of `extents` that are pending.
    pub(super) fn pending_among(&self, extents: impl Iterator<Item = ExtentId>) -> Vec<ExtentId> {
        extents.filter(|id| self.host_image.is_pending(usize::from(id.region), id.extent)).collect()
    }

    /// Resolves all pending extents, which gives the image its ordinary digest. All hash pages must have arrived.
    pub(super) async fn resolve_all(self: &Rc<Self>) {
        if !self.host_image.is_provisional() {
            return;
        }

        let mut batches = Vec::new();
        for (region, of) in (0u8..).zip(&self.host_image.head().regions) {
            for page in 0..of.hash_pages.len() {
                let first = HashPage::first_extent(page).0;
                let extents = (first..first + of.page_len(page)).map(|extent| ExtentId { region, extent: ExtentIndex(extent) });
                batches.push(self.pending_among(extents));
            }
        }
        batches.retain(|batch| !batch.is_empty());

        // The largest request goes alone, because it occupies a thread of the source until the image is hashed.
        batches.sort_by_key(Vec::len);
        if let Some(largest) = batches.pop() {
            self.resolve(&largest).await;
        }
        for batches in batches.chunks(REQUESTS_IN_FLIGHT) {
            futures_util::future::join_all(batches.iter().map(|batch| self.resolve(batch))).await;
        }

        let image = Arc::clone(&self.image);
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || image.manifest()).await {
            tracing::warn!(image = %self.key.1, %error, "cannot make the manifest of a provisional image");
        }
    }

    /// Waits until none of these extents is pending.
    pub(super) async fn resolve(self: &Rc<Self>, extents: &[ExtentId]) {
        let mut pending = self.pending_among(extents.iter().copied());
        loop {
            self.request_digests(&pending).await;

            pending = self.pending_among(pending.into_iter());
            if pending.is_empty() {
                return;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Requests the digests of pending extents once.
    pub(super) async fn request_digests(self: &Rc<Self>, extents: &[ExtentId]) {
        let Some(id) = self.head_source.get().filter(|_| !extents.is_empty()) else { return };
        let source = self.state.borrow().sources.get(&id).and_then(|source| Some((source.link.clone(), source.lease.clone()?)));
        let Some((link, lease)) = source else { return };

        match link.digests(&lease, self.key.1, extents, self.shared.settings.deadline).await {
            Ok(digests) => {
                for (extent, digest) in extents.iter().zip(digests) {
                    self.host_image.resolve(usize::from(extent.region), extent.extent, digest);
                }
            }
            // The source could not copy the memory from its machine, so the image will never be complete.
            Err(LinkError::Refused(refusal)) if refusal.code == RefusalCode::Failed => {
                let detail = format!("{} cannot complete image {}: {}", link.address(), self.key.1, refusal.message());
                tracing::warn!(detail, "a provisional image is lost");
                self.host_image.fail(vm::Ended { reason: Reason::PageSourceLost, detail });
                self.close();
            }
            Err(error) => {
                tracing::debug!(image = %self.key.1, source = %link.address(), %error, "digest request failed");
                self.source_failed(id, &error);
            }
        }
    }
}
