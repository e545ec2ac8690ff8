//! The holders that can be asked.
//!
//! ```text
//!        add                 failures in a row                    a good answer, or time
//! unknown ──▶ good ────────────────────────────────▶ suspect ──────────────────────────────▶ good
//!              │ └──────────── remove ───────────────── │ ──▶ unknown
//!              └──────────── bytes did not verify ──────┴──▶ quarantined, until the pager ends that
//! ```
//!
//! A suspect source is asked when no good one can be, so it can recover. One that keeps failing is asked ever more rarely, so
//! that a source that refuses at once does not cause a busy loop.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::pacing::Pace;
use super::set::Extents;
use super::{Config, ExtentId, SourceId, SourceStats, Urgency};

/// The pause after the second failure in a row, doubled with each further one.
const BACK_OFF_FIRST: Duration = Duration::from_millis(10);
const BACK_OFF_DOUBLINGS_MAX: u32 = 6;

/// All known sources.
#[derive(Clone, Debug, Default)]
pub(super) struct Sources {
    known: BTreeMap<SourceId, Source>,
    quarantined: BTreeSet<SourceId>,
}

impl Sources {
    /// Returns whether it is new and may be asked.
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
    /// Mean latency of its demands. A source without one is asked first, since nothing else measures it.
    latency: Option<Duration>,
    failures_in_a_row: u32,
    failed_at: Duration,
    /// When it last sent anything.
    pub(super) progress: Duration,
    /// The extents that it said it lacks, and until when that is believed.
    lacks: Option<(Extents, Duration)>,
    /// Of these, the ones that it also lacked for a demand or a replay. A holder fetches missing extents itself for those, but
    /// not for a stream; so what it lacked for the stream is still requested from it when a child waits.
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
            failures_in_a_row: 0,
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

    /// An extent that it sent was published.
    pub(super) fn was_good(&mut self, wire_bytes: u32) {
        self.failures_in_a_row = 0;
        self.extents += 1;
        self.wire_bytes += u64::from(wire_bytes);
    }

    /// A request sent at that time failed. All that are under way when a connection breaks count as one failure in a row.
    pub(super) fn record_failure(&mut self, now: Duration, sent: Duration) {
        self.failures += 1;
        if self.failures_in_a_row == 0 || sent >= self.failed_at {
            self.failures_in_a_row = self.failures_in_a_row.saturating_add(1);
            self.failed_at = now;
        }
    }

    /// It answered a demand within `latency`.
    pub(super) fn record_latency(&mut self, latency: Duration) {
        self.latency = Some(self.latency.map_or(latency, |mean| (mean * 7 + latency) / 8));
    }

    /// It has not answered a demand within `latency`.
    pub(super) fn takes_longer_than(&mut self, latency: Duration) {
        if self.latency.is_none_or(|mean| mean < latency) {
            self.record_latency(latency);
        }
    }

    /// It lacks `extent`: for the stream only if `urgency` is that, otherwise for demands too. `all` is any set of the image's
    /// extents.
    pub(super) fn does_not_have(&mut self, extent: ExtentId, urgency: Urgency, all: &Extents, now: Duration, config: &Config) {
        self.absent_answers += 1;
        self.forget_old(now);
        let (lacks, _) = self.lacks.get_or_insert_with(|| (all.none_of(), now + config.absent_pause));
        lacks.insert(extent);
        if urgency != Urgency::Stream {
            self.lacks_for_all.insert(extent);
        }
    }

    /// The extents not to request from it by replay or stream.
    pub(super) fn lacks(&self) -> Option<&Extents> {
        self.lacks.as_ref().map(|(lacks, _)| lacks)
    }

    /// Until when not to request `extent` from it, even if a child waits.
    pub(super) fn lacks_until(&self, extent: ExtentId) -> Duration {
        self.lacks.as_ref().filter(|_| self.lacks_for_all.contains(&extent)).map_or(Duration::ZERO, |(_, until)| *until)
    }

    /// When it may be asked again for what it lacked.
    pub(super) fn lacks_any_until(&self) -> Option<Duration> {
        self.lacks.as_ref().map(|(_, until)| *until)
    }

    /// Forgets what it lacked once that is too old: it may have fetched it since.
    pub(super) fn forget_old(&mut self, now: Duration) {
        if self.lacks.take_if(|(_, until)| *until <= now).is_some() {
            self.lacks_for_all.clear();
        }
    }

    /// It is not to be asked for anything before this time.
    pub(super) fn ready_at(&self) -> Duration {
        match self.failures_in_a_row {
            0 | 1 => Duration::ZERO,
            more => self.failed_at + BACK_OFF_FIRST * (1 << (more - 2).min(BACK_OFF_DOUBLINGS_MAX)),
        }
    }

    /// Until when it is suspect, and asked last.
    pub(super) fn suspect_until(&self, config: &Config) -> Duration {
        if self.failures_in_a_row < config.suspect_after { Duration::ZERO } else { self.failed_at + config.suspect_for }
    }

    /// The key to choose a source by, least first.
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
