//! Guest TSC values and frequency.

use std::num::NonZeroU32;
use std::time::Duration;

/// A value of the guest's time stamp counter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tsc(pub u64);

/// Frequency of a guest's TSC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TscRate {
    khz: NonZeroU32,
}

impl TscRate {
    /// Creates a rate from a frequency in kHz.
    #[must_use]
    pub fn new(khz: NonZeroU32) -> Self {
        Self { khz }
    }

    /// Returns the frequency in kHz.
    #[must_use]
    pub fn khz(self) -> u32 {
        self.khz.get()
    }

    /// Converts ticks to nanoseconds, rounding down.
    #[must_use]
    pub fn nanoseconds(self, ticks: u64) -> u64 {
        let exact = u128::from(ticks) * 1_000_000 / u128::from(self.khz.get());
        u64::try_from(exact).unwrap_or(u64::MAX)
    }

    /// Converts nanoseconds to ticks, rounding up so that an event never fires early.
    #[must_use]
    pub fn ticks(self, nanoseconds: u64) -> u64 {
        let exact = (u128::from(nanoseconds) * u128::from(self.khz.get())).div_ceil(1_000_000);
        u64::try_from(exact).unwrap_or(u64::MAX)
    }

    /// Returns the time from `now` until `then`, rounded up, or zero if `then` has passed.
    #[must_use]
    pub fn until(self, now: Tsc, then: Tsc) -> Duration {
        match then.0.saturating_sub(now.0) {
            0 => Duration::ZERO,
            ticks => Duration::from_nanos(self.nanoseconds(ticks).saturating_add(1)),
        }
    }
}
