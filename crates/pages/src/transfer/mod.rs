//! Decides which extent of a host image to request next, from which source, and whom to wake when it arrives. Events in,
//! commands out: no I/O, no clock, no randomness of its own. Time is a monotonic `Duration` since an arbitrary start; random
//! choices come from a seed.
//!
//! One [`Transfer`] fetches one image to one host. The pager drives it: it carries out the commands of [`Transfer::poll`],
//! verifies and publishes what arrives, and reports that back. The states of an extent:
//!
//! ```text
//!            demand: at once        a source's Send          Published, by any request or otherwise
//!  ┌───────▶ replay: in order ─────────────────────▶ in ─────────────────────────────────────────────▶ present
//!  │         stream: by address                       flight                                             │
//! absent                                               │                                                 │
//!  ▲ ▲                                                 │                                                 │
//!  │ └── Absent, Wrong, ended without it, stalled, ────┘                                                 │
//!  │     source gone: requested elsewhere                                                                │
//!  └──────────────────────── evicted: then only by demand and replay, until streaming is turned on again ┘
//! ```
//!
//! - **Single flight.** At most one replay or stream request is in flight for an extent, and at most one demand per source. It
//!   is requested a second time only when a hedge is due, or when it is queued behind others in a replay or stream request.
//! - **Demand before replay before stream.** Streaming pauses while a demand is in flight, and for [`Config::quiet`] after it.
//!   The replay continues, because its extents are the ones that would be demanded next.
//! - **Every waiter gets exactly one outcome**: it is woken, or it times out after [`Config::deadline`].
//! - **A source that sends wrong data is quarantined.** A failing source is tried last. A source that lacks an extent is
//!   retried after the others have been tried and [`Config::absent_pause`] has passed.
//!
//! An event costs O(log n); memory is a few bits per extent, plus the requests in flight.
//!
//! | file | holds |
//! |---|---|
//! | `demands` | extents that children wait for: hedging, deadlines |
//! | `bulk` | prefetch: replay and stream |
//! | `requests` | requests in flight, stall detection |
//! | `sources`, `pacing`, `latency` | state and statistics of each holder |
//! | `set` | sets of extents |

mod bulk;
mod command;
mod config;
mod demands;
mod latency;
mod pacing;
mod requests;
mod set;
mod sources;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use bulk::{Replay, Stream};
pub use command::{Arrival, Command, ExtentId, RequestId, ResponseMatch, SourceId, SourceStats, Stats, Urgency, Waiter};
pub use config::{Config, ConfigError};
use demands::Demand;
use latency::Latencies;
use requests::{Pending, Requests};
use set::Extents;
use sources::Sources;

/// A region of the image, with the extents that this host initially lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Region {
    /// Size in extents.
    pub extents: u32,
    /// The extents to fetch, as ranges within the region. All others are present.
    pub absent: Vec<Range<u32>>,
}

/// State machine that fetches one image. See the [module documentation](self).
#[derive(Clone, Debug)]
pub struct Transfer {
    config: Config,
    now: Duration,
    random: fastrand::Rng,
    absent: Extents,
    /// Extents that were evicted from memory. The stream skips them.
    evicted: Extents,
    /// Extents that may be streamed: absent, not evicted, not in flight and not demanded.
    streamable: Extents,
    demands: BTreeMap<ExtentId, Demand>,
    /// Extents with a replay or stream request in flight.
    bulk: BTreeMap<ExtentId, RequestId>,
    replay: Replay,
    stream: Stream,
    requests: Requests,
    sources: Sources,
    latencies: Latencies,
    timers: BTreeSet<(Duration, Timer)>,
    bulk_wake: Option<Duration>,
    /// Nothing is streamed before this time.
    quiet_until: Duration,
    commands: VecDeque<Command>,
    has_reported_settled: bool,
    stats: Stats,
}

/// Identifies what a timer was set for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Demand(ExtentId),
    Request(RequestId),
}

impl Transfer {
    /// Creates a transfer. Fetching starts once the transfer has a source and there is work: a demand, a replay, or streaming
    /// turned on. `seed` drives the random choice of sources.
    ///
    /// # Errors
    /// [`ConfigError`] names the invalid setting.
    ///
    /// # Panics
    /// If there are more than 256 regions.
    pub fn new(config: Config, regions: &[Region], seed: u64) -> Result<Self, ConfigError> {
        config.check()?;
        assert!(regions.len() <= 256, "a region index must fit in a byte");
        let counts: Vec<u32> = regions.iter().map(|region| region.extents).collect();
        let mut absent = Extents::new(&counts);
        for (number, region) in (0..=u8::MAX).zip(regions) {
            region.absent.iter().for_each(|extents| absent.insert_all(number, extents.clone()));
        }
        Ok(Self {
            config,
            now: Duration::ZERO,
            random: fastrand::Rng::with_seed(seed),
            evicted: absent.empty_like(),
            streamable: absent.clone(),
            demands: BTreeMap::new(),
            bulk: BTreeMap::new(),
            replay: Replay::new(absent.empty_like()),
            stream: Stream::new(),
            absent,
            requests: Requests::default(),
            sources: Sources::default(),
            latencies: Latencies::new(),
            timers: BTreeSet::new(),
            bulk_wake: None,
            quiet_until: Duration::ZERO,
            commands: VecDeque::new(),
            has_reported_settled: false,
            stats: Stats::default(),
        })
    }

