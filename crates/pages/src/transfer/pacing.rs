//! Paces the prefetch requests (replay and stream) to a source: as fast as possible without building up a queue on the path.
//!
//! ```text
//! round trip ── close to the minimum ──▶ window grows by half an extent per round trip (doubles at the start)
//!            ── longer (queueing) ─────▶ window shrinks in proportion, once per round trip
//! ```
//!
//! A demand has to wait behind whatever is queued, so the window follows round-trip times and not the rate. The measured rate
//! depends on when a thread reads the data, and is too high as often as too low; even a fraction of an overestimated rate fills
//! every queue.
//!
//! On a fast link, the processors are the bottleneck. Their scheduling looks like queueing, and keeps the window at a few extents,
//! each of which then costs a request and several wake-ups. So while no child faults, such a link has a minimum window (a *burst*).

use std::time::Duration;

use types::EXTENT_SIZE;

use super::{Config, Urgency};

/// Maximum number of extents in a request.
const BATCH_MAX: u64 = 16;
/// A round trip that exceeds the minimum by more than this indicates queueing. Smaller differences come from thread scheduling.
const QUEUE_DELAY_MAX: Duration = Duration::from_micros(500);
/// Like `QUEUE_DELAY_MAX`, but for replays. It is larger because children will wait for these extents, and a holder that must
/// first fetch an extent itself responds later.
const REPLAY_QUEUE_DELAY_MAX: Duration = Duration::from_millis(10);
/// The stream's window may double only if the round-trip time exceeds this value. Doubling overshoots, because a queue is
/// detected two round trips late, when the window has already quadrupled. With shorter round trips, linear growth is fast
/// enough.
const SHORT_PATH: Duration = Duration::from_millis(2);
/// The minimum round-trip time is measured again after this long, because routes change. Only one request is outstanding during
/// the measurement, so that this source's own traffic does not distort it.
const ROUND_TRIP_AGE: Duration = Duration::from_secs(5);
/// A bandwidth sample is complete once it covers this much time, or `INTERVAL_BYTES`.
const INTERVAL: Duration = Duration::from_millis(20);
/// A bandwidth sample is complete once it covers this many bytes, or `INTERVAL`.
const INTERVAL_BYTES: u64 = 1 << 20;
/// Minimum duration of a bandwidth sample. A shorter sample would measure thread scheduling instead of the link.
const INTERVAL_MIN: Duration = Duration::from_millis(4);
/// Initial window of a replay, in bytes.
const INITIAL_WINDOW: u64 = 8 * EXTENT_SIZE;
/// Link rate in bytes per second from which the stream may burst. It leaves a margin for overestimating 1 Gbit/s.
const BURST_RATE_MIN: u64 = 150_000_000;
/// Like `BURST_RATE_MIN`, for a link that is probably faster than it measures, because busy processors limit a small window.
const EXPECTED_BURST_RATE_MIN: u64 = 50_000_000;
const SAMPLES: usize = 8;
/// Number of classes into which extents are grouped by wire size. Round-trip times are compared only within a class, because
/// well-compressed extents arrive sooner.
const SIZES: usize = 8;

/// Pacing state of one source.
#[derive(Clone, Debug)]
pub(super) struct Pace {
    window_max_bytes: u64,
    outstanding_bytes: u64,
    /// The window that follows the queueing delay.
    window_bytes: u64,
    burst_window_bytes: u64,
    /// Whether the window is at least `burst_window_bytes`.
    is_bursting: bool,
    /// Link rate in bytes per second from which the stream may burst.
    burst_rate_min: u64,
    /// Whether the window is still in slow start, which ends when queueing is first detected.
    is_starting: bool,
    /// Initial window of the stream, in bytes; `None` once the stream has started.
    stream_window_bytes: Option<u64>,
    /// Start time of the current round, which lasts about one round trip. `min_delay` is the smallest queueing delay in this
    /// round.
    round: Duration,
    min_delay: Duration,
    /// Minimum time from a request to its first extent, per size class.
    round_trips: [Option<Duration>; SIZES],
    /// When the minimum round-trip times were last measured. `measuring_since` is the start of a measurement in progress.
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
            window_bytes: INITIAL_WINDOW.min(config.window_max_bytes),
            burst_window_bytes: config.burst_window_bytes.min(config.window_max_bytes),
            is_bursting: false,
            burst_rate_min: BURST_RATE_MIN,
            is_starting: true,
            stream_window_bytes: Some(config.stream_window_first_bytes),
            round: Duration::ZERO,
            min_delay: Duration::MAX,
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

