//! Demand paging: extents that children wait for after a page fault.
//!
//! ```text
//!                    next in a request           hedge time
//! demand ──┬── that is in flight for it ──▶ awaited ───────▶ asked ──hedge time, doubled each time──▶ asked elsewhere too ...
//!          └── otherwise ─────────────────────────────────────▲          each source once, then another round
//!
//! awaited, asked ──┬── published (by any path) ──▶ all waiters woken, other requests for it cancelled
//!                  ├── absent, failed, wrong ──▶ asked elsewhere at once, or as soon as a source is available
//!                  └── a waiter's deadline ──▶ that waiter times out; the demand ends with the last waiter
//! ```

use std::time::Duration;

use types::ExtentIndex;

use super::{Command, ExtentId, RequestId, SourceId, Timer, Transfer, Urgency, Waiter};

/// Maximum number of times that the hedge delay is doubled.
const DOUBLINGS_MAX: u32 = 8;

/// Placeholder time for an action that is not scheduled and waits for another event instead.
const NEVER: Duration = Duration::MAX;

/// An extent that at least one child waits for.
#[derive(Clone, Debug, Default)]
pub(super) struct Demand {
    /// The waiters with their start times, in order of arrival. Never empty.
    waiters: Vec<(Waiter, Duration)>,
    /// Demand requests in flight for the extent, at most one per source.
    requests: Vec<RequestId>,
    /// The sources already asked for the extent. Once every available source has been asked, a new round starts.
    tried: Vec<SourceId>,
    asked: u32,
    next_ask: Duration,
    timer: Duration,
}

/// The sources that are available for a demand.
struct Candidates {
    best_first: Vec<SourceId>,
    is_new_round: bool,
    /// The earliest time at which a currently unavailable source may be asked for the extent, or `NEVER` if there is none.
    retry_at: Duration,
}

impl Transfer {
    /// Registers a waiter for `extent`, which is absent.
    pub(super) fn wait_for(&mut self, extent: ExtentId, waiter: Waiter) {
        let is_new = !self.demands.contains_key(&extent);
        let demand = self.demands.entry(extent).or_default();
        if demand.waiters.iter().any(|(other, _)| *other == waiter) {
            return;
        }
        demand.waiters.push((waiter, self.now));
        self.stats.waited += 1;
        if !is_new {
            return;
        }
        self.stats.demanded += 1;
        self.stream.cursor = ExtentId { extent: ExtentIndex(extent.extent.0.saturating_add(1)), ..extent };
        self.restream(extent);
        let Some(request) = self.bulk.get(&extent).copied() else { return self.ask(extent) };
        self.stats.promoted += 1;
        if !self.requests.is_next(request, extent) {
            return self.ask(extent);
        }
        // A prefetch request is about to deliver the extent, so wait for one hedge delay. After that, prefer a different
        // source.
        let (source, hedge_after) = (self.requests.source_of(request), self.hedge_after());
        if let Some(demand) = self.demands.get_mut(&extent) {
            demand.tried.extend(source);
            demand.next_ask = self.now + hedge_after;
        }
        self.arm(extent);
    }

    /// Requests `extent` from the best available source, or schedules a retry if none is available.
    pub(super) fn ask(&mut self, extent: ExtentId) {
        let Some(demand) = self.demands.get(&extent) else { return };
        let candidates = self.candidates(extent, demand);
        let chosen =
            self.explore(candidates.best_first.len()).and_then(|position| candidates.best_first.get(position).copied());
        let asked = chosen.map(|source| (source, self.send(source, vec![extent], Urgency::Demand)));
        let hedge_after = self.hedge_after();
        let Some(demand) = self.demands.get_mut(&extent) else { return };
        demand.next_ask = candidates.retry_at;
        if let Some((source, request)) = asked {
            if candidates.is_new_round {
                demand.tried.clear();
            }
            self.stats.hedged += u64::from(!demand.requests.is_empty());
            demand.tried.push(source);
            demand.requests.push(request);
            demand.next_ask = self.now + hedge_after * (1 << demand.asked.min(DOUBLINGS_MAX));
            demand.asked = demand.asked.saturating_add(1);
        }
        self.arm(extent);
    }

    /// Retries the demands that were waiting for a source. Called when a source is added.
    pub(super) fn retry_demands(&mut self) {
        let is_wanted = |(extent, demand): &(&ExtentId, &Demand)| {
            demand.next_ask == NEVER || (demand.requests.is_empty() && !self.bulk.contains_key(extent))
        };
        let wanted: Vec<ExtentId> = self.demands.iter().filter(is_wanted).map(|(extent, _)| *extent).collect();
        for extent in wanted {
            self.ask(extent);
        }
    }

    /// Requests `extent` if a child waits for it and no request for it is in flight.
    pub(super) fn ask_if_idle(&mut self, extent: ExtentId) {
        if self.demands.get(&extent).is_some_and(|demand| demand.requests.is_empty()) && !self.bulk.contains_key(&extent) {
            self.ask(extent);
        }
    }

    /// Removes a demand request that will not deliver `extent` from that extent's requests in flight.
    pub(super) fn release_demand(&mut self, request: RequestId, extent: ExtentId) {
        if let Some(demand) = self.demands.get_mut(&extent) {
            demand.requests.retain(|other| *other != request);
            self.ask(extent);
        }
    }

