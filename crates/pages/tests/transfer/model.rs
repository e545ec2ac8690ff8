//! A naive model of a transfer's events and commands. Each command is checked against the model, and the invariants are checked
//! after each event. The model knows the rules, but not how the transfer implements them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pages::transfer::{
    Arrival, Command, Config, ExtentId, Region, RequestId, ResponseMatch, SourceId, Transfer, Urgency, Waiter,
};
use types::{EXTENT_SIZE, ExtentIndex};

/// A request in flight, with the extents that it still awaits.
#[derive(Clone, Debug)]
pub(crate) struct Live {
    pub(crate) source: SourceId,
    pub(crate) urgency: Urgency,
    pub(crate) awaited: Vec<ExtentId>,
}

/// History of an extent since its first waiter arrived.
#[derive(Clone, Debug, Default)]
struct History {
    /// The replay or stream request that was about to deliver the extent when its first waiter arrived, and the time of that
    /// arrival.
    next_of: Option<(RequestId, Duration)>,
    first_asked: Option<Duration>,
    asked: Vec<SourceId>,
    absent_at: BTreeSet<SourceId>,
}

/// A transfer together with its model.
pub(crate) struct Model {
    pub(crate) transfer: Transfer,
    pub(crate) config: Config,
    pub(crate) now: Duration,
    pub(crate) absent: BTreeSet<ExtentId>,
    counts: Vec<u32>,
    evicted: BTreeSet<ExtentId>,
    is_streaming: bool,
    pub(crate) sources: BTreeSet<SourceId>,
    pub(crate) quarantined: BTreeSet<SourceId>,
    /// Sources that failed, lacked an extent or were added late. The strict rules on request order do not apply to them.
    irregular: BTreeSet<SourceId>,
    pub(crate) live: BTreeMap<RequestId, Live>,
    pub(crate) waiting: BTreeMap<(ExtentId, Waiter), Duration>,
    histories: BTreeMap<ExtentId, History>,
    next_request: u64,
    has_settled: bool,
    liar: Option<SourceId>,
    /// All events and commands, for debugging.
    pub(crate) log: Vec<String>,
    pub(crate) woken: u64,
    pub(crate) given_up: u64,
    pub(crate) forgotten: u64,
}

impl Model {
    pub(crate) fn new(config: Config, regions: &[Region], seed: u64) -> Self {
        let id = |region, extent| ExtentId { region, extent: ExtentIndex(extent) };
        let absent = (0u8..)
            .zip(regions)
            .flat_map(|(number, region)| region.absent.clone().into_iter().flatten().map(move |extent| id(number, extent)));
        let mut model = Self {
            transfer: Transfer::new(config, regions, seed).unwrap(),
            config,
            now: Duration::ZERO,
            absent: absent.collect(),
            counts: regions.iter().map(|region| region.extents).collect(),
            evicted: BTreeSet::new(),
            is_streaming: false,
            sources: BTreeSet::new(),
            quarantined: BTreeSet::new(),
            irregular: BTreeSet::new(),
            live: BTreeMap::new(),
            waiting: BTreeMap::new(),
            histories: BTreeMap::new(),
            next_request: 0,
            has_settled: false,
            liar: None,
            log: Vec::new(),
            woken: 0,
            given_up: 0,
            forgotten: 0,
        };
        model.check_invariants();
        model
    }

    pub(crate) fn add_source(&mut self, source: SourceId) {
        let is_new = !self.quarantined.contains(&source) && self.sources.insert(source);
        assert_eq!(self.transfer.add_source(self.now, source), is_new, "{source}");
        if is_new && !self.waiting.is_empty() {
            self.irregular.insert(source);
        }
        self.check_invariants();
    }

    pub(crate) fn remove_source(&mut self, source: SourceId) {
        self.sources.remove(&source);
        self.transfer.remove_source(self.now, source);
        self.check_invariants();
        assert!(self.live.values().all(|live| live.source != source), "a request to {source} is still in flight");
    }

