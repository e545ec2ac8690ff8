//! The LAPIC timer. Its bus clock ticks once per nanosecond, as in KVM, so saved counts are compatible.

use super::{Tsc, TscRate};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    OneShot,
    Periodic,
    Deadline,
}

impl Mode {
    /// Decodes the mode from the LVT timer register.
    pub(super) fn of(vector: u32) -> Self {
        match vector >> 17 & 3 {
            1 => Self::Periodic,
            2 => Self::Deadline,
            _ => Self::OneShot,
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Timer {
    rate: TscRate,
    mode: Mode,
    /// Nanoseconds per decrement of the timer's count: 1 to 128.
    divide: u64,
    initial_count: u32,
    /// Next expiry, or `None` while the timer is stopped.
    fires: Option<Tsc>,
}

impl Timer {
    pub(super) fn new(rate: TscRate) -> Self {
        Self { rate, mode: Mode::OneShot, divide: divide_of(0), initial_count: 0, fires: None }
    }

    pub(super) fn rate(&self) -> TscRate {
        self.rate
    }

    pub(super) fn next_event(&self) -> Option<Tsc> {
        self.fires
    }

    /// Returns whether the timer has fired since the last call.
    pub(super) fn advance(&mut self, now: Tsc) -> bool {
        let Some(due) = self.fires.filter(|due| *due <= now) else { return false };
        let period = self.ticks(self.initial_count);
        self.fires = (self.mode == Mode::Periodic && period > 0)
            .then(|| Tsc(due.0.saturating_add(((now.0 - due.0) / period + 1).saturating_mul(period))));
        true
    }

    /// Writes the initial count. Returns false in TSC-deadline mode, where the write is ignored.
    pub(super) fn start(&mut self, count: u32, now: Tsc) -> bool {
        if self.mode == Mode::Deadline {
            return false;
        }
        self.initial_count = count;
        self.fires = (count > 0).then(|| self.after(count, now));
        true
    }

    /// Returns the current count. It is at least 1 for a running timer, which would otherwise stop after a save and restore.
    pub(super) fn current_count(&self, now: Tsc) -> u32 {
        match self.fires {
            Some(due) if self.mode != Mode::Deadline => {
                let left = self.rate.nanoseconds(due.0.saturating_sub(now.0)) / self.divide;
                u32::try_from(left).unwrap_or(u32::MAX).max(1)
            }
            _ => 0,
        }
    }

    /// Sets the mode. Returns whether the timer was reset, which happens on entering or leaving TSC-deadline mode.
    pub(super) fn set_mode(&mut self, mode: Mode) -> bool {
        let is_lost = (mode == Mode::Deadline) != (self.mode == Mode::Deadline);
        self.mode = mode;
        if is_lost {
            self.fires = None;
            self.initial_count = 0;
        }
        is_lost
    }

    /// Sets the divisor and preserves the current count.
    pub(super) fn set_divide(&mut self, register: u32, now: Tsc) {
        let count = self.current_count(now);
        self.divide = divide_of(register);
        if count > 0 {
            self.fires = Some(self.after(count, now));
        }
    }

    pub(super) fn deadline(&self) -> u64 {
        self.fires.filter(|_| self.mode == Mode::Deadline).map_or(0, |due| due.0)
    }

    /// Sets the TSC deadline. Ignored in other modes, as on hardware.
    pub(super) fn set_deadline(&mut self, value: u64) {
        if self.mode == Mode::Deadline {
            self.fires = (value > 0).then_some(Tsc(value));
        }
    }

    pub(super) fn restore(&mut self, mode: Mode, divide: u32, initial_count: u32, current_count: u32, now: Tsc) {
        self.mode = mode;
        self.divide = divide_of(divide);
        self.initial_count = initial_count;
        // KVM may save a count of zero at the very end of a period. Start a new period in that case.
        let left = if mode == Mode::Periodic && current_count == 0 { initial_count } else { current_count };
        let is_running = mode != Mode::Deadline && initial_count > 0 && left > 0;
        self.fires = is_running.then(|| self.after(left, now));
    }

    fn after(&self, count: u32, now: Tsc) -> Tsc {
        Tsc(now.0.saturating_add(self.ticks(count)))
    }

    fn ticks(&self, count: u32) -> u64 {
        self.rate.ticks(u64::from(count) * self.divide)
    }
}

/// Decodes the divide configuration register: bits 0, 1 and 3 select a power of two, and 7 means divide by 1.
fn divide_of(register: u32) -> u64 {
    let exponent = register & 3 | register >> 1 & 4;
    1 << ((exponent + 1) & 7)
}
