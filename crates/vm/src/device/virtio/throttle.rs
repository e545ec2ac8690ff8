//! Limits the rate at which a device moves data.

use std::num::NonZeroU64;
use std::time::{Duration, Instant};

/// A device that was idle may move this much time's worth of data at once.
const BURST: Duration = Duration::from_millis(50);

/// A token bucket. A request of any size may pass, and the following ones wait until it has been paid for.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Throttle {
    bytes_per_second: Option<NonZeroU64>,
    /// Time at which all data so far would have been moved at that rate.
    paid_until: Option<Instant>,
}

impl Throttle {
    pub(crate) fn new(bytes_per_second: Option<NonZeroU64>) -> Self {
        Self { bytes_per_second, paid_until: None }
    }

    /// Returns the time until the next request may pass.
    pub(crate) fn delay(&self) -> Duration {
        self.paid_until.map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now() + BURST))
    }

    pub(crate) fn is_open(&self) -> bool {
        self.delay().is_zero()
    }

    /// Accounts for a request that has passed.
    pub(crate) fn charge(&mut self, bytes: usize) {
        let Some(rate) = self.bytes_per_second else { return };
        let (now, cost) = (Instant::now(), Duration::from_nanos((bytes as u64).saturating_mul(1_000_000_000) / rate));
        self.paid_until = Some(self.paid_until.map_or(now, |until| until.max(now)) + cost);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_wait_until_earlier_ones_are_paid_for() {
        let (mut unlimited, mut limited) = (Throttle::default(), Throttle::new(NonZeroU64::new(1000)));
        for throttle in [&mut unlimited, &mut limited] {
            throttle.charge(10);
            assert!(throttle.is_open(), "within the burst");
            throttle.charge(1_000_000);
        }
        assert!(unlimited.is_open());
        assert!((900..1000).contains(&limited.delay().as_secs()), "{:?}", limited.delay());
    }
}
