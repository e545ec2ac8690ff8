//! Samples of one run: percentiles and a histogram.

use std::time::Duration;

use serde::Serialize;
use types::time::microseconds;

use crate::cli::progress::percentile;

/// Times in microseconds, sorted.
#[derive(Clone, Debug, Default)]
pub(super) struct Samples(Vec<u64>);

/// One bar of a histogram.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Bar {
    /// Inclusive lower bound, in microseconds.
    pub(super) from_us: u64,
    /// Exclusive upper bound, in microseconds.
    pub(super) to_us: u64,
    /// Number of samples.
    pub(super) count: usize,
}

impl Samples {
    pub(super) fn of(times: &[Duration]) -> Self {
        Self::from_us(times.iter().map(|time| microseconds(*time)).collect())
    }

    pub(super) fn from_us(mut times_us: Vec<u64>) -> Self {
        times_us.sort_unstable();
        Self(times_us)
    }

    pub(super) fn n(&self) -> usize {
        self.0.len()
    }

    pub(super) fn p50(&self) -> u64 {
        percentile(&self.0, 50)
    }

    pub(super) fn p99(&self) -> u64 {
        percentile(&self.0, 99)
    }

    /// Returns a histogram without gaps between the first and the last bar. A bar is at most a quarter as wide as its lower
    /// bound.
    pub(super) fn histogram(&self) -> Vec<Bar> {
        let (Some(first), Some(last)) = (self.0.first(), self.0.last()) else { return Vec::new() };
        let (mut bars, mut rest) = (Vec::new(), &self.0[..]);
        let mut next_us = *first;
        while next_us <= *last {
            let (from_us, to_us) = bounds(next_us);
            let count = rest.partition_point(|sample| *sample < to_us);
            bars.push(Bar { from_us, to_us, count });
            (rest, next_us) = (&rest[count..], to_us);
        }
        bars
    }
}

/// Returns the lower and upper bound of the histogram bar that contains `time_us`. Each range between two powers of two is
/// split into four bars.
fn bounds(time_us: u64) -> (u64, u64) {
    let shift = time_us.checked_ilog2().unwrap_or(0).saturating_sub(2);
    let from_us = time_us >> shift << shift;
    (from_us, from_us.saturating_add(1 << shift))
}

/// Returns how many consecutive operations of `each_us` microseconds fit into `time`.
pub(super) fn fits(time: Duration, each_us: u64) -> u64 {
    microseconds(time) / each_us.max(1)
}

/// Returns the ratio of a time to its control, or `None` if the control is zero.
pub(super) fn ratio(of_us: u64, control_us: u64) -> Option<f64> {
    #[expect(clippy::cast_precision_loss, reason = "minutes in microseconds are exact in an f64")]
    (control_us > 0).then(|| of_us as f64 / control_us as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_sample_is_in_one_bar_and_bars_touch() {
        let samples = Samples::from_us(vec![0, 1, 3, 900, 901, 1023, 1024, 1500, 70_000, 70_000]);
        let bars = samples.histogram();
        assert_eq!(bars.iter().map(|bar| bar.count).sum::<usize>(), samples.n());
        assert!(bars.windows(2).all(|pair| pair[0].to_us == pair[1].from_us), "{bars:?}");
        assert_eq!((bars[0].from_us, bars[0].count), (0, 1));
        let of = |time| *bars.iter().find(|bar| (bar.from_us..bar.to_us).contains(&time)).unwrap();
        assert_eq!(of(900), Bar { from_us: 896, to_us: 1024, count: 3 });
        assert_eq!(of(1024).count, 1);
        assert_eq!(of(70_000).count, 2);
        assert_eq!(bars.last().unwrap().count, 2, "the last bar holds the longest samples");
        assert!(bars.len() < 80);
    }

    #[test]
    fn no_time_is_too_long_for_a_bar() {
        assert!(Samples::default().histogram().is_empty());
        assert_eq!(Samples::from_us(vec![5]).histogram(), [Bar { from_us: 5, to_us: 6, count: 1 }]);
        let hours = 3_600_000_000_u64;
        let bars = Samples::from_us(vec![hours, hours]).histogram();
        assert!(bars.len() == 1 && (bars[0].from_us..bars[0].to_us).contains(&hours));
    }

    #[test]
    fn percentiles_and_ratios_are_those_of_the_samples() {
        let samples = Samples::from_us((1..=200).rev().collect());
        assert_eq!((samples.n(), samples.p50(), samples.p99()), (200, 100, 198));
        assert_eq!((ratio(300, 200), ratio(300, 0)), (Some(1.5), None));
    }
}
