//! Decides which extent of a host image to request next, from which source, and whom to wake when it arrives. Events in,
//! commands out: no I/O, no clock, no randomness of its own. Time is a `Duration` since any fixed start and never goes back;
//! random choices come from a seed.
//!
//! One [`Transfer`] fetches one image to one host. The pager drives it: it carries out the commands of [`Transfer::poll`],
//! verifies and publishes what arrives, and reports that back. The states of an extent:
//!
//! ```text
//!            demand: at once        a source's Send          Published, by any request or otherwise
//!  ┌───────▶ replay: in order ─────────────────────▶ under ──────────────────────────────────────────▶ present
//!  │         stream: by address                       way                                                │
//! absent                                               │                                                 │
//!  ▲ ▲                                                 │                                                 │
//!  │ └── Absent, Wrong, ended without it, stalled, ────┘                                                 │
//!  │     source gone: asked for elsewhere                                                                │
//!  └──────────────────────── evicted: then only by demand and replay, until streaming is turned on again ┘
//! ```
//!
//! - **Single flight.** At most one replay or stream request is under way for an extent, and at most one demand per source. It
//!   is requested a second time only when a hedge is due, or when it is queued behind others in a replay or stream request.
//! - **Demand before replay before stream.** Streaming pauses while a demand is under way, and for [`Config::quiet`] after it.
//!   The replay goes on, since its extents are the ones that would be demanded next.
//! - **Every waiter is told once**: woken, or given up [`Config::deadline`] after it came. Never both, never neither.
//! - **A source that sends wrong data is never asked again.** One that fails is asked last. One that lacks an extent is asked
//!   for it again after the others have been asked and [`Config::absent_pause`] has passed.
//!
//! An event costs O(log n); memory is a few bits per extent, plus the requests under way.
//!
//! | file | holds |
//! |---|---|
//! | `demands` | extents that children wait for: hedging, deadlines |
//! | `bulk` | prefetch: replay and stream |
//! | `requests` | requests under way, and those that have stalled |
//! | `sources`, `pacing`, `latency` | what is known of each holder |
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
pub use command::{Arrival, Command, ExtentId, RequestId, SourceId, SourceStats, Stats, Taken, Urgency, Waiter};
pub use config::{Config, ConfigError};
use demands::Demand;
use latency::Latencies;
use requests::{Question, Requests};
use set::Extents;
use sources::Sources;

/// A region of the image, and which part of it this host lacks at first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Region {
    /// Size in extents.
    pub extents: u32,
    /// The extents to fetch, as ranges within the region. All others are present.
    pub absent: Vec<Range<u32>>,
}

/// Fetches one image. How it does so is described in the [module](self).
#[derive(Clone, Debug)]
pub struct Transfer {
    config: Config,
    now: Duration,
    random: fastrand::Rng,
    absent: Extents,
    /// Evicted extents: absent, and not streamed.
    evicted: Extents,
    /// What the stream may take next: absent, not evicted, not under way, not demanded.
    streamable: Extents,
    demands: BTreeMap<ExtentId, Demand>,
    /// Extents for which a replay or stream request is under way.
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
    has_told_settled: bool,
    stats: Stats,
}

/// What a timer is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Demand(ExtentId),
    Request(RequestId),
}

impl Transfer {
    /// A new transfer fetches nothing until it has a source, and a demand, a replay or the stream. `seed` is for the choice of
    /// sources.
    ///
    /// # Errors
    /// [`ConfigError`] names the invalid setting.
    ///
    /// # Panics
    /// If there are more than 256 regions.
    pub fn new(config: Config, regions: &[Region], seed: u64) -> Result<Self, ConfigError> {
        config.check()?;
        assert!(regions.len() <= 256, "a region's number is a byte");
        let counts: Vec<u32> = regions.iter().map(|region| region.extents).collect();
        let mut absent = Extents::new(&counts);
        for (number, region) in (0..=u8::MAX).zip(regions) {
            region.absent.iter().for_each(|extents| absent.insert_all(number, extents.clone()));
        }
        Ok(Self {
            config,
            now: Duration::ZERO,
            random: fastrand::Rng::with_seed(seed),
            evicted: absent.none_of(),
            streamable: absent.clone(),
            demands: BTreeMap::new(),
            bulk: BTreeMap::new(),
            replay: Replay::new(absent.none_of()),
            stream: Stream::new(),
            absent,
            requests: Requests::default(),
            sources: Sources::default(),
            latencies: Latencies::new(),
            timers: BTreeSet::new(),
            bulk_wake: None,
            quiet_until: Duration::ZERO,
            commands: VecDeque::new(),
            has_told_settled: false,
            stats: Stats::default(),
        })
    }

    /// The next command. Call it until it returns `None`, after each event or after several: replay and stream are decided
    /// last.
    pub fn poll(&mut self) -> Option<Command> {
        if self.commands.is_empty() {
            self.pump();
        }
        let is_settled = self.commands.is_empty() && self.absent.is_empty() && !self.has_told_settled;
        self.has_told_settled |= is_settled;
        if is_settled { Some(Command::Settled) } else { self.commands.pop_front() }
    }