    pub(crate) fn demand(&mut self, extent: ExtentId, waiter: Waiter) {
        self.log.push(format!("{:?} {waiter} demands {extent}", self.now));
        if self.absent.contains(&extent) {
            let next_of = next_of(&self.live, extent);
            self.histories.entry(extent).or_insert_with(|| History {
                next_of: next_of.map(|request| (request, self.now)),
                // The pending replay or stream request counts as having asked its source for the extent.
                asked: next_of.map(|request| self.live[&request].source).into_iter().collect(),
                ..History::default()
            });
        }
        self.waiting.entry((extent, waiter)).or_insert(self.now);
        self.transfer.demand(self.now, extent, waiter);
        self.check_invariants();
        if !self.absent.contains(&extent) {
            assert!(
                !self.waiting.contains_key(&(extent, waiter)),
                "{waiter} waits for {extent}, which is present or does not exist"
            );
        }
    }

    pub(crate) fn forget(&mut self, waiter: Waiter) {
        let before = self.waiting.len();
        self.waiting.retain(|(_, other), _| *other != waiter);
        self.forgotten += (before - self.waiting.len()) as u64;
        self.transfer.forget_waiter(self.now, waiter);
        self.check_invariants();
    }

    pub(crate) fn replay(&mut self, extents: Vec<ExtentId>) {
        self.transfer.replay(self.now, extents);
        self.check_invariants();
    }

    pub(crate) fn stream(&mut self, is_on: bool) {
        self.is_streaming = is_on;
        if is_on {
            self.evicted.clear();
        }
        self.transfer.stream(self.now, is_on);
        self.check_invariants();
    }

    pub(crate) fn arrived(&mut self, request: RequestId, extent: ExtentId, arrival: Arrival) {
        self.log.push(format!("{:?} {request} {extent} {arrival:?}", self.now));
        let live = self.live.get_mut(&request).filter(|live| live.awaited.contains(&extent));
        let (expected, source) = (live.is_some(), live.as_ref().map(|live| live.source));
        let is_for_stream = live.as_ref().is_some_and(|live| live.urgency == Urgency::Stream);
        if let Some(live) = live {
            live.awaited.retain(|awaited| *awaited != extent);
            if live.awaited.is_empty() {
                self.live.remove(&request);
            }
        }
        match arrival {
            Arrival::Published { .. } => self.mark_present(extent),
            Arrival::Absent => {
                // A source that lacks an extent for the stream may still fetch it for a demand.
                if let (Some(history), Some(source), false) = (self.histories.get_mut(&extent), source, is_for_stream) {
                    history.absent_at.insert(source);
                }
                self.irregular.extend(source.filter(|_| !self.histories.contains_key(&extent)));
            }
            Arrival::Wrong => self.liar = source,
        }
        let taken = self.transfer.arrived(self.now, request, extent, arrival);
        assert_eq!(taken == ResponseMatch::Expected, expected, "{request} {extent}");
        self.check_invariants();
        assert_eq!(self.liar, None, "a source sent wrong data and was not quarantined");
    }

    pub(crate) fn ended(&mut self, request: RequestId) {
        self.log.push(format!("{:?} {request} ended", self.now));
        self.irregular.extend(self.live.remove(&request).map(|live| live.source));
        self.transfer.ended(self.now, request);
        self.check_invariants();
    }

    pub(crate) fn evict(&mut self, extent: ExtentId) {
        if self.is_within(extent) && self.absent.insert(extent) {
            self.evicted.insert(extent);
            self.has_settled = false;
        }
        self.transfer.on_evicted(self.now, extent);
        self.check_invariants();
    }

    pub(crate) fn published_otherwise(&mut self, extent: ExtentId) {
        self.mark_present(extent);
        self.transfer.published_otherwise(self.now, extent);
        self.check_invariants();
    }

