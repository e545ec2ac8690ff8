//! The stream of a cluster's events, merged from the logs of all nodes (decision 63).
//!
//! A reader asks every node for the events up to the present, and emits them in the order of their times. Nothing is queued for it.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use api::wire::{ClusterEvent, EventsQuery, MISSED};
use api::{Caller, ErrorCode};
use control::State;
use control::catalog::Kind;
use control::state::{JobId, Life};
use membership::peers::Call;
use membership::placing::name_of;
use membership::{LocalNode, OperationError};
use node::events::{Page, Range};
use types::{Digest, FullName, NodeId};

const TYPES: &str = "machine.started machine.ended machine.paused machine.resumed machine.moved machine.replaced build.started \
    build.finished build.failed template.created template.removed job.submitted job.finished node.up node.suspect node.lost \
    node.cordoned node.draining node.removed events.missed";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const PAGE_TIMEOUT: Duration = Duration::from_secs(2);

/// A position in the stream: a time in microseconds, and the end of a node's ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(u64, u32);

/// A reader of events.
pub struct EventReader {
    events: Arc<Events>,
    tenant: Option<String>,
    kinds: Vec<String>,
    position: Position,
    /// The time at which a reader that does not follow ends.
    end_us: Option<u64>,
    /// Whether the reader has asked for whatever is retained, so that older events are not missed.
    is_from_start: bool,
    is_behind: bool,
    nodes: HashMap<NodeId, Seen>,
}

/// The state of a node that the reader has been told about.
#[derive(Clone, Copy, Default)]
struct Seen {
    is_unreachable: bool,
    started_us: u64,
    evicted_us: u64,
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

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}{:08x}", self.0, self.1)
    }
}

const INTERVAL: Duration = Duration::from_millis(100);

/// The parts of a state whose changes are events. Keeping the state itself would make each log entry copy it.
struct Summary {
    /// Each node's name, incarnation and condition.
    nodes: BTreeMap<NodeId, (String, u64, &'static str)>,
    templates: BTreeMap<FullName, Digest>,
    /// Whether each job has finished.
    jobs: BTreeMap<JobId, bool>,
}

/// Records the events of the cluster, and merges those of all nodes.
pub struct Events {
    local: Arc<LocalNode>,
}

impl Events {
    /// Creates the service.
    #[must_use]
    pub fn new(local: &Arc<LocalNode>) -> Arc<Self> {
        Arc::new(Self { local: local.clone() })
    }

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
        // The first round finds the fastest clock, and the second advances the others to it.
        let mut now_us = 0;
        for _ in 0..2 {
            now_us = self.local.event_log().advance(0);
            self.pages(&Range { after_us: now_us, until_us: now_us, tenant: tenant.clone() }).await;
        }
        Ok(EventReader {
            events: Arc::clone(self),
            tenant,
            kinds,
            position: after.unwrap_or(Position(now_us, u32::MAX)),
            end_us: (query.follow == Some(false)).then_some(now_us),
            is_from_start: after == Some(Position(0, 0)),
            is_behind: true,
            nodes: HashMap::new(),
        })
    }

    /// Returns this node's events in a range.
    #[must_use]
    pub fn local_events(&self, range: &Range) -> Page {
        self.local.event_log().read(range)
    }

    /// Returns the page of each node; `None` if it does not respond.
    async fn pages(&self, range: &Range) -> Vec<(NodeId, Option<Page>)> {
        let mut pages = vec![(self.local.id(), Some(self.local_events(range)))];
        let Ok(member) = self.local.member() else { return pages };
        let ask = |node: NodeId| async move {
            let is_up = member.consensus.stale().nodes.get(&node).is_some_and(|of| of.life == Life::Up);
            let timeout = member.timing.stretch(PAGE_TIMEOUT);
            let page = if is_up { member.call(node, &Call::of(range), timeout).await.ok() } else { None };
            (node, page.inspect(|page| _ = self.local.event_log().advance(page.clock_us)))
        };
        let others: Vec<NodeId> =
            member.consensus.stale().nodes.keys().copied().filter(|node| *node != self.local.id()).collect();
        pages.extend(futures_util::future::join_all(others.into_iter().map(ask)).await);
        pages
    }

