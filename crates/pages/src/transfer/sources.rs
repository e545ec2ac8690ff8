//! State of the holders that a transfer fetches from.
//!
//! ```text
//!        add                 failures in a row                    a good response, or time
//! unknown ──▶ good ────────────────────────────────▶ suspect ──────────────────────────────▶ good
//!              │ └──────────── remove ───────────────── │ ──▶ unknown
//!              └──────────── bytes did not verify ──────┴──▶ quarantined, until the pager lifts the quarantine
//! ```
//!
//! A suspect source is used when no good one is available, so it can recover. A source that keeps failing is retried with
//! exponential back-off, so that immediate refusals do not cause a busy loop.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::pacing::Pace;
use super::set::Extents;
use super::{Config, ExtentId, SourceId, SourceStats, Urgency};

/// Back-off delay after a source's second consecutive failure. It doubles with each further failure.
const BACK_OFF_FIRST: Duration = Duration::from_millis(10);
const BACK_OFF_DOUBLINGS_MAX: u32 = 6;

/// All known sources.
#[derive(Clone, Debug, Default)]
pub(super) struct Sources {
    known: BTreeMap<SourceId, Source>,
    quarantined: BTreeSet<SourceId>,
}

impl Sources {
    /// Adds a source. Returns `false` if it is quarantined or already known.
    pub(super) fn add(&mut self, id: SourceId, config: &Config) -> bool {
        let is_new = !self.quarantined.contains(&id) && !self.known.contains_key(&id);
        if is_new {
            self.known.insert(id, Source::new(config));
        }
        is_new
    }

    pub(super) fn remove(&mut self, id: SourceId) -> Option<Source> {
        self.known.remove(&id)
    }

    pub(super) fn quarantine(&mut self, id: SourceId) {
        self.known.remove(&id);
        self.quarantined.insert(id);
    }

    pub(super) fn end_quarantine(&mut self, id: SourceId) {
        self.quarantined.remove(&id);
    }

    pub(super) fn get(&self, id: SourceId) -> Option<&Source> {
        self.known.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: SourceId) -> Option<&mut Source> {
        self.known.get_mut(&id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (SourceId, &Source)> {
        self.known.iter().map(|(id, source)| (*id, source))
    }
}

/// One source.
#[derive(Clone, Debug)]
pub(super) struct Source {
    /// Mean latency of demands. A source without a sample is tried first, because there is no other way to measure it.
    latency: Option<Duration>,
    consecutive_failures: u32,
    failed_at: Duration,
    /// When the source last sent anything.
    pub(super) progress: Duration,
    /// The extents that the source reported as absent, and when that information expires.
    lacks: Option<(Extents, Duration)>,
    /// The subset of `lacks` that must not be requested even for a demand: the extents that the source reported as absent in
    /// response to a demand or a replay. The rest of `lacks` may still be demanded, because a holder fetches extents that it
    /// lacks for demands and replays, but not for stream requests.
    lacks_for_all: BTreeSet<ExtentId>,
    pub(super) pace: Pace,
    pub(super) extents: u64,
    pub(super) wire_bytes: u64,
    failures: u64,
    absent_answers: u64,
}

impl Source {
    fn new(config: &Config) -> Self {
        Self {
            latency: None,
            consecutive_failures: 0,
            failed_at: Duration::ZERO,
            progress: Duration::ZERO,
            lacks: None,
            lacks_for_all: BTreeSet::new(),
            pace: Pace::new(config),
            extents: 0,
            wire_bytes: 0,
            failures: 0,
            absent_answers: 0,
        }
    }

    /// Records that an extent from this source was published.
    pub(super) fn record_success(&mut self, wire_bytes: u32) {
        self.consecutive_failures = 0;
        self.extents += 1;
        self.wire_bytes += u64::from(wire_bytes);
    }

    /// Records the failure of a request that was sent at time `sent`. Requests that fail together because a connection broke
    /// add only one to the count of consecutive failures.
    pub(super) fn record_failure(&mut self, now: Duration, sent: Duration) {
        self.failures += 1;
        if self.consecutive_failures == 0 || sent >= self.failed_at {
            self.consecutive_failures = self.consecutive_failures.saturating_add(1);
            self.failed_at = now;
        }
    }

    /// Records the latency of a demand.
    pub(super) fn record_latency(&mut self, latency: Duration) {
        self.latency = Some(self.latency.map_or(latency, |mean| (mean * 7 + latency) / 8));
    }

    /// Records that a demand is still unanswered after `latency`, so that the source's true latency is at least that long.
    pub(super) fn record_latency_at_least(&mut self, latency: Duration) {
        if self.latency.is_none_or(|mean| mean < latency) {
            self.record_latency(latency);
        }
    }

    /// Records that the source lacks `extent`. If `urgency` is `Stream`, demands may still request it. `all` is any set over
    /// the image's extents, used only for its dimensions.
    pub(super) fn record_absent(&mut self, extent: ExtentId, urgency: Urgency, all: &Extents, now: Duration, config: &Config) {
        self.absent_answers += 1;
        self.expire_absent(now);
        let (lacks, _) = self.lacks.get_or_insert_with(|| (all.empty_like(), now + config.absent_pause));
        lacks.insert(extent);
        if urgency != Urgency::Stream {
            self.lacks_for_all.insert(extent);
        }
    }

    /// Returns the extents that replay and stream must not request from this source.
    pub(super) fn lacks(&self) -> Option<&Extents> {
        self.lacks.as_ref().map(|(lacks, _)| lacks)
    }

    /// Returns the time until which `extent` must not be requested from this source, even if a child waits.
    pub(super) fn lacks_until(&self, extent: ExtentId) -> Duration {
        self.lacks.as_ref().filter(|_| self.lacks_for_all.contains(&extent)).map_or(Duration::ZERO, |(_, until)| *until)
    }

    /// Returns when the extents that this source reported as absent may be requested from it again.
    pub(super) fn lacks_any_until(&self) -> Option<Duration> {
        self.lacks.as_ref().map(|(_, until)| *until)
    }

    /// Forgets the absent extents once that information has expired: the source may have fetched them since.
    pub(super) fn expire_absent(&mut self, now: Duration) {
        if self.lacks.take_if(|(_, until)| *until <= now).is_some() {
            self.lacks_for_all.clear();
        }
    }

    /// Returns the end of the back-off, before which the source gets no requests.
    pub(super) fn ready_at(&self) -> Duration {
        match self.consecutive_failures {
            0 | 1 => Duration::ZERO,
            more => self.failed_at + BACK_OFF_FIRST * (1 << (more - 2).min(BACK_OFF_DOUBLINGS_MAX)),
        }
    }

    /// Returns the time until which the source is suspect and tried last.
    pub(super) fn suspect_until(&self, config: &Config) -> Duration {
        if self.consecutive_failures < config.suspect_after { Duration::ZERO } else { self.failed_at + config.suspect_for }
    }

    /// Returns the sort key for choosing a source; lower is better.
    pub(super) fn rank(&self, now: Duration, config: &Config) -> (bool, Duration) {
        (now < self.suspect_until(config), self.latency.unwrap_or(Duration::ZERO))
    }

    pub(super) fn stats(&self, now: Duration, config: &Config) -> SourceStats {
        SourceStats {
            extents: self.extents,
            wire_bytes: self.wire_bytes,
            failures: self.failures,
            absent_answers: self.absent_answers,
            latency: self.latency,
            link_bytes_per_second: self.pace.link_bytes_per_second(),
            outstanding_bytes: self.pace.outstanding_bytes(),
            is_suspect: now < self.suspect_until(config),
        }
    }
}