    /// Wakes the waiters of `extent`, which has been published.
    pub(super) fn wake(&mut self, extent: ExtentId) {
        let Some(demand) = self.demands.get_mut(&extent) else { return };
        let waiters: Vec<Waiter> = demand.waiters.drain(..).map(|(waiter, _)| waiter).collect();
        self.stats.woken += waiters.len() as u64;
        self.commands.push_back(Command::Wake { extent, waiters });
        self.end_demand(extent);
    }

    /// Removes the waiter from every demand.
    pub(super) fn forget(&mut self, waiter: Waiter) {
        let mut ended = Vec::new();
        for (extent, demand) in &mut self.demands {
            demand.waiters.retain(|(other, _)| *other != waiter);
            if demand.waiters.is_empty() {
                ended.push(*extent);
            }
        }
        for extent in ended {
            self.end_demand(extent);
            self.restream(extent);
        }
    }

    /// Handles the demand's timer: times out overdue waiters, and sends the next request if it is due.
    pub(super) fn check_demand(&mut self, extent: ExtentId) {
        let (now, deadline) = (self.now, self.config.deadline);
        let Some(demand) = self.demands.get_mut(&extent) else { return };
        let due = demand.waiters.partition_point(|(_, since)| *since + deadline <= now);
        if let Some((_, first)) = demand.waiters.first().filter(|_| due > 0) {
            let waited = now.saturating_sub(*first);
            let waiters: Vec<Waiter> = demand.waiters.drain(..due).map(|(waiter, _)| waiter).collect();
            self.stats.given_up += waiters.len() as u64;
            self.commands.push_back(Command::GiveUp { extent, waiters, waited });
        }
        if demand.waiters.is_empty() {
            self.end_demand(extent);
            self.restream(extent);
        } else if demand.next_ask <= now {
            self.ask(extent);
        } else {
            self.arm(extent);
        }
    }

    /// Returns the hedge delay: how long a demand waits for a response before it is also sent to another source.
    pub(super) fn hedge_after(&self) -> Duration {
        let usual = self.latencies.p99().map_or(self.config.hedge_first, |p99| p99 * self.config.hedge_factor);
        // Cap the hedge delay at a quarter of the deadline, even if the measured latencies suggest a longer delay.
        usual.min(self.config.deadline / 4).max(self.config.hedge_min)
    }

    /// Whether a child waits for an extent that has been requested. Demands without an available source do not count, because
    /// replay and stream cannot delay them.
    pub(super) fn is_demand_in_flight(&self) -> bool {
        // This scan is cheap, because it nearly always stops at the first demand.
        self.demands.iter().any(|(extent, demand)| !demand.requests.is_empty() || self.bulk.contains_key(extent))
    }

    /// Returns the sources available for `extent`: those not yet tried in this round or, if all were tried, all of them.
    fn candidates(&self, extent: ExtentId, demand: &Demand) -> Candidates {
        let in_flight: Vec<SourceId> = demand.requests.iter().filter_map(|id| self.requests.source_of(*id)).collect();
        let (mut ranked, mut retry_at) = (Vec::new(), NEVER);
        for (id, source) in self.sources.iter().filter(|(id, _)| !in_flight.contains(id)) {
            match source.ready_at().max(source.lacks_until(extent)) {
                at if at > self.now => retry_at = retry_at.min(at),
                _ => ranked.push((source.rank(self.now, &self.config), id)),
            }
        }
        let is_fresh = |(_, id): &(_, SourceId)| !demand.tried.contains(id);
        let is_new_round = !ranked.iter().any(is_fresh);
        if !is_new_round {
            ranked.retain(is_fresh);
        }
        ranked.sort_unstable();
        Candidates { best_first: ranked.into_iter().map(|(_, id)| id).collect(), is_new_round, retry_at }
    }

    /// Removes the demand for `extent`, which has no waiters left, and cancels its requests.
    fn end_demand(&mut self, extent: ExtentId) {
        let Some(demand) = self.demands.remove(&extent) else { return };
        self.timers.remove(&(demand.timer, Timer::Demand(extent)));
        for request in &demand.requests {
            if let Some(pending) = self.withdraw(*request, extent)
                && let Some(source) = self.sources.get_mut(pending.source)
            {
                source.record_latency_at_least(pending.age);
            }
        }
    }

    /// Sets the timer to whichever comes first: the next request, or the oldest waiter's deadline.
    fn arm(&mut self, extent: ExtentId) {
        let Some(demand) = self.demands.get_mut(&extent) else { return };
        let Some((_, since)) = demand.waiters.first() else { return };
        self.timers.remove(&(demand.timer, Timer::Demand(extent)));
        demand.timer = demand.next_ask.min(*since + self.config.deadline);
        self.timers.insert((demand.timer, Timer::Demand(extent)));
    }

    /// Picks one of `candidates` sources, which are sorted best first, and returns its index. This is normally the best source,
    /// but one call in `explore_one_in` picks a different source.
    fn explore(&mut self, candidates: usize) -> Option<usize> {
        let is_due = candidates > 1 && self.config.explore_one_in > 0 && self.random.u32(..self.config.explore_one_in) == 0;
        (candidates > 0).then(|| if is_due { self.random.usize(1..candidates) } else { 0 })
    }
}
