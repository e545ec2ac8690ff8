//! Verifies and places prefetched extents on blocking threads. That takes longer than receiving them, and page faults would wait
//! for it on the pager's thread.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use pages::client::ReceivedExtent;
use pages::transfer::{ExtentId, RequestId, Urgency};
use pages::wire::Content;
use tokio::sync::oneshot;
use vm::HostImage;
use vm::host_image::Published;

use super::base::Originals;
use super::fetch::Fetch;
use super::request::apply_patch;

/// Number of extents that a thread gets at once.
const BATCH: usize = 16;
/// Requests for fewer extents are not worth waking a thread.
const REQUEST_EXTENTS_MIN: usize = 8;
/// Maximum time that a batch waits for a thread. The pager's thread then places it, so that a stalled disk stops the requests
/// instead of filling the memory with responses.
const THREAD_TIMEOUT: Duration = Duration::from_millis(500);

/// The extents of one response on their way to the blocking threads.
pub(super) struct Placement {
    fetch: Rc<Fetch>,
    request: RequestId,
    urgency: Urgency,
    base: Option<Arc<Originals>>,
    batch: Vec<ReceivedExtent>,
    /// Each batch in progress sends the extents that it has not published.
    started: Vec<oneshot::Receiver<Vec<ReceivedExtent>>>,
}

impl Placement {
    pub(super) fn new(fetch: &Rc<Fetch>, request: RequestId, urgency: Urgency, base: Option<Arc<Originals>>) -> Self {
        Self { fetch: Rc::clone(fetch), request, urgency, base, batch: Vec::new(), started: Vec::new() }
    }

    pub(super) fn push(&mut self, response: ReceivedExtent) {
        let now = self.fetch.shared.now();
        self.fetch.state.borrow_mut().transfer.received(now, self.request);

        self.batch.push(response);
        if self.batch.len() == BATCH {
            self.start_batch();
        }
    }

    /// Waits for all batches. Returns the extents that were not published, and are still to be reported.
    pub(super) async fn finish(mut self) -> Vec<ReceivedExtent> {
        if !self.batch.is_empty() {
            self.start_batch();
        }

        let mut unpublished = Vec::new();
        for batch in self.started {
            unpublished.extend(batch.await.unwrap_or_default());
        }
        unpublished
    }

    fn start_batch(&mut self) {
        let (sender, receiver) = oneshot::channel();
        self.started.push(receiver);

        // A batch has its own task, because the extents that it places must be reported even if the request is cancelled.
        let batch = std::mem::take(&mut self.batch);
        let placing = Rc::clone(&self.fetch).place_batch(self.request, self.urgency, batch, self.base.clone());
        self.fetch.tasks.spawn(async move { drop(sender.send(placing.await)) });
    }
}

impl Fetch {
    /// Whether the extents of a request are to be published by a [`Placement`].
    pub(super) fn defers_placement(&self, urgency: Urgency, extents: &[ExtentId]) -> bool {
        let has_disk = extents.iter().any(|id| self.host_image.is_disk(usize::from(id.region)));

        // A limit on resident memory is enforced after each extent, which only the pager's thread can do.
        let is_limited = self.shared.settings.host_image_bytes.is_some();
        urgency != Urgency::Demand && (has_disk || (extents.len() >= REQUEST_EXTENTS_MIN && !is_limited))
    }

    /// Publishes extents on a blocking thread, and reports them. Returns those that were not published.
    async fn place_batch(
        self: Rc<Self>,
        request: RequestId,
        urgency: Urgency,
        batch: Vec<ReceivedExtent>,
        base: Option<Arc<Originals>>,
    ) -> Vec<ReceivedExtent> {
        let Ok(Ok(permit)) = tokio::time::timeout(THREAD_TIMEOUT, self.shared.placers.acquire()).await else { return batch };
        let host_image = Arc::clone(&self.host_image);
        let placing = tokio::task::spawn_blocking(move || publish_all(&host_image, batch, base.as_deref()));
        let outcomes = placing.await.unwrap_or_else(|error| std::panic::resume_unwind(Box::new(error.to_string())));
        drop(permit);

        let mut unpublished = Vec::new();
        for (response, published) in outcomes {
            // A demand may have fetched the same extent, which may then have been evicted.
            if published.is_some() && self.host_image.has(usize::from(response.id.region), response.id.extent) {
                drop(self.report(request, urgency, response, self.shared.now(), Ok(published)));
            } else {
                unpublished.push(response);
            }
        }
        unpublished
    }
}

/// Applies the patches, and publishes the extents. Returns each with its timings, or with `None` if it was not published.
fn publish_all(
    host_image: &HostImage,
    batch: Vec<ReceivedExtent>,
    base: Option<&Originals>,
) -> Vec<(ReceivedExtent, Option<Published>)> {
    let mut outcomes = Vec::with_capacity(batch.len());
    for response in batch {
        let response = apply_patch(response, base);
        let region = usize::from(response.id.region);
        let published = match &response.content {
            Content::Data(bytes) => host_image.publish(region, response.id.extent, bytes).ok(),
            Content::Zero => host_image.publish_zeros(region, response.id.extent).ok(),
            Content::Absent | Content::Patch(_) => None,
        };
        outcomes.push((response, published));
    }
    outcomes
}