    /// Advances the time, with a tick whenever one is due.
    pub(crate) fn advance(&mut self, until: Duration) {
        let mut ticks = 0;
        while let Some(due) = self.transfer.next_timeout().filter(|due| *due <= until) {
            self.now = self.now.max(due);
            self.transfer.tick(self.now);
            self.check_invariants();
            assert!(self.transfer.next_timeout().is_none_or(|next| next > self.now), "a tick left something due");
            ticks += 1;
            assert!(ticks < 100_000, "the timers never stop firing");
        }
        self.now = until;
    }

    /// Drains all commands, then checks the invariants.
    fn check_invariants(&mut self) {
        while let Some(command) = self.transfer.poll() {
            self.log.push(format!("{:?} {command}", self.now));
            self.check(command);
        }
        assert_eq!(self.has_settled, self.absent.is_empty(), "settled");
        let absent: u64 = self.absent.len() as u64;
        assert_eq!(self.transfer.stats().absent, absent);
        assert_eq!(self.transfer.stats().requests_now, self.live.len() as u64);
        for ((extent, waiter), since) in &self.waiting {
            assert!(self.absent.contains(extent), "{waiter} was not woken for {extent}");
            assert!(*since + self.config.deadline >= self.now, "{waiter} was not given up");
            assert!(self.transfer.next_timeout().is_some_and(|due| due <= *since + self.config.deadline), "no timer");
        }
        self.prune_histories();
        assert_eq!(self.transfer.stats().demands_now, self.histories.len() as u64);
        for live in self.live.values().filter(|live| live.urgency == Urgency::Demand) {
            assert!(self.histories.contains_key(&live.awaited[0]), "{} is demanded without a waiter", live.awaited[0]);
        }
    }

    /// Drops the history of extents without waiters.
    fn prune_histories(&mut self) {
        let waiting = &self.waiting;
        self.histories.retain(|extent, _| waiting.keys().any(|(waited, _)| waited == extent));
    }

    fn check(&mut self, command: Command) {
        self.prune_histories();
        match command {
            Command::Send { request, source, extents, urgency } => self.check_send(request, source, extents, urgency),
            Command::Cancel { request } => {
                let live = self.live.remove(&request).expect("only a request in flight can be cancelled");
                // The transfer may cancel a request for extents that are still needed only if the source stalled, was removed
                // or sent wrong data.
                if live.awaited.iter().any(|extent| self.absent.contains(extent)) {
                    self.irregular.insert(live.source);
                }
            }
            Command::Wake { extent, waiters } => {
                assert!(self.is_within(extent) && !self.absent.contains(&extent), "{extent} is not present");
                for waiter in waiters {
                    assert!(self.waiting.remove(&(extent, waiter)).is_some(), "{waiter} does not wait for {extent}");
                    self.woken += 1;
                }
            }
            Command::GiveUp { extent, waiters, waited } => {
                assert!(self.absent.contains(&extent) || !self.is_within(extent), "{extent} is present");
                let limit = if self.is_within(extent) { self.config.deadline } else { Duration::ZERO };
                for (number, waiter) in waiters.into_iter().enumerate() {
                    let since = self.waiting.remove(&(extent, waiter)).expect("the waiter is registered");
                    assert!(self.now - since >= limit, "{waiter} was given up early");
                    assert!(number > 0 || self.now - since == waited);
                    self.given_up += 1;
                }
            }
            Command::Quarantine { source, .. } => {
                assert_eq!(self.liar.take(), Some(source), "{source} did not lie");
                self.sources.remove(&source);
                assert!(self.quarantined.insert(source), "{source} was quarantined twice");
            }
            Command::Settled => {
                assert!(self.absent.is_empty() && !self.has_settled, "settled, but {} are absent", self.absent.len());
                self.has_settled = true;
            }
        }
    }

