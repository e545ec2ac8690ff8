//! Delays between retries.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};

/// A sequence of delays that doubles up to a maximum.
#[derive(Debug)]
pub struct Backoff {
    settings: ExponentialBuilder,
    delays: ExponentialBackoff,
}

impl Backoff {
    /// Creates a sequence that starts with `first`.
    #[must_use]
    pub fn new(first: Duration, max: Duration) -> Self {
        Self::of(ExponentialBuilder::new().with_min_delay(first).with_max_delay(max).without_max_times())
    }

    /// Makes each delay up to twice as long, at random, so that the clients of one server do not all retry at once.
    #[must_use]
    pub fn with_jitter(self, seed: u64) -> Self {
        Self::of(self.settings.with_jitter().with_jitter_seed(seed))
    }

    /// Returns the next delay.
    ///
    /// # Panics
    /// Never: the sequence has no end.
    pub fn next_delay(&mut self) -> Duration {
        self.delays.next().expect("the sequence has no end")
    }

    /// Starts the sequence again, such as after a success.
    pub fn reset(&mut self) {
        self.delays = self.settings.build();
    }

    fn of(settings: ExponentialBuilder) -> Self {
        Self { settings, delays: settings.build() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(backoff: &mut Backoff) -> [f64; 6] {
        std::array::from_fn(|_| backoff.next_delay().as_secs_f64())
    }

    #[test]
    fn delays_double_up_to_the_maximum_until_a_reset() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));
        assert_eq!(seconds(&mut backoff), [1.0, 2.0, 4.0, 8.0, 10.0, 10.0]);

        backoff.reset();
        assert_eq!(backoff.next_delay(), Duration::from_secs(1));
    }

    #[test]
    fn jitter_depends_on_the_seed_and_at_most_doubles_a_delay() {
        let second = Duration::from_secs(1);
        let [one, other] = [1, 2].map(|seed| seconds(&mut Backoff::new(second, second).with_jitter(seed)));
        assert_ne!(one, other);
        assert!(one.iter().chain(&other).all(|delay| (1.0..=2.0).contains(delay)));
    }
}
