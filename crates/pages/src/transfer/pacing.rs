//! How fast a source is asked for prefetched extents (replay and stream): as fast as possible without building up a queue on
//! the path.
//!
//! ```text
//! round trip ── no longer than the shortest and a little ──▶ window: half an extent more a round trip; doubled at first
//!            ── longer: something waits on the way ────────▶ window: as much less as it was longer, a round trip
//! ```
//!
//! A demand has to wait behind whatever is queued, so the window follows round-trip times and not the rate. The rate is
//! measured by when a thread looked at what arrived, and comes out too high as easily as too low; even a share of a rate that
//! is too high fills every queue.

use std::time::Duration;

use types::EXTENT_SIZE;

use super::{Config, Urgency};

/// Most extents in a request.
const BATCH_MAX: u64 = 16;
/// How much longer than the shortest a round trip may take before it counts as queueing. Smaller differences come from thread
/// scheduling.
const QUEUE: Duration = Duration::from_micros(500);
/// The same for replays, which children will wait for. A holder that is still fetching the extent itself takes that much
/// longer.
const QUEUE_REPLAY: Duration = Duration::from_millis(10);
/// A stream's window doubles only if round trips are longer than this. A queue is seen two round trips late, when the window is
/// four times what it was; and a shorter path is soon full without doubling.
const SHORT_PATH: Duration = Duration::from_millis(2);
/// The shortest round trip is measured anew after this long, since routes change. Only one request is outstanding then, so that
/// this source's own traffic does not distort it.
const ROUND_TRIP_AGE: Duration = Duration::from_secs(5);
/// A bandwidth sample covers at least this much time...
const INTERVAL: Duration = Duration::from_millis(20);
/// ... or this many bytes.
const INTERVAL_BYTES: u64 = 1 << 20;
/// But it never covers less time than this, or it would measure when a thread runs, and not the link.
const INTERVAL_MIN: Duration = Duration::from_millis(4);
/// The window of a replay at first, in bytes.
const WINDOW_FIRST: u64 = 8 * EXTENT_SIZE;
const SAMPLES: usize = 8;
/// Compressed extents arrive sooner: round trips are compared with those of extents that took about as much on the wire.
const SIZES: usize = 8;

/// The pace of one source.
#[derive(Clone, Debug)]
pub(super) struct Pace {
    window_max_bytes: u64,
    outstanding_bytes: u64,
    window_bytes: u64,
    /// No queueing has been seen yet.
    is_starting: bool,
    /// The window with which the stream will begin, until it has.
    stream_window_bytes: Option<u64>,
    /// When the round trip began that is being evaluated, and by how much its fastest request exceeded the shortest round trip.
    round: Duration,
    luckiest: Duration,
    /// The shortest time from a request to its first extent, by its size on the wire.
    round_trips: [Option<Duration>; SIZES],
    /// When the shortest round trips were last measured anew, and since when that is being done again.
    measured: Duration,
    measuring_since: Option<Duration>,
    /// When the oldest outstanding request was sent or the last extent arrived, whichever is later.
    busy: Duration,
    interval: (u64, Duration),
    samples: [u64; SAMPLES],
    taken: usize,
}

