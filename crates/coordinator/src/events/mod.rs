//! The stream of a cluster's events, merged from the logs of all nodes (decision 63).
//!
//! A reader gets the events of all nodes up to the present, and emits them in the order of their times. Nothing is queued for it.
//! One that has caught up waits for the [`feed`]; one that is behind asks the nodes itself.

mod changes;
mod feed;
mod inbox;

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use api::wire::{ClusterEvent, EventsQuery, MISSED};
use api::{Caller, ErrorCode};
use membership::placing::name_of;
use membership::{LocalNode, OperationError};
use node::events::{Page, Range};
use parking_lot::Mutex;
use tokio::sync::watch;
use types::NodeId;

use feed::{Feed, fetch};
use inbox::{Batch, Inbox, Status};

const TYPES: &str = "machine.started machine.ended machine.paused machine.resumed machine.moved machine.replaced build.started \
    build.finished build.failed template.created template.removed job.submitted job.finished node.up node.suspect node.lost \
    node.cordoned node.draining node.removed events.missed machine.unnamed machine.superseded volume.recovered \
    machine.recovered machine.unprotected machine.protected machine.rebooted";

/// A position in the stream: a time in microseconds, and the end of a node's ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{_0:016x}{_1:08x}")]
pub struct Position(u64, u32);

/// A reader of events.
pub struct EventReader {
    events: Arc<Events>,
    tenant: Option<String>,
    kinds: Vec<String>,
    position: Position,
    until: Until,
    /// Whether the reader has asked for whatever is retained, so that older events are not missed.
    is_from_start: bool,
    is_behind: bool,
    nodes: HashMap<NodeId, Seen>,
}

/// The end condition of a reader.
enum Until {
    /// The reader does not follow, and ends at this time.
    Time(u64),
    /// The reader follows a feed, which it keeps running.
    Dropped { _feed: Arc<Feed>, batches: watch::Receiver<Arc<Batch>> },
}

/// The state of a node that the reader has been told about.
#[derive(Clone, Copy, Default)]
struct Seen {
    is_unreachable: bool,
    started_us: u64,
    evicted_us: u64,
}

impl Seen {
    /// Returns the state after a node's response, or the lack of one.
    fn after(self, status: Option<Status>) -> Self {
        let Some(Status { started_us, evicted_us, .. }) = status else { return Self { is_unreachable: true, ..self } };
        Self { is_unreachable: false, started_us, evicted_us }
    }
}

impl Position {
    fn parse(text: &str) -> Option<Self> {
        let is_valid = text == "0" || text.len() == 24 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let number = u128::from_str_radix(text, 16).ok().filter(|_| is_valid)?;
        Some(Self((number >> 32).try_into().ok()?, (number & u128::from(u32::MAX)).try_into().ok()?))
    }

    fn of(time_us: u64, node: NodeId) -> Self {
        Self(time_us, node.as_uuid().as_bytes().last_chunk().copied().map_or(0, u32::from_be_bytes))
    }
}

const INTERVAL: Duration = Duration::from_millis(100);

/// Records the events of the cluster, and merges those of all nodes.
#[derive(derive_new::new)]
pub struct Events {
    local: Arc<LocalNode>,
    #[new(default)]
    feed: Mutex<Weak<Feed>>,
}

