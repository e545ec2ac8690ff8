//! Decides when a CPU that keeps much decoded or translated code is idle, and frees it.
//!
//! Only the time in HLT counts. A CPU that waits for a host CPU or for a page also executes little, but still needs its code.

use std::time::Duration;

/// A CPU is busy if it executes this many instructions for each `SAMPLE_TIME` that it is halted.
const BUSY_INSTRUCTIONS: u64 = 2_000_000;
const SAMPLE_TIME: Duration = Duration::from_secs(1);
/// Time in HLT after which a CPU that is no longer busy frees its code.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// A CPU's recent work and halts.
#[derive(Debug, Default)]
pub(super) struct Idleness {
    /// Number of instructions that had been executed when the current sample began.
    sample_start: u64,
    /// Time in HLT during the current sample.
    sample_halted: Duration,
    /// Time in HLT with much code, since the CPU was last busy or freed its code.
    halted: Duration,
    /// Number of releases since the CPU was last busy.
    releases: u32,
    /// Whether the code is to be freed at the next halt, however little it is.
    pub(super) is_release_requested: bool,
}

impl Idleness {
    /// Records the total number of instructions executed. Call this before each halt.
    pub(super) fn note_progress(&mut self, executed: u64) {
        if executed - self.sample_start >= BUSY_INSTRUCTIONS {
            *self = Self { sample_start: executed, ..Self::default() };
        } else if self.sample_halted >= SAMPLE_TIME {
            self.sample_start = executed;
            self.sample_halted = Duration::ZERO;
        }
    }

    pub(super) fn note_halt(&mut self, duration: Duration, has_much_code: bool) {
        self.sample_halted += duration;
        self.halted = if has_much_code { self.halted + duration } else { Duration::ZERO };
    }

    pub(super) fn note_release(&mut self) {
        self.halted = Duration::ZERO;
        self.releases += 1;
    }

    /// Returns the time in HLT that remains until the code is freed. The timeout doubles with each release, since a guest whose
    /// timers alone need much code would otherwise translate and free it every few seconds.
    pub(super) fn time_left(&self) -> Duration {
        IDLE_TIMEOUT.saturating_mul(2_u32.saturating_pow(self.releases)).saturating_sub(self.halted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of releases of a guest that always has much code, and executes `instructions` before each halt.
    fn releases(instructions: u64, halt: Duration, halts: u64) -> u32 {
        let mut idleness = Idleness::default();
        let mut count = 0;

        for round in 1..=halts {
            idleness.note_progress(round * instructions);
            if idleness.time_left().is_zero() {
                idleness.note_release();
                count += 1;
            }
            idleness.note_halt(halt, true);
        }
        count
    }

    #[test]
    fn a_cpu_that_works_or_hardly_halts_keeps_its_code() {
        assert_eq!(releases(1_500_000, Duration::from_millis(500), 1000), 0);
        assert_eq!(releases(100, Duration::from_millis(1), 1000), 0);
    }

    #[test]
    fn timers_alone_cause_ever_fewer_releases() {
        let tick = Duration::from_millis(500);
        assert_eq!(releases(50_000, tick, 12), 1);
        // In an hour: after 5, 15, 35, ..., 2,555 s.
        assert_eq!(releases(50_000, tick, 7200), 9);
    }

    #[test]
    fn work_restores_the_first_timeout() {
        let mut idleness = Idleness::default();
        idleness.note_release();
        assert_eq!(idleness.time_left(), 2 * IDLE_TIMEOUT);

        idleness.note_progress(BUSY_INSTRUCTIONS);
        assert_eq!(idleness.time_left(), IDLE_TIMEOUT);
    }

    #[test]
    fn a_rest_with_little_code_does_not_count_against_the_next_command() {
        let mut idleness = Idleness::default();
        idleness.note_halt(10 * IDLE_TIMEOUT, false);
        assert_eq!(idleness.time_left(), IDLE_TIMEOUT);
    }
}