    /// Runs until the runtime shuts down.
    pub async fn record_changes(self: Arc<Self>) {
        let Ok(member) = self.local.member() else { return };
        // Entries that are replayed after a restart are not news.
        let mut old = loop {
            match member.read().await {
                Ok(state) => break Summary::of(&state),
                Err(_) => tokio::time::sleep(INTERVAL).await,
            }
        };
        let mut last_index = None;
        loop {
            let (state, index) = member.consensus.stale_and_index();
            if std::mem::replace(&mut last_index, index) != index {
                let new = Summary::of(&state);
                if member.consensus.leader() == Some(member.node()) {
                    old.changes(&new, &state).for_each(|event| self.local.event_log().record(event));
                }
                old = new;
            }
            drop(state);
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
            if !self.is_behind {
                if self.end_us.is_some() {
                    return None;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            let events = self.round().await;
            if !events.is_empty() {
                return Some(events);
            }
        }
    }

    async fn round(&mut self) -> Vec<ClusterEvent> {
        let until_us = self.end_us.unwrap_or_else(|| self.events.local.event_log().advance(0));
        // Other nodes may have events with the same time as the last one.
        let range = Range { after_us: self.position.0.saturating_sub(1), until_us, tenant: self.tenant.clone() };
        let pages = self.events.pages(&range).await;
        let mut events: Vec<_> = pages.iter().filter_map(|(node, page)| self.gap(*node, page.as_ref())).collect();
        let end_us = pages.iter().filter_map(|(_, page)| Some(page.as_ref()?.until_us)).fold(until_us, u64::min);
        let mut found = Vec::new();
        for (node, page) in pages {
            for (time_us, event) in page.into_iter().flat_map(|page| page.events) {
                let position = Position::of(time_us, node);
                let is_wanted = self.kinds.is_empty() || self.kinds.iter().any(|kind| event.kind.starts_with(kind));
                if is_wanted && position > self.position && time_us <= end_us {
                    found.push((position, ClusterEvent { id: position.to_string(), node: event.node.or(Some(node)), ..event }));
                }
            }
        }
        found.sort_by_key(|(position, _)| *position);
        events.extend(found.into_iter().map(|(_, event)| event));
        self.position = self.position.max(Position(end_us, u32::MAX));
        (self.is_behind, self.is_from_start) = (end_us < until_us, false);
        events
    }

    /// Returns a notice if the reader lacks events of a node, and has not been told so.
    fn gap(&mut self, node: NodeId, page: Option<&Page>) -> Option<ClusterEvent> {
        let seen = self.nodes.entry(node).or_default();
        let (old, state) = (*seen, self.events.local.member().ok().map(|member| member.consensus.stale()));
        *seen = page.map_or(Seen { is_unreachable: true, ..old }, |page| Seen {
            is_unreachable: false,
            started_us: page.started_us,
            evicted_us: page.evicted_us,
        });
        let is_new = |time_us: u64, known_us: u64| !self.is_from_start && time_us != known_us && time_us > self.position.0;
        let has_restarted = old.started_us != 0 && old.started_us != seen.started_us || is_new(seen.started_us, old.started_us);
        let (reason, why) = match page {
            None if old.is_unreachable => return None,
            None => ("UNREACHABLE", "does not respond; its events are missing until it does"),
            Some(_) if is_new(seen.evicted_us, old.evicted_us) => ("EVICTED", "has dropped old events that were not read"),
            Some(_) if has_restarted => ("RESTARTED", "has started since; any earlier events that were not read are lost"),
            Some(_) if old.is_unreachable => ("RECONNECTED", "responds again; to get its events, resume from an earlier ID"),
            Some(_) => return None,
        };
        let name = state.map_or_else(|| "the node".to_owned(), |state| name_of(&state, node));
        Some(ClusterEvent {
            id: self.position.to_string(),
            unix_ms: node::clock::unix_ms(identity::clock::wall()),
            node: Some(node),
            reason: Some(reason.to_owned()),
            message: Some(format!("{name} {why}")),
            ..ClusterEvent::new(MISSED, None)
        })
    }
}

impl Summary {
    fn of(state: &State) -> Self {
        let nodes = state.nodes.iter().map(|(id, node)| {
            let condition = match node.life {
                Life::Lost => "node.lost",
                Life::Suspect => "node.suspect",
                Life::Up if node.is_draining => "node.draining",
                Life::Up if node.is_cordoned => "node.cordoned",
                Life::Up => "node.up",
            };
            (*id, (node.facts.name.to_string(), node.incarnation, condition))
        });
        let named = state.templates.iter().filter(|((_, name), _)| Kind::of(name).is_template());
        Self {
            nodes: nodes.collect(),
            templates: named
                .map(|((tenant, name), digest)| (FullName { tenant: tenant.clone(), name: name.clone() }, *digest))
                .collect(),
            jobs: state.jobs.iter().map(|(id, job)| (*id, job.ended.is_some())).collect(),
        }
    }

    fn changes(&self, new: &Self, state: &State) -> impl Iterator<Item = ClusterEvent> {
        let mut events = Vec::new();
        let of_node = |kind, id: &NodeId, name: &String| ClusterEvent {
            node: Some(*id),
            name: Some(name.clone()),
            ..ClusterEvent::new(kind, None)
        };
        for (id, (name, _, condition)) in new.nodes.iter().filter(|(id, node)| self.nodes.get(id) != Some(node)) {
            events.push(of_node(condition, id, name));
        }
        let removed = self.nodes.iter().filter(|(id, _)| !new.nodes.contains_key(id));
        events.extend(removed.map(|(id, (name, ..))| of_node("node.removed", id, name)));
        let created = new.templates.iter().filter(|(name, digest)| self.templates.get(name) != Some(digest));
        events.extend(created.map(|(name, _)| of_template("template.created", name)));
        let removed = self.templates.keys().filter(|name| !new.templates.contains_key(name));
        events.extend(removed.map(|name| of_template("template.removed", name)));
        for (id, is_finished) in new.jobs.iter().filter(|(id, is_finished)| self.jobs.get(id) != Some(is_finished)) {
            let (job, counts) = (&state.jobs[id], state.jobs[id].tasks.counts());
            let of_job = |kind, message| ClusterEvent {
                job: Some(id.0),
                name: job.spec.about.name.clone(),
                message: Some(message),
                ..ClusterEvent::new(kind, Some(&job.spec.image.tenant))
            };
            if !self.jobs.contains_key(id) {
                events.push(of_job("job.submitted", format!("{} tasks", job.spec.count)));
            }
            if *is_finished {
                let reason = (counts.failed > 0).then(|| "TASKS_FAILED".to_owned());
                let message = format!("{} succeeded, {} failed", counts.succeeded, counts.failed);
                events.push(ClusterEvent { reason, ..of_job("job.finished", message) });
            }
        }
        events.into_iter()
    }
}

fn of_template(kind: &str, name: &FullName) -> ClusterEvent {
    ClusterEvent { name: Some(name.to_string()), ..ClusterEvent::new(kind, Some(&name.tenant)) }
}
