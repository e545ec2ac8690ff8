//! Failure detection timeouts.

use std::time::Duration;

use thiserror::Error;

/// Heartbeat timeout of a cluster. Other timeouts between members scale with it, to allow for slow links. All members must use
/// the same value, since whichever member is the leader applies its own setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    suspect_after: Duration,
}

/// Error for a timeout that is out of range.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("the heartbeat timeout must be {} to {} s", Timing::MIN.as_secs(), Timing::MAX.as_secs())]
pub struct TimingError;

impl Default for Timing {
    fn default() -> Self {
        Self { suspect_after: Self::DEFAULT }
    }
}

impl Timing {
    const DEFAULT: Duration = Duration::from_secs(5);
    const MIN: Duration = Duration::from_secs(1);
    const MAX: Duration = Duration::from_secs(30);

    /// Creates timeouts under which a node is marked as suspect once it has sent no heartbeat for the duration `silence`.
    ///
    /// # Errors
    /// [`TimingError`] if that is less than one second or more than thirty.
    pub fn suspecting_after(silence: Duration) -> Result<Self, TimingError> {
        let is_allowed = (Self::MIN..=Self::MAX).contains(&silence);
        if is_allowed { Ok(Self { suspect_after: silence }) } else { Err(TimingError) }
    }

    /// Returns the time without a heartbeat after which a node is suspected.
    #[must_use]
    pub fn suspect_after(self) -> Duration {
        self.suspect_after
    }

    /// Returns the time without a heartbeat after which a node is declared lost.
    #[must_use]
    pub fn lost_after(self) -> Duration {
        self.suspect_after * 3
    }

    /// Scales `usual`, a timeout that suits the default heartbeat timeout of five seconds, to the configured heartbeat timeout.
    /// The result is never less than `usual`, since a short heartbeat timeout does not make responses faster.
    #[must_use]
    pub fn stretch(self, usual: Duration) -> Duration {
        usual.mul_f64(self.suspect_after.max(Self::DEFAULT).as_secs_f64() / Self::DEFAULT.as_secs_f64())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_scale_up_but_never_down() {
        let of = |seconds| Timing::suspecting_after(Duration::from_secs(seconds));
        let usual = Duration::from_millis(250);
        assert_eq!(of(5), Ok(Timing::default()));
        assert_eq!(of(20).unwrap().stretch(usual), Duration::from_secs(1));
        assert_eq!((of(1).unwrap().stretch(usual), of(1).unwrap().lost_after()), (usual, Duration::from_secs(3)));
        assert_eq!((of(0), of(31)), (Err(TimingError), Err(TimingError)));
    }
}
