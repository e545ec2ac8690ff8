//! Settings for how datagrams are impaired.

use std::str::FromStr;
use std::time::Duration;

use thiserror::Error;

/// Direction of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Direction {
    /// From a client to the server.
    ToUpstream,
    /// From the server to a client.
    ToClient,
}

/// Impairments of one direction. The default forwards datagrams unchanged.
///
/// Probabilities apply to each datagram independently. A lost datagram is not duplicated.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Impairment {
    /// Delay of each datagram.
    pub delay: Duration,
    /// Maximum additional delay, drawn uniformly. Datagrams that are closer together than this can be reordered.
    pub jitter: Duration,
    /// Probability that a datagram is dropped.
    pub loss: Probability,
    /// Probability that a datagram is duplicated. The duplicate is intact and has its own jitter.
    pub duplicate: Probability,
    /// Probability that a datagram is delayed by `hold_back`, so that later ones overtake it.
    pub reorder: Probability,
    /// Additional delay of reordered datagrams. Default: 1 ms.
    pub hold_back: Duration,
    /// Probability that one bit of a datagram is flipped.
    pub corrupt: Probability,
    /// Rate limit, shared by all flows in this direction.
    pub rate: Option<Rate>,
    /// Whether all new datagrams are dropped. Datagrams already in flight are still delivered.
    pub is_blocked: bool,
}

impl Default for Impairment {
    fn default() -> Self {
        Self {
            delay: Duration::ZERO,
            jitter: Duration::ZERO,
            loss: Probability::NEVER,
            duplicate: Probability::NEVER,
            reorder: Probability::NEVER,
            hold_back: Duration::from_millis(1),
            corrupt: Probability::NEVER,
            rate: None,
            is_blocked: false,
        }
    }
}

impl Impairment {
    /// Returns an impairment that drops everything.
    #[must_use]
    pub fn blocked() -> Self {
        Self { is_blocked: true, ..Self::default() }
    }
}

/// A probability from 0 (never) to 1 (always).
#[derive(Clone, Copy, Debug, PartialEq, derive_more::Display)]
pub struct Probability(f64);

impl Probability {
    /// Probability 0.
    pub const NEVER: Self = Self(0.0);
    /// Probability 1.
    pub const ALWAYS: Self = Self(1.0);

    /// Creates a probability.
    ///
    /// # Errors
    /// [`ProbabilityError`] if `chance` is not between 0 and 1.
    pub fn new(chance: f64) -> Result<Self, ProbabilityError> {
        if (0.0..=1.0).contains(&chance) { Ok(Self(chance)) } else { Err(ProbabilityError(chance.to_string())) }
    }

    /// Returns the value, from 0 to 1.
    #[must_use]
    pub fn get(self) -> f64 {
        self.0
    }

    /// Whether the event happens, for a uniform `draw` from [0, 1).
    pub(super) fn happens(self, draw: f64) -> bool {
        draw < self.0
    }
}

impl FromStr for Probability {
    type Err = ProbabilityError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let chance = text.parse().map_err(|_| ProbabilityError(text.to_owned()))?;
        Self::new(chance)
    }
}

/// Error for an invalid probability.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("invalid probability {0}: expected a number from 0 (never) to 1 (always)")]
pub struct ProbabilityError(String);

/// A token bucket with a bounded queue in front of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    /// Rate in bytes of UDP payload per second. 0 is treated as 1.
    pub bytes_per_second: u64,
    /// Bytes that may be sent at once after an idle period.
    pub burst_bytes: u64,
    /// Queue size. Datagrams that do not fit are dropped.
    pub queue_bytes: u64,
}

impl Rate {
    /// Creates a rate limit with a burst of 16 KiB and a queue of 50 ms or 64 KiB, whichever is larger.
    #[must_use]
    pub fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second, burst_bytes: 16 << 10, queue_bytes: (bytes_per_second / 20).max(64 << 10) }
    }
}