impl Pace {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            window_max_bytes: config.window_max_bytes,
            outstanding_bytes: 0,
            window_bytes: WINDOW_FIRST.min(config.window_max_bytes),
            is_starting: true,
            stream_window_bytes: Some(config.stream_window_first_bytes),
            round: Duration::ZERO,
            luckiest: Duration::MAX,
            round_trips: [None; SIZES],
            measured: Duration::ZERO,
            measuring_since: None,
            busy: Duration::ZERO,
            interval: (0, Duration::ZERO),
            samples: [0; SAMPLES],
            taken: 0,
        }
    }

    /// Estimated bandwidth of the link in bytes per second, once measured.
    pub(super) fn link_bytes_per_second(&self) -> Option<u64> {
        (self.taken > 0).then(|| self.samples.into_iter().max().unwrap_or(0).max(1))
    }

    pub(super) const fn outstanding_bytes(&self) -> u64 {
        self.outstanding_bytes
    }

    /// How many extents the next request may have. Up to half of the window, so that the next answer is under way when one has
    /// come; a smaller part of a large window, since extents that are requested together queue up together.
    pub(super) fn batch(&self) -> u64 {
        let window = self.window_bytes / EXTENT_SIZE;
        (window / 2).min((window / 8).max(4)).clamp(1, BATCH_MAX)
    }

    /// Whether a batch may be sent.
    pub(super) fn has_room(&self) -> bool {
        let window_bytes = if self.measuring_since.is_some() { 0 } else { self.window_bytes };
        self.outstanding_bytes == 0 || self.outstanding_bytes + self.batch() * EXTENT_SIZE <= window_bytes
    }

    /// The next request is of the stream. The first one begins with a small window, whatever a replay has left.
    pub(super) fn turn_to_stream(&mut self) {
        if let Some(bytes) = self.stream_window_bytes.take() {
            (self.window_bytes, self.is_starting) = (bytes.min(self.window_bytes), true);
        }
    }

    /// A request for this many extents was sent.
    pub(super) fn sent(&mut self, now: Duration, extents: u64) {
        if self.outstanding_bytes == 0 {
            self.busy = now;
        }
        self.outstanding_bytes += extents * EXTENT_SIZE;
    }

    /// An extent arrived; `round_trip` if it is the first of its request.
    pub(super) fn arrived(&mut self, now: Duration, wire_bytes: u32, round_trip: Option<Duration>, urgency: Urgency) {
        // While the window is the limit, a long path looks like a slow link; but not with more outstanding than what arrives.
        if self.outstanding_bytes > EXTENT_SIZE || self.window_bytes == EXTENT_SIZE {
            self.interval.0 += u64::from(wire_bytes);
            self.interval.1 += now.saturating_sub(self.busy);
        }
        self.busy = now;
        let (bytes, time) = self.interval;
        if time >= INTERVAL || (bytes >= INTERVAL_BYTES && time >= INTERVAL_MIN) {
            let rate = u128::from(bytes) * 1_000_000_000 / time.as_nanos();
            self.samples[self.taken % SAMPLES] = u64::try_from(rate).unwrap_or(u64::MAX);
            self.taken += 1;
            self.interval = (0, Duration::ZERO);
        }
        if let Some(time) = round_trip {
            self.adapt(now, time, wire_bytes, urgency);
        }
    }

    /// The source lacked the first extent of a request: that answer is no measurement.
    pub(super) fn restart_measuring(&mut self, now: Duration) {
        if self.measuring_since.take().is_some() {
            self.measured = now;
        }
    }

    /// This many extents are no longer awaited, for whatever reason.
    pub(super) fn left(&mut self, extents: u64) {
        self.outstanding_bytes -= extents * EXTENT_SIZE;
    }

    /// Adapts the window to a measured round trip.
    fn adapt(&mut self, now: Duration, time: Duration, wire_bytes: u32, urgency: Urgency) {
        let queue = if urgency == Urgency::Stream { QUEUE } else { QUEUE_REPLAY };
        let sent = now.saturating_sub(time);
        if self.measuring_since.is_some_and(|since| sent >= since) {
            // This extent was requested alone, so its time is the current shortest round trip.
            (self.round_trips, self.measured, self.measuring_since) = ([None; SIZES], now, None);
        } else if self.measuring_since.is_none() && now.saturating_sub(self.measured) > ROUND_TRIP_AGE {
            self.measuring_since = Some(now);
        }
        let eighth = EXTENT_SIZE / SIZES as u64;
        let size = usize::try_from(u64::from(wire_bytes) / eighth).unwrap_or(SIZES).min(SIZES - 1);
        let shortest = &mut self.round_trips[size];
        let is_unheard_of = shortest.is_none_or(|shortest| shortest > time + queue);
        let shortest = *shortest.insert(shortest.map_or(time, |shortest| shortest.min(time)));
        // Such a round trip may have waited too: there was nothing to compare it with, or only one that had to connect first.
        if is_unheard_of && urgency == Urgency::Stream {
            (self.round, self.luckiest) = (now, Duration::MAX);
            return;
        }
        // Some requests of a round trip wait for others that were sent at the same time. If even the fastest had to wait, there
        // is a queue.
        self.luckiest = self.luckiest.min(time - shortest);
        let is_round = sent >= self.round;
        if !is_round {
            return;
        }
        let luckiest = std::mem::replace(&mut self.luckiest, Duration::MAX);
        self.round = now;
        if luckiest > queue {
            self.is_starting = false;
            let longest = (shortest + luckiest).as_nanos();
            let fitting = u128::from(self.window_bytes) * (shortest + queue).as_nanos() / longest;
            let fitting = u64::try_from(fitting).expect("less than it was");
            self.window_bytes = fitting.max(self.window_bytes / 2).max(EXTENT_SIZE);
        } else if self.outstanding_bytes + 2 * self.batch() * EXTENT_SIZE >= self.window_bytes {
            let doubles = self.is_starting && (urgency != Urgency::Stream || shortest > SHORT_PATH);
            let more = if doubles { self.window_bytes } else { EXTENT_SIZE / 2 };
            self.window_bytes = (self.window_bytes + more).min(self.window_max_bytes);
        }
    }
}