    fn check_send(&mut self, request: RequestId, source: SourceId, extents: Vec<ExtentId>, urgency: Urgency) {
        assert!(self.sources.contains(&source), "{source} is not a source");
        assert!((1..=16).contains(&extents.len()));
        assert!(extents.iter().all(|extent| self.absent.contains(extent)), "a requested extent is already present");
        assert!(extents.iter().all(|extent| extent.region == extents[0].region), "more than one region");
        assert_eq!(request.0, self.next_request);
        self.next_request += 1;
        match urgency {
            Urgency::Demand => self.check_demand_send(source, extents[0]),
            Urgency::Replay | Urgency::Stream => {
                self.check_bulk_send(&extents, urgency);
                let asked = self.live.values().filter(|live| live.source == source && live.urgency != Urgency::Demand);
                let owed: usize = asked.map(|live| live.awaited.len()).sum();
                let owed_bytes = (owed + extents.len()) as u64 * EXTENT_SIZE;
                assert!(owed == 0 || owed_bytes <= self.config.window_max_bytes, "{owed_bytes} bytes are outstanding");
            }
        }
        if urgency == Urgency::Stream {
            assert!(self.is_streaming && extents.iter().all(|extent| !self.evicted.contains(extent)));
            let is_next = |pair: &[ExtentId]| pair[1].extent.0 == pair[0].extent.0 + 1;
            assert!(extents.windows(2).all(is_next), "not adjacent: {extents:?}");
        }
        self.live.insert(request, Live { source, urgency, awaited: extents });
    }

    fn check_demand_send(&mut self, source: SourceId, extent: ExtentId) {
        let history = self.histories.get_mut(&extent).expect("a demanded extent has a waiter");
        let in_flight = |urgency_is_demand: bool| {
            self.live.iter().filter(move |(_, live)| {
                (live.urgency == Urgency::Demand) == urgency_is_demand && live.awaited.contains(&extent)
            })
        };
        assert!(in_flight(true).all(|(_, live)| live.source != source), "{extent} is demanded of {source} twice");
        if in_flight(true).next().is_some() {
            let first = history.first_asked.expect("the extent was requested before");
            assert!(self.now >= first + self.config.hedge_min, "hedged too early");
        }
        if let Some((request, since)) = history.next_of
            && in_flight(false).any(|(id, _)| *id == request)
        {
            assert!(self.now >= since + self.config.hedge_min, "demanded too early: {extent} was the next to arrive");
        }
        if history.absent_at.contains(&source) {
            let others = self.sources.iter().filter(|other| **other != source && !self.irregular.contains(other));
            for other in others {
                assert!(history.asked.contains(other), "{source} does not have {extent}, and {other} was not asked");
            }
        }
        history.first_asked.get_or_insert(self.now);
        history.asked.push(source);
    }

    fn check_bulk_send(&self, extents: &[ExtentId], urgency: Urgency) {
        for live in self.live.values() {
            for extent in &live.awaited {
                assert!(!extents.contains(extent), "{extent} is already in flight");
                let is_demanded = self.histories.contains_key(extent);
                assert!(urgency == Urgency::Replay || !is_demanded, "streamed while a demand for {extent} is in flight");
            }
        }
        assert!(extents.iter().all(|extent| !self.histories.contains_key(extent)), "a demanded extent was requested in bulk");
    }

    fn mark_present(&mut self, extent: ExtentId) {
        self.absent.remove(&extent);
        self.evicted.remove(&extent);
        // Remove the extent from requests that also await other extents. A request that awaits only this extent is left for the
        // transfer to cancel, which the model verifies.
        for live in self.live.values_mut().filter(|live| live.awaited.len() > 1) {
            live.awaited.retain(|awaited| *awaited != extent);
        }
    }

    fn is_within(&self, extent: ExtentId) -> bool {
        self.counts.get(usize::from(extent.region)).is_some_and(|count| extent.extent.0 < *count)
    }
}

/// Returns the request that will deliver `extent` next: a source's oldest replay or stream request whose first awaited extent
/// is `extent`.
fn next_of(live: &BTreeMap<RequestId, Live>, extent: ExtentId) -> Option<RequestId> {
    let bulk = || live.iter().filter(|(_, live)| live.urgency != Urgency::Demand);
    let (id, found) = bulk().find(|(_, live)| live.awaited.first() == Some(&extent))?;
    bulk().find(|(_, live)| live.source == found.source).filter(|(oldest, _)| *oldest == id).map(|(id, _)| *id)
}
