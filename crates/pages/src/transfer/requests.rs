//! Tracks each request from its `Send` command until its last response.
//!
//! ```text
//!           Send                response for each extent
//! unsent ─────────▶ in flight ─────────────────────────▶ over
//!                       ├── ended early, stalled, source gone ──▶ over; the rest is requested elsewhere
//!                       └── none of its extents is needed ──▶ over, `Cancel`
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Command, ExtentId, RequestId, SourceId, Timer, Transfer, Urgency};

/// All requests in flight.
#[derive(Clone, Debug, Default)]
pub(super) struct Requests {
    in_flight: BTreeMap<RequestId, Request>,
    sent: u64,
}

#[derive(Clone, Debug)]
struct Request {
    source: SourceId,
    urgency: Urgency,
    /// The extents still awaited, in request order. Never empty.
    awaited: Vec<ExtentId>,
    sent: Duration,
    /// When the last response arrived or, before the first, when the request was sent.
    progress: Duration,
    has_response: bool,
    /// When the first extent was received, if that was reported before its verification.
    received: Option<Duration>,
    timer: Duration,
}

/// The outstanding request for one extent.
pub(super) struct Pending {
    pub(super) source: SourceId,
    pub(super) urgency: Urgency,
    pub(super) age: Duration,
    /// Whether this is the first response to the request.
    pub(super) is_first: bool,
}

impl Requests {
    pub(super) fn len(&self) -> u64 {
        self.in_flight.len() as u64
    }

    pub(super) fn source_of(&self, id: RequestId) -> Option<SourceId> {
        self.in_flight.get(&id).map(|request| request.source)
    }

    pub(super) fn of_source(&self, source: SourceId) -> Vec<RequestId> {
        self.in_flight.iter().filter(|(_, request)| request.source == source).map(|(id, _)| *id).collect()
    }

    /// Whether `extent` is the next to arrive: the first awaited extent of its source's oldest replay or stream request.
    pub(super) fn is_next(&self, id: RequestId, extent: ExtentId) -> bool {
        let Some(request) = self.in_flight.get(&id) else { return false };
        let mut earlier = self.in_flight.range(..id).map(|(_, other)| other);
        request.awaited.first() == Some(&extent)
            && !earlier.any(|other| other.source == request.source && other.urgency != Urgency::Demand)
    }
}

impl Transfer {
    /// Sends a request of at least one extent.
    pub(super) fn send(&mut self, source: SourceId, extents: Vec<ExtentId>, urgency: Urgency) -> RequestId {
        let id = RequestId(self.requests.sent);
        self.requests.sent += 1;
        if let Some(asked) = self.sources.get_mut(source)
            && urgency != Urgency::Demand
        {
            asked.pace.sent(self.now, extents.len() as u64);
        }
        let timer = self.now + self.config.stall;
        self.timers.insert((timer, Timer::Request(id)));
        let awaited = extents.clone();
        let request = Request {
            source,
            urgency,
            awaited,
            sent: self.now,
            progress: self.now,
            has_response: false,
            received: None,
            timer,
        };
        self.requests.in_flight.insert(id, request);
        self.commands.push_back(Command::Send { request: id, source, extents, urgency });
        id
    }

    /// Returns the outstanding request for `extent`, if the extent is still awaited.
    pub(super) fn pending(&self, id: RequestId, extent: ExtentId) -> Option<Pending> {
        let request = self.requests.in_flight.get(&id).filter(|request| request.awaited.contains(&extent))?;
        let Request { source, urgency, sent, has_response, received, .. } = *request;
        let age = received.unwrap_or(self.now).saturating_sub(sent);
        Some(Pending { source, urgency, age, is_first: !has_response })
    }

    /// Records that a request has made progress, though none of its extents can be reported yet.
    pub(super) fn note_received(&mut self, id: RequestId) {
        let Some(request) = self.requests.in_flight.get_mut(&id) else { return };
        request.received = request.received.or(Some(self.now));
        request.progress = self.now;

        if let Some(source) = self.sources.get_mut(request.source) {
            source.progress = self.now;
        }
    }

    /// Stops awaiting `extent`. Returns whether the request is still in flight for other extents.
    pub(super) fn take(&mut self, id: RequestId, extent: ExtentId) -> bool {
        let Some(request) = self.requests.in_flight.get_mut(&id) else { return false };
        let Some(position) = request.awaited.iter().position(|awaited| *awaited == extent) else { return true };
        if request.awaited.len() == 1 {
            self.drop_request(id);
            return false;
        }
        request.awaited.remove(position);
        (request.progress, request.has_response) = (self.now, true);
        let (source, urgency) = (request.source, request.urgency);
        self.leave(source, urgency, 1);
        true
    }

    /// Removes `extent` from the request, and cancels the request if no extent remains. Returns `None` if the request was not
    /// waiting for `extent`.
    pub(super) fn withdraw(&mut self, id: RequestId, extent: ExtentId) -> Option<Pending> {
        let pending = self.pending(id, extent)?;
        if !self.take(id, extent) {
            self.commands.push_back(Command::Cancel { request: id });
        }
        Some(pending)
    }

    /// Ends the request and reschedules its missing extents. If `is_blamed`, the source is charged with a failure.
    pub(super) fn fail(&mut self, id: RequestId, is_blamed: bool) {
        let Some(request) = self.drop_request(id) else { return };
        if is_blamed {
            self.stats.failures += 1;
            if let Some(source) = self.sources.get_mut(request.source) {
                source.record_failure(self.now, request.sent);
            }
        }
        // Release the extents in reverse order, so that a replay requests them again in their original order.
        for extent in request.awaited.into_iter().rev() {
            self.release(id, extent, request.urgency);
        }
    }

    /// Like [`fail`](Self::fail), for a request whose QUIC stream may still be open.
    pub(super) fn cancel(&mut self, id: RequestId, is_blamed: bool) {
        self.commands.push_back(Command::Cancel { request: id });
        self.fail(id, is_blamed);
    }

    /// Handles the request's timer: cancels the request if it has stalled.
    pub(super) fn check_stalled(&mut self, id: RequestId) {
        let (stall, progress_timeout) = (self.config.stall, self.config.progress_timeout);
        let Some(request) = self.requests.in_flight.get_mut(&id) else { return };
        let of_source = self.sources.get(request.source).map_or(Duration::ZERO, |source| source.progress);
        let due = (request.progress.max(of_source) + stall).min(request.progress + progress_timeout.max(stall));
        if due > self.now {
            request.timer = due;
            self.timers.insert((due, Timer::Request(id)));
        } else {
            self.cancel(id, true);
        }
    }

    fn drop_request(&mut self, id: RequestId) -> Option<Request> {
        let request = self.requests.in_flight.remove(&id)?;
        self.timers.remove(&(request.timer, Timer::Request(id)));
        self.leave(request.source, request.urgency, request.awaited.len() as u64);
        Some(request)
    }

    fn leave(&mut self, source: SourceId, urgency: Urgency, extents: u64) {
        if let Some(source) = self.sources.get_mut(source)
            && urgency != Urgency::Demand
        {
            source.pace.left(extents);
        }
    }
}