    /// Returns the next command. Call it until it returns `None`, after each event or batch of events. Replay and stream
    /// requests come last.
    pub fn poll(&mut self) -> Option<Command> {
        if self.commands.is_empty() {
            self.pump();
        }
        let is_settled = self.commands.is_empty() && self.absent.is_empty() && !self.has_reported_settled;
        self.has_reported_settled |= is_settled;
        if is_settled { Some(Command::Settled) } else { self.commands.pop_front() }
    }

    /// Returns when [`tick`](Self::tick) is due, or `None` if no timer is set. Valid once [`poll`](Self::poll) has returned
    /// `None`.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Duration> {
        let timer = self.timers.first().map(|(due, _)| *due);
        timer.into_iter().chain(self.bulk_wake).min()
    }

    /// Advances the transfer's clock to `now`, and handles all expired timers.
    pub fn tick(&mut self, now: Duration) {
        self.advance(now);
        while let Some((_, timer)) = self.timers.first().copied().filter(|(due, _)| *due <= self.now) {
            self.timers.pop_first();
            match timer {
                Timer::Demand(extent) => self.check_demand(extent),
                Timer::Request(request) => self.check_stalled(request),
            }
        }
    }

    /// Adds a holder to fetch from. Returns `false`, and changes nothing, if it is quarantined or already known.
    pub fn add_source(&mut self, now: Duration, source: SourceId) -> bool {
        self.advance(now);
        let is_new = self.sources.add(source, &self.config);
        if is_new {
            self.retry_demands();
        }
        is_new
    }

    /// Lets the replay request many extents from this source at once, since it sends patches of a few pages for most.
    pub fn expect_patches(&mut self, source: SourceId) {
        self.sources.get_mut(source).into_iter().for_each(|source| source.pace.open_window());
    }

    /// Reports a sign that the link to a source is faster than 1 Gbit/s. A lower measured rate is then put down to the processors.
    pub fn expect_fast_link(&mut self, source: SourceId) {
        if let Some(source) = self.sources.get_mut(source) {
            source.pace.expect_fast_link();
        }
    }

    /// Allows a quarantined holder to be added again.
    pub fn end_quarantine(&mut self, source: SourceId) {
        self.sources.end_quarantine(source);
    }

    /// Removes a holder, because its connection, its lease or its copy of the image is gone. It may be added again.
    pub fn remove_source(&mut self, now: Duration, source: SourceId) {
        self.advance(now);
        if self.sources.remove(source).is_some() {
            self.cancel_all_of(source);
        }
    }

    /// Registers a waiter for `extent`. It will be woken or time out; repeating the call does not extend its deadline.
    ///
    /// The waiter is woken at once if the extent is present, and given up at once if the image has no such extent.
    pub fn demand(&mut self, now: Duration, extent: ExtentId, waiter: Waiter) {
        self.advance(now);
        if self.absent.contains(extent) {
            self.wait_for(extent, waiter);
        } else if self.absent.is_within(extent) {
            self.commands.push_back(Command::Wake { extent, waiters: vec![waiter] });
        } else {
            self.commands.push_back(Command::GiveUp { extent, waiters: vec![waiter], waited: Duration::ZERO });
        }
    }

    /// Removes a waiter whose child is gone.
    pub fn forget_waiter(&mut self, now: Duration, waiter: Waiter) {
        self.advance(now);
        self.forget(waiter);
    }

    /// Appends extents that other children touched early to the replay queue, in this order. Skips extents that are present.
    pub fn replay(&mut self, now: Duration, extents: impl IntoIterator<Item = ExtentId>) {
        self.advance(now);
        for extent in extents {
            if self.absent.contains(extent) {
                self.replay.push(extent);
            }
        }
    }

    /// Turns background streaming of all absent extents on or off. Each call that turns it on also makes the extents evicted so
    /// far eligible for streaming again.
    pub fn stream(&mut self, now: Duration, is_on: bool) {
        self.advance(now);
        self.stream.is_on = is_on;
        while is_on && let Some(extent) = self.evicted.pop() {
            self.restream(extent);
        }
    }

    /// Reports that an extent of a replay or stream request was received, and that [`arrived`](Self::arrived) will follow once
    /// another thread has verified it. The time until then does not count as queueing in the network.
    pub fn received(&mut self, now: Duration, request: RequestId) {
        self.advance(now);
        self.note_received(request);
    }

    /// Reports a source's response for one extent. The caller must first verify the data and, if it is valid, place it in
    /// memory.
    pub fn arrived(&mut self, now: Duration, request: RequestId, extent: ExtentId, arrival: Arrival) -> ResponseMatch {
        self.advance(now);
        let pending = self.pending(request, extent);
        if let Some(pending) = &pending {
            self.record_response(pending, extent, arrival);
            self.take(request, extent);
        } else {
            self.stats.stale += 1;
        }
        match (arrival, &pending) {
            (Arrival::Published { .. }, _) => self.publish(extent),
            (Arrival::Absent, Some(pending)) => self.release(request, extent, pending.urgency),
            (Arrival::Wrong, Some(pending)) => {
                self.quarantine(pending.source, extent);
                self.release(request, extent, pending.urgency);
            }
            (Arrival::Absent | Arrival::Wrong, None) => {}
        }
        if pending.is_some() { ResponseMatch::Expected } else { ResponseMatch::Stale }
    }

    /// Reports that the QUIC stream of `request` ended, for any reason. Missing extents are requested elsewhere, and the source
    /// is charged with a failure. Does nothing if the request is complete.
    pub fn ended(&mut self, now: Duration, request: RequestId) {
        self.advance(now);
        self.fail(request, true);
    }

    /// Reports that `extent` was evicted from memory. A demand or the replay can fetch it again. The stream skips it until
    /// streaming is next turned on.
    pub fn on_evicted(&mut self, now: Duration, extent: ExtentId) {
        self.advance(now);
        if self.absent.insert(extent) {
            self.evicted.insert(extent);
            self.stats.evicted += 1;
            self.has_reported_settled = false;
        }
    }

    /// Reports that `extent` is now in memory without having been fetched, because it was found in another image or is all
    /// zeros.
    pub fn published_otherwise(&mut self, now: Duration, extent: ExtentId) {
        self.advance(now);
        self.publish(extent);
    }

    /// Whether `extent` is present, according to the events reported so far.
    #[must_use]
    pub fn is_present(&self, extent: ExtentId) -> bool {
        self.absent.is_within(extent) && !self.absent.contains(extent)
    }

    /// Returns the transfer's counters and gauges.
    #[must_use]
    pub fn stats(&self) -> Stats {
        Stats {
            absent: self.absent.len(),
            demands_now: self.demands.len() as u64,
            requests_now: self.requests.len(),
            hedge_after: self.hedge_after(),
            ..self.stats
        }
    }

    /// Returns the statistics of each active source.
    pub fn sources(&self) -> impl Iterator<Item = (SourceId, SourceStats)> {
        self.sources.iter().map(|(id, source)| (id, source.stats(self.now, &self.config)))
    }

    fn advance(&mut self, now: Duration) {
        self.now = self.now.max(now);
    }

    /// Updates a source's statistics with one of its responses.
    fn record_response(&mut self, pending: &Pending, extent: ExtentId, arrival: Arrival) {
        let Some(source) = self.sources.get_mut(pending.source) else { return };
        source.progress = self.now;
        match arrival {
            Arrival::Published { wire_bytes } => {
                source.record_success(wire_bytes);
                if pending.urgency == Urgency::Demand {
                    source.record_latency(pending.age);
                    self.latencies.add(pending.age);
                } else {
                    let round_trip = pending.is_first.then_some(pending.age);
                    source.pace.arrived(self.now, wire_bytes, round_trip, pending.urgency);
                }
            }
            Arrival::Absent => {
                self.stats.absent_answers += 1;
                if pending.is_first && pending.urgency != Urgency::Demand {
                    source.pace.restart_measuring(self.now);
                }
                source.record_absent(extent, pending.urgency, &self.absent, self.now, &self.config);
            }
            Arrival::Wrong => {}
        }
    }

    fn publish(&mut self, extent: ExtentId) {
        if !self.absent.remove(extent) {
            return;
        }
        self.stats.published += 1;
        self.evicted.remove(extent);
        self.wake(extent);
        if let Some(request) = self.bulk.remove(&extent) {
            self.withdraw(request, extent);
        }
        self.restream(extent);
    }

    fn quarantine(&mut self, source: SourceId, extent: ExtentId) {
        self.sources.quarantine(source);
        self.stats.quarantined += 1;
        self.commands.push_back(Command::Quarantine { source, extent });
        self.cancel_all_of(source);
    }

    fn cancel_all_of(&mut self, source: SourceId) {
        for request in self.requests.of_source(source) {
            self.cancel(request, false);
        }
    }

    /// Reschedules `extent`, which this request will not deliver.
    fn release(&mut self, request: RequestId, extent: ExtentId, urgency: Urgency) {
        match urgency {
            Urgency::Demand => self.release_demand(request, extent),
            Urgency::Replay | Urgency::Stream => self.release_bulk(request, extent, urgency),
        }
    }
}