    /// Returns the maximum number of extents in the next request. A batch is at most half the window, so that two requests can
    /// overlap. With a large window the fraction is smaller, because all extents of a batch enter the network's queue at once.
    pub(super) fn batch(&self) -> u64 {
        let window = self.usable_window_bytes() / EXTENT_SIZE;
        let usual = if self.is_bursting { BATCH_MAX } else { 4 };
        (window / 2).min((window / 8).max(usual)).clamp(1, BATCH_MAX)
    }

    /// Whether a batch may be sent.
    pub(super) fn has_room(&self) -> bool {
        let window_bytes = if self.measuring_since.is_some() { 0 } else { self.usable_window_bytes() };
        self.outstanding_bytes == 0 || self.outstanding_bytes + self.batch() * EXTENT_SIZE <= window_bytes
    }

    /// Starts or ends a burst. It starts only if the link is fast.
    pub(super) fn allow_burst(&mut self, is_allowed: bool) {
        self.is_bursting = is_allowed && self.link_bytes_per_second().is_some_and(|rate| rate >= self.burst_rate_min);
    }

    /// Lets the stream burst at a lower measured rate.
    pub(super) fn expect_fast_link(&mut self) {
        self.burst_rate_min = EXPECTED_BURST_RATE_MIN;
    }

    /// Skips the replay's slow start.
    pub(super) fn open_window(&mut self) {
        if self.stream_window_bytes.is_some() && self.is_starting {
            self.window_bytes = self.window_max_bytes;
        }
    }

    /// Switches to streaming. The first call shrinks the window to the stream's initial size, even if a replay has grown it.
    pub(super) fn start_stream(&mut self) {
        if let Some(bytes) = self.stream_window_bytes.take() {
            (self.window_bytes, self.is_starting) = (bytes.min(self.window_bytes), true);
        }
    }

    /// Records that a request for this many extents was sent.
    pub(super) fn sent(&mut self, now: Duration, extents: u64) {
        if self.outstanding_bytes == 0 {
            self.busy = now;
        }
        self.outstanding_bytes += extents * EXTENT_SIZE;
    }

