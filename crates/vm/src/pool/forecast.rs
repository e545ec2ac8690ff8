//! The one rule for everything that is made before a fork needs it: shells, prepared workers, spare children and taps.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Requests that arrive within this time are served from the stock, since refilling it may have to wait that long.
pub const BURST_TIME: Duration = Duration::from_millis(250);
/// Time for which a burst is expected to occur again.
const MEMORY: Duration = Duration::from_secs(60);

/// Predicts demand from recent requests: the largest burst of the last minute, without the request that set the record. So a
/// steady load counts with its rate, and a large request counts once it has been repeated.
#[derive(Debug)]
pub struct Forecast {
    /// Time after the last request for which anything is wanted.
    retention: Duration,
    /// The requests within [`BURST_TIME`] of the last one, oldest first.
    burst: VecDeque<(Instant, u32)>,
    largest: WindowMax,
    largest_repeated: WindowMax,
}

impl Forecast {
    /// Creates a forecast that wants nothing from `retention` after the last request on.
    #[must_use]
    pub fn new(retention: Duration) -> Self {
        Self { retention, burst: VecDeque::new(), largest: WindowMax::default(), largest_repeated: WindowMax::default() }
    }

    /// Records a request for `count` items.
    pub fn note(&mut self, now: Instant, count: u32) {
        self.burst.retain(|(at, _)| now < *at + BURST_TIME);
        self.burst.push_back((now, count));
        let burst = self.burst.iter().fold(0_u32, |sum, (_, count)| sum.saturating_add(*count));
        self.largest_repeated.note(now, burst.min(self.largest.at(now)));
        self.largest.note(now, burst);
    }

    /// Records that a request for `count` items is certain to come.
    pub(super) fn announce(&mut self, now: Instant, count: u32) {
        self.note(now, 0);
        self.largest_repeated.note(now, count);
    }

    /// Returns the time from which nothing is wanted, unless there has been no request.
    #[must_use]
    pub fn expiry(&self) -> Option<Instant> {
        self.burst.back().map(|(last, _)| *last + self.retention)
    }

    /// Returns how many items to keep ready: at least `least` until the expiry, and none afterwards.
    #[must_use]
    pub fn wanted(&self, now: Instant, least: u32) -> u32 {
        if self.expiry().is_some_and(|expiry| now < expiry) { self.largest_repeated.at(now).max(least) } else { 0 }
    }
}

/// The maximum of the counts of the last [`MEMORY`]. Each entry is a count and its expiry. Only counts that are larger than all
/// later ones are kept, so the first unexpired entry is the maximum.
#[derive(Debug, Default)]
struct WindowMax(Vec<(u32, Instant)>);

impl WindowMax {
    fn note(&mut self, now: Instant, count: u32) {
        self.0.retain(|(other, until)| *other > count && now <= *until);
        self.0.push((count, now + MEMORY));
    }

    fn at(&self, now: Instant) -> u32 {
        self.0.iter().find(|(_, until)| now <= *until).map_or(0, |(count, _)| *count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_is_expected_for_a_minute_after_it_repeats() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut forecast = Forecast::new(Duration::from_secs(600));
        // Each tuple has the time in seconds, the count that is wanted just before that time, and the actual count.
        for (second, wanted, count) in [(0, 0, 100), (40, 0, 100), (80, 100, 80), (81, 100, 1), (120, 80, 500), (179, 80, 1)] {
            assert_eq!(forecast.wanted(at(second), 0), wanted, "at {second} s");
            forecast.note(at(second), count);
        }
        assert_eq!([181, 240].map(|second| forecast.wanted(at(second), 0)), [1, 0]);
        assert_eq!([778, 779].map(|second| forecast.wanted(at(second), 4)), [4, 0]);
    }

    #[test]
    fn steady_load_counts_with_its_rate() {
        let start = Instant::now();
        for (interval_ms, wanted) in [(1000, 1), (50, 5), (2, 125)] {
            let (mut forecast, at) = (Forecast::new(MEMORY), |number: u64| start + Duration::from_millis(number * interval_ms));
            (0..1000).for_each(|number| forecast.note(at(number), 1));
            assert_eq!(forecast.wanted(at(1000), 0), wanted);
        }
    }
}
