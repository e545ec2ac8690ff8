//! Requests extents from the nodes that hold an image. Each received extent is verified, written to the image's memory, and
//! reported to the `Transfer` state machine.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use pages::client::{LinkError, ReceivedExtent};
use pages::transfer::{Arrival, ExtentId, RequestId, SourceId, Urgency};
use pages::wire::{Content, ExtentsRequest, Wanted};
use vm::host_image::{PublishError, Published};

use super::super::metrics::{self, PageBytes};
use super::base::Originals;
use super::fetch::Fetch;
use super::place::Placement;

impl Fetch {
    pub(super) fn send(self: &Rc<Self>, request: RequestId, source: SourceId, extents: Vec<ExtentId>, urgency: Urgency) {
        let target = {
            let state = self.state.borrow();
            let stats = state.transfer.sources().find(|(id, _)| *id == source);
            let may_compress = stats.is_some_and(|(_, stats)| super::source::may_compress(&stats));
            let spreads = urgency == Urgency::Stream && stats.is_some_and(|(_, stats)| super::source::should_spread(&stats));
            let flow = if spreads { request.0 } else { 0 };
            let source = state.sources.get(&source);
            let base = state.base.clone();
            source.and_then(|source| Some((source.link.on_flow(flow), source.lease.clone()?, may_compress, base)))
        };
        let wanted = Wanted::new(extents.clone());
        let (Some((link, lease, may_compress, base)), Ok(wanted)) = (target, wanted) else {
            let now = self.shared.now();
            return self.state.borrow_mut().transfer.ended(now, request);
        };

        // Networks with jumbo frames are rarely as slow as 1 Gbit/s.
        if urgency == Urgency::Stream && link.has_jumbo_packets() {
            self.state.borrow_mut().transfer.expect_fast_link(source);
        }

        let extents_request = ExtentsRequest { lease, image: self.key.1, urgency, extents: wanted, may_compress };
        if urgency == Urgency::Demand {
            let mut state = self.state.borrow_mut();
            for id in &extents {
                match state.pending_faults.get_mut(id) {
                    Some(fault) if fault.was_sent => metrics::hedged(),
                    Some(fault) => {
                        let now = self.shared.now();
                        fault.stages.queue = now.saturating_sub(fault.since);
                        (fault.since, fault.was_sent) = (now, true);
                    }
                    None => {}
                }
            }
        }
        let this = Rc::clone(self);
        let timeout = self.shared.settings.deadline;
        let is_deferred = self.defers_placement(urgency, &extents);
        let task = self.tasks.spawn(async move {
            let mut pending = this.pending_among(extents.iter().copied());
            if urgency == Urgency::Stream {
                // No child waits, and only extents with a known digest can be placed on other threads.
                this.request_digests(&std::mem::take(&mut pending)).await;
            }

            let base = base.originals(extents).await.map(Arc::new);
            let base_digest = base.as_deref().and_then(Originals::digest);
            let mut placement = Placement::new(&this, request, urgency, base.clone());
            let mut unknown: Vec<ReceivedExtent> = Vec::new();

            let each = |response: ReceivedExtent| {
                if is_deferred {
                    placement.push(response);
                } else {
                    unknown.extend(this.arrived(request, urgency, apply_patch(response, base.as_deref())));
                }
            };
            let receiving = link.extents_or_patches(&extents_request, base_digest, timeout, each);
            let (ended, ()) = futures_util::future::join(receiving, this.request_digests(&pending)).await;

            // Failures are handled on this thread, by trying those extents again.
            for response in placement.finish().await {
                unknown.extend(this.arrived(request, urgency, apply_patch(response, base.as_deref())));
            }

            // Process the extents that could not be verified on arrival, because their digests were not known yet.
            for response in unknown {
                this.learn_digest(response.id.region, response.id.extent).await;
                drop(this.arrived(request, urgency, response));
            }
            this.ended(request, source, ended);
        });
        self.state.borrow_mut().requests.insert(request, task);
    }

    /// Handles a received extent. Returns the response to the caller if the extent's digest is not known yet.
    fn arrived(self: &Rc<Self>, request: RequestId, urgency: Urgency, response: ReceivedExtent) -> Option<ReceivedExtent> {
        let id = response.id;
        let began = self.shared.now();
        let published = match &response.content {
            Content::Absent | Content::Patch(_) => Ok(None),
            Content::Zero => self.publish(id, None).map(Some),
            Content::Data(bytes) => self.publish(id, Some(bytes)).map(Some),
        };
        self.report(request, urgency, response, began, published)
    }