    /// Records an extent's arrival. `round_trip` is set for the first extent of a request.
    pub(super) fn arrived(&mut self, now: Duration, wire_bytes: u32, round_trip: Option<Duration>, urgency: Urgency) {
        // Sample the bandwidth only while further extents are outstanding, or while the window is at its minimum. Otherwise the
        // sample would include idle time, and a high-latency link would look like a slow link.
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

    /// Abandons the round-trip measurement: a response saying that the extent is absent is not a valid sample.
    pub(super) fn restart_measuring(&mut self, now: Duration) {
        if self.measuring_since.take().is_some() {
            self.measured = now;
        }
    }

    /// Records that this many extents are no longer outstanding, for any reason.
    pub(super) fn left(&mut self, extents: u64) {
        self.outstanding_bytes -= extents * EXTENT_SIZE;
    }

    fn usable_window_bytes(&self) -> u64 {
        if self.is_bursting { self.window_bytes.max(self.burst_window_bytes) } else { self.window_bytes }
    }

    /// Adapts the window to a measured round trip.
    fn adapt(&mut self, now: Duration, time: Duration, wire_bytes: u32, urgency: Urgency) {
        let queue = if urgency == Urgency::Stream { QUEUE_DELAY_MAX } else { REPLAY_QUEUE_DELAY_MAX };
        let sent = now.saturating_sub(time);
        if self.measuring_since.is_some_and(|since| sent >= since) {
            // This extent was the only one in flight, so its round-trip time includes no queueing and becomes the new minimum.
            (self.round_trips, self.measured, self.measuring_since) = ([None; SIZES], now, None);
        } else if self.measuring_since.is_none() && now.saturating_sub(self.measured) > ROUND_TRIP_AGE {
            self.measuring_since = Some(now);
        }
        let eighth = EXTENT_SIZE / SIZES as u64;
        let size = usize::try_from(u64::from(wire_bytes) / eighth).unwrap_or(SIZES).min(SIZES - 1);
        let shortest = &mut self.round_trips[size];
        let is_new_baseline = shortest.is_none_or(|shortest| shortest > time + queue);
        let shortest = *shortest.insert(shortest.map_or(time, |shortest| shortest.min(time)));
        // This sample sets a new minimum round-trip time: the old minimum was missing or included connection setup. The sample
        // may itself include queueing, so leave the window unchanged.
        if is_new_baseline && urgency == Urgency::Stream {
            (self.round, self.min_delay) = (now, Duration::MAX);
            return;
        }
        // Track the smallest delay of the round. Some requests always wait behind others that were sent at the same time, so
        // the path counts as congested only if even the fastest request was delayed.
        self.min_delay = self.min_delay.min(time - shortest);
        let is_round = sent >= self.round;
        if !is_round {
            return;
        }
        let min_delay = std::mem::replace(&mut self.min_delay, Duration::MAX);
        self.round = now;
        if min_delay > queue {
            self.is_starting = false;
            let longest = (shortest + min_delay).as_nanos();
            let fitting = u128::from(self.window_bytes) * (shortest + queue).as_nanos() / longest;
            let fitting = u64::try_from(fitting).expect("smaller than the current window");
            self.window_bytes = fitting.max(self.window_bytes / 2).max(EXTENT_SIZE);
        } else if self.outstanding_bytes + 2 * self.batch() * EXTENT_SIZE >= self.window_bytes {
            let doubles = self.is_starting && (urgency != Urgency::Stream || shortest > SHORT_PATH);
            let more = if doubles { self.window_bytes } else { EXTENT_SIZE / 2 };
            self.window_bytes = (self.window_bytes + more).min(self.window_max_bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the pace of a stream whose extents have arrived at this interval.
    fn measured(interval: Duration) -> Pace {
        let mut pace = Pace::new(&Config::default());
        pace.start_stream();
        pace.sent(Duration::ZERO, 64);

        for number in 1..=64u32 {
            pace.arrived(interval * number, 65_536, None, Urgency::Stream);
            pace.left(1);
        }
        pace
    }

    /// Returns the number of extents that may be requested at once.
    fn room(mut pace: Pace, may_burst: bool) -> u64 {
        pace.allow_burst(may_burst);
        while pace.has_room() {
            let batch = pace.batch();
            pace.sent(Duration::ZERO, batch);
        }
        pace.outstanding_bytes() / EXTENT_SIZE
    }

    #[test]
    fn only_a_link_faster_than_a_gigabit_bursts() {
        let gigabit = measured(Duration::from_micros(524));
        assert_eq!(room(gigabit, true), 2);

        let faster = measured(Duration::from_micros(200));
        assert_eq!(room(faster.clone(), false), 2);
        assert_eq!(room(faster, true), 32);
    }

    #[test]
    fn a_link_that_should_be_fast_bursts_unless_it_is_slow() {
        for (interval_us, extents) in [(700, 32), (5000, 2)] {
            let mut pace = measured(Duration::from_micros(interval_us));
            pace.expect_fast_link();
            assert_eq!(room(pace, true), extents);
        }
    }
}