    /// When [`tick`](Self::tick) is due, once [`poll`](Self::poll) has returned `None`. `None` means not before another event.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Duration> {
        let timer = self.timers.first().map(|(due, _)| *due);
        timer.into_iter().chain(self.bulk_wake).min()
    }

    /// Advances the time and handles whatever is due.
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

    /// Adds a holder that can be asked. Returns `false`, and changes nothing, if it is quarantined or already known.
    pub fn add_source(&mut self, now: Duration, source: SourceId) -> bool {
        self.advance(now);
        let is_new = self.sources.add(source, &self.config);
        if is_new {
            self.ask_for_all();
        }
        is_new
    }

    /// Lets a holder that is quarantined be added again.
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

    /// A child waits for `extent`: it will be woken or given up. Asking again does not extend the waiter's deadline.
    ///
    /// It is woken at once if the extent is present, and given up at once if the image has no such extent.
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

    /// The child is gone: it waits for nothing any more.
    pub fn forget_waiter(&mut self, now: Duration, waiter: Waiter) {
        self.advance(now);
        self.forget(waiter);
    }

    /// Queues extents that other children touched early, in this order, behind those that are still to be replayed. Extents
    /// that are present are left out.
    pub fn replay(&mut self, now: Duration, extents: impl IntoIterator<Item = ExtentId>) {
        self.advance(now);
        for extent in extents {
            if self.absent.contains(extent) {
                self.replay.push(extent);
            }
        }
    }

    /// Turns streaming of everything absent on or off. Turning it on, even if it is on already, includes what was evicted
    /// before.
    pub fn stream(&mut self, now: Duration, is_on: bool) {
        self.advance(now);
        self.stream.is_on = is_on;
        while is_on && let Some(extent) = self.evicted.pop() {
            self.restream(extent);
        }
    }

    /// An answer arrived, and the caller has verified and published it if it could.
    pub fn arrived(&mut self, now: Duration, request: RequestId, extent: ExtentId, arrival: Arrival) -> Taken {
        self.advance(now);
        let question = self.question(request, extent);
        if let Some(question) = &question {
            self.judge(question, extent, arrival);
            self.take(request, extent);
        } else {
            self.stats.stale += 1;
        }
        match (arrival, &question) {
            (Arrival::Published { .. }, _) => self.publish(extent),
            (Arrival::Absent, Some(question)) => self.release(request, extent, question.urgency),
            (Arrival::Wrong, Some(question)) => {
                self.quarantine(question.source, extent);
                self.release(request, extent, question.urgency);
            }
            (Arrival::Absent | Arrival::Wrong, None) => {}
        }
        if question.is_some() { Taken::Expected } else { Taken::Stale }
    }

    /// The QUIC stream of `request` ended, for whatever reason. What it did not answer is requested elsewhere, and counts as a
    /// failure of its source. Does nothing if the request has all its answers.
    pub fn ended(&mut self, now: Duration, request: RequestId) {
        self.advance(now);
        self.fail(request, true);
    }

    /// `extent` was evicted. It is fetched again on demand and replay; by the stream only after that is turned on again.
    pub fn on_evicted(&mut self, now: Duration, extent: ExtentId) {
        self.advance(now);
        if self.absent.insert(extent) {
            self.evicted.insert(extent);
            self.stats.evicted += 1;
            self.has_told_settled = false;
        }
    }

    /// `extent` was published without a request: it was found in another image, or is zero.
    pub fn published_otherwise(&mut self, now: Duration, extent: ExtentId) {
        self.advance(now);
        self.publish(extent);
    }

    /// Whether `extent` is there, as far as was reported.
    #[must_use]
    pub fn is_present(&self, extent: ExtentId) -> bool {
        self.absent.is_within(extent) && !self.absent.contains(extent)
    }

    /// Counters and gauges.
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

    /// Statistics of each source that may be asked.
    pub fn sources(&self) -> impl Iterator<Item = (SourceId, SourceStats)> {
        self.sources.iter().map(|(id, source)| (id, source.stats(self.now, &self.config)))
    }

    fn advance(&mut self, now: Duration) {
        self.now = self.now.max(now);
    }

    /// Updates what is known of a source by one of its answers.
    fn judge(&mut self, question: &Question, extent: ExtentId, arrival: Arrival) {
        let Some(source) = self.sources.get_mut(question.source) else { return };
        source.progress = self.now;
        match arrival {
            Arrival::Published { wire_bytes } => {
                source.was_good(wire_bytes);
                if question.urgency == Urgency::Demand {
                    source.record_latency(question.age);
                    self.latencies.add(question.age);
                } else {
                    let round_trip = question.is_first.then_some(question.age);
                    source.pace.arrived(self.now, wire_bytes, round_trip, question.urgency);
                }
            }
            Arrival::Absent => {
                self.stats.absent_answers += 1;
                if question.is_first && question.urgency != Urgency::Demand {
                    source.pace.restart_measuring(self.now);
                }
                source.does_not_have(extent, question.urgency, &self.absent, self.now, &self.config);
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
            self.let_go(request, extent);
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

    /// A request will not deliver `extent`: it must come from elsewhere.
    fn release(&mut self, request: RequestId, extent: ExtentId, urgency: Urgency) {
        match urgency {
            Urgency::Demand => self.release_demand(request, extent),
            Urgency::Replay | Urgency::Stream => self.release_bulk(request, extent, urgency),
        }
    }
}