    /// Handles the outcome of publishing a received extent, which started at `began`. `Ok(None)` means that the extent is absent.
    /// Returns the response to the caller if the extent's digest is not known yet.
    pub(super) fn report(
        self: &Rc<Self>,
        request: RequestId,
        urgency: Urgency,
        response: ReceivedExtent,
        began: Duration,
        published: Result<Option<Published>, PublishError>,
    ) -> Option<ReceivedExtent> {
        let id = response.id;
        let wire_bytes = u32::try_from(response.wire_bytes).unwrap_or(u32::MAX);
        let arrival = match published {
            Ok(Some(published)) => {
                if let Some(fault) = self.state.borrow_mut().pending_faults.get_mut(&id) {
                    fault.stages.wire = began.saturating_sub(fault.since);
                    (fault.stages.verify, fault.stages.publish) = (published.verify, published.place);
                    fault.since = self.shared.now();
                }
                metrics::page_bytes(page_bytes(urgency), u64::from(wire_bytes));
                Arrival::Published { wire_bytes }
            }
            Ok(None) => Arrival::Absent,
            Err(PublishError::NoDigest { .. }) => return Some(response),
            Err(error @ PublishError::Wrong { .. }) => {
                tracing::warn!(image = %self.key.1, %error, "holder sent corrupt data");
                Arrival::Wrong
            }
            Err(error @ PublishError::Poisoned(_)) => {
                // Aborts all tasks of the fetch, including this one.
                self.abort(&error);
                return None;
            }
            Err(error @ PublishError::Store(_)) => {
                // Streaming would fetch the same extents again and again. It resumes when the store has space.
                let mut state = self.state.borrow_mut();
                state.transfer.stream(began, false);
                if state.store_error.replace(error.to_string()).is_none() {
                    tracing::warn!(image = %self.key.1, %error, "cannot keep a fetched extent");
                }
                Arrival::Absent
            }
            Err(error) => {
                tracing::warn!(image = %self.key.1, %error, "cannot publish an extent");
                Arrival::Absent
            }
        };
        {
            let mut state = self.state.borrow_mut();
            state.wire_bytes += u64::from(wire_bytes);
            let now = self.shared.now();
            if state.transfer.arrived(now, request, id, arrival) == pages::transfer::ResponseMatch::Stale {
                tracing::debug!(image = %self.key.1, %id, "received an extent for a stale request");
            }
            if matches!(arrival, Arrival::Published { .. }) && !self.host_image.is_disk(usize::from(id.region)) {
                state.published.push_back(id);
            }
        }
        self.enforce_budget();
        self.pump();
        None
    }

    fn publish(&self, id: ExtentId, bytes: Option<&[u8]>) -> Result<Published, PublishError> {
        let region = usize::from(id.region);
        let publish = || match bytes {
            Some(bytes) => self.host_image.publish(region, id.extent, bytes),
            None => self.host_image.publish_zeros(region, id.extent),
        };
        match publish() {
            Err(PublishError::NoMemory { .. }) if self.make_room() => publish(),
            published => published,
        }
    }

    fn ended(self: &Rc<Self>, request: RequestId, source: SourceId, ended: Result<(), LinkError>) {
        if let Err(error) = &ended {
            tracing::debug!(image = %self.key.1, %request, %error, "extent request failed");
            self.source_failed(source, error);
        }
        let mut state = self.state.borrow_mut();
        state.requests.remove(&request);
        let now = self.shared.now();
        state.transfer.ended(now, request);
        drop(state);
        self.pump();
    }
}

/// Turns a patch into the extent's data, which is then verified like any other. A patch that cannot be applied is kept, and
/// counts as an absent extent.
pub(super) fn apply_patch(mut response: ReceivedExtent, base: Option<&Originals>) -> ReceivedExtent {
    if let Content::Patch(patch) = &response.content
        && let Some(mut bytes) = base.and_then(|base| base.get(response.id))
    {
        patch.apply(&mut bytes);
        response.content = Content::Data(Vec::from(bytes as Box<[u8]>).into());
    }
    response
}

fn page_bytes(urgency: Urgency) -> PageBytes {
    match urgency {
        Urgency::Demand => PageBytes::Demand,
        Urgency::Replay => PageBytes::Replay,
        Urgency::Stream => PageBytes::Stream,
    }
}