impl Events {
    /// Opens the caller's events. The reader gets every event that happens after this returns.
    ///
    /// # Errors
    /// Fails if `after` is not the ID of an event, or a type is unknown.
    pub async fn read_events(self: &Arc<Self>, caller: &Caller, query: EventsQuery) -> Result<EventReader, OperationError> {
        let invalid = || OperationError::Invalid("`after` must be the ID of an event (24 hex digits), or 0".to_owned());
        let after = query.after.as_deref().map(|text| Position::parse(text).ok_or_else(invalid)).transpose()?;
        let kinds: Vec<String> =
            query.kinds.iter().flat_map(|kinds| kinds.split(',')).map(|kind| kind.trim().to_owned()).collect();
        if let Some(unknown) = kinds.iter().find(|kind| !TYPES.split(' ').any(|known| known.starts_with(*kind))) {
            let message = format!("no type of event begins with {:?}", format!("{unknown:.40}"));
            return Err(OperationError::new(ErrorCode::BadRequest, message, "docs/guide/events.md lists the types"));
        }
        let tenant = caller.tenant().map(ToString::to_string);
        let mut now_us = self.local.event_log().advance(0);
        let feed = (query.follow != Some(false)).then(|| self.feed(now_us));
        let following = feed.map(|feed| Until::Dropped { batches: feed.subscribe(), _feed: feed });
        let mut pages = fetch(&self.local, &Range::empty_at(now_us)).await;
        if pages.iter().filter_map(|(_, page)| page.as_ref()).any(|page| page.last_us > now_us) {
            // A clock may be ahead. The first round has found the fastest one, and this one advances the others to it.
            now_us = self.local.event_log().advance(0);
            pages = fetch(&self.local, &Range::empty_at(now_us)).await;
        }
        let is_complete = pages.iter().all(|(_, page)| page.is_some());
        let mut reader = EventReader {
            events: Arc::clone(self),
            tenant,
            kinds,
            position: after.unwrap_or(Position(now_us, u32::MAX)),
            until: following.unwrap_or(Until::Time(now_us)),
            is_from_start: after == Some(Position(0, 0)),
            is_behind: after.is_some() || !is_complete,
            nodes: HashMap::new(),
        };
        if !reader.is_behind {
            let nodes = batch_of(now_us, pages).nodes.into_iter();
            reader.nodes = nodes.map(|(node, status)| (node, Seen::default().after(status))).collect();
        }
        Ok(reader)
    }

    fn feed(&self, after_us: u64) -> Arc<Feed> {
        let mut current = self.feed.lock();
        let feed = current.upgrade().unwrap_or_else(|| Feed::start(&self.local, after_us));
        *current = Arc::downgrade(&feed);
        feed
    }

    /// Returns this node's events in a range.
    pub async fn local_events(&self, range: &Range) -> Page {
        self.local.event_log().serve(range).await
    }

    /// Runs until the runtime shuts down.
    pub async fn record_changes(self: Arc<Self>) {
        let Ok(member) = self.local.member() else { return };
        // Entries that are replayed after a restart are not news.
        let mut old = loop {
            match member.read().await {
                Ok(state) => break state,
                Err(_) => tokio::time::sleep(INTERVAL).await,
            }
        };
        loop {
            let new = member.consensus.stale();
            if member.consensus.leader() == Some(member.node()) {
                changes::between(&old, &new).into_iter().for_each(|event| self.local.event_log().record(event));
            }
            old = new;
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

impl EventReader {
    /// Returns the position up to which events have been returned.
    #[must_use]
    pub fn position(&self) -> Position {
        self.position
    }

    /// Waits for the next events. Returns `None` at the end of a reader that does not follow.
    pub async fn next(&mut self) -> Option<Vec<ClusterEvent>> {
        loop {
            let shared = match &mut self.until {
                _ if self.is_behind => None,
                Until::Time(_) => return None,
                Until::Dropped { batches, .. } => {
                    batches.changed().await.ok()?;
                    Some(Arc::clone(&batches.borrow_and_update()))
                }
            };
            let events = match shared.filter(|batch| self.can_use(batch)) {
                Some(batch) => self.read(&batch, false),
                None => self.fetch().await,
            };
            if !events.is_empty() {
                return Some(events);
            }
        }
    }

    /// Returns whether a batch of the feed has all events since the reader's position. It covers all tenants, so the events that a
    /// node has dropped may not concern the reader.
    fn can_use(&self, batch: &Batch) -> bool {
        let mut nodes = batch.nodes.iter().filter_map(|(_, status)| *status);
        batch.after_us <= self.position.0 && nodes.all(|status| status.evicted_us <= self.position.0)
    }

    async fn fetch(&mut self) -> Vec<ClusterEvent> {
        // In case this future is dropped.
        self.is_behind = true;
        let until_us = if let Until::Time(end_us) = self.until { end_us } else { self.events.local.event_log().advance(0) };
        // Other nodes may have events with the same time as the last one.
        let range =
            Range { after_us: self.position.0.saturating_sub(1), tenant: self.tenant.clone(), ..Range::empty_at(until_us) };
        let batch = batch_of(range.after_us, fetch(&self.events.local, &range).await);
        self.is_behind = batch.until_us < until_us;
        self.read(&batch, !self.is_from_start)
    }

    /// Returns the reader's new events in a batch, and advances its position. `is_late` says that nodes may have left with events
    /// that the reader wants.
    fn read(&mut self, batch: &Batch, is_late: bool) -> Vec<ClusterEvent> {
        let mut events: Vec<_> = batch.nodes.iter().filter_map(|(node, status)| self.gap(*node, *status)).collect();
        for (position, event) in &batch.events {
            if let Some(node) = event.node.filter(|_| event.kind == "node.removed" && *position > self.position)
                && self.nodes.remove(&node).is_none_or(|seen| !seen.is_unreachable)
                && is_late
            {
                let name = event.name.as_deref().unwrap_or("a node");
                let message = format!("{name} has left the cluster; any of its events that were not read are lost");
                events.insert(0, self.notice(node, "REMOVED", message));
            }
            let is_visible = self.tenant.is_none() || event.tenant.is_none() || event.tenant == self.tenant;
            let is_wanted = self.kinds.is_empty() || self.kinds.iter().any(|kind| event.kind.starts_with(kind));
            if is_visible && is_wanted && *position > self.position {
                events.push(event.clone());
            }
        }
        (self.position, self.is_from_start) = (self.position.max(Position(batch.until_us, u32::MAX)), false);
        events
    }

    /// Returns a notice if the reader lacks events of a node, and has not been told so.
    fn gap(&mut self, node: NodeId, status: Option<Status>) -> Option<ClusterEvent> {
        let seen = self.nodes.entry(node).or_default();
        let (old, state) = (*seen, self.events.local.member().ok().map(|member| member.consensus.stale()));
        *seen = old.after(status);
        let is_new = |time_us: u64, known_us: u64| !self.is_from_start && time_us != known_us && time_us > self.position.0;
        let has_restarted = old.started_us != 0 && old.started_us != seen.started_us || is_new(seen.started_us, old.started_us);
        let (reason, why) = match status {
            None if old.is_unreachable => return None,
            None => ("UNREACHABLE", "does not respond; its events are missing until it does"),
            Some(_) if is_new(seen.evicted_us, old.evicted_us) => ("EVICTED", "has dropped old events that were not read"),
            Some(_) if has_restarted => ("RESTARTED", "has started since; any earlier events that were not read are lost"),
            Some(_) if old.is_unreachable => ("RECONNECTED", "responds again; to get its events, resume from an earlier ID"),
            Some(_) => return None,
        };
        let name = state.map_or_else(|| "the node".to_owned(), |state| name_of(&state, node));
        Some(self.notice(node, reason, format!("{name} {why}")))
    }

    fn notice(&self, node: NodeId, reason: &str, message: String) -> ClusterEvent {
        ClusterEvent {
            id: self.position.to_string(),
            unix_ms: identity::clock::now_ms(),
            node: Some(node),
            reason: Some(reason.to_owned()),
            message: Some(message),
            ..ClusterEvent::new(MISSED, None)
        }
    }
}

/// Merges the pages that the nodes have sent for the events after a time.
fn batch_of(after_us: u64, pages: Vec<(NodeId, Option<Page>)>) -> Batch {
    let mut inbox = Inbox::after(after_us);
    pages.into_iter().for_each(|(node, page)| _ = inbox.add(node, page));
    inbox.take()
}
