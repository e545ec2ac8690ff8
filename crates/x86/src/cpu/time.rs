//! The guest's TSC and clock, derived from the host's TSC.

use std::time::SystemTime;

/// Mapping from the host's TSC to the guest's TSC and clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Time {
    host_khz: u32,
    guest_khz: u32,
    /// Host TSC at which `tsc` and `nanoseconds` were sampled.
    since: u64,
    tsc: u64,
    nanoseconds: u64,
}

impl Time {
    pub(crate) fn new(host_khz: u32, guest_khz: u32, host: u64) -> Self {
        Self { host_khz: host_khz.max(1), guest_khz, since: host, tsc: 0, nanoseconds: 0 }
    }

    /// Returns the guest TSC at host TSC `host`.
    pub(crate) fn at(&self, host: u64) -> u64 {
        let passed = host.saturating_sub(self.since);
        let ticks = if self.host_khz == self.guest_khz { passed } else { scale(passed, self.guest_khz, self.host_khz) };
        self.tsc.wrapping_add(ticks)
    }

    /// Returns the guest clock at host TSC `host`.
    pub(crate) fn nanoseconds(&self, host: u64) -> u64 {
        self.nanoseconds.wrapping_add(scale(host.saturating_sub(self.since), 1_000_000, self.host_khz))
    }

    pub(crate) fn set(&mut self, host: u64, tsc: u64) {
        *self = Self { since: host, tsc, nanoseconds: self.nanoseconds(host), ..*self };
    }

    pub(crate) fn set_nanoseconds(&mut self, host: u64, nanoseconds: u64) {
        *self = Self { since: host, tsc: self.at(host), nanoseconds, ..*self };
    }

    /// Returns the host's Unix time in nanoseconds.
    pub(crate) fn wall_nanoseconds(&self) -> u64 {
        let passed = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        u64::try_from(passed.as_nanos()).unwrap_or(u64::MAX)
    }
}

fn scale(ticks: u64, to: u32, from: u32) -> u64 {
    (u128::from(ticks) * u128::from(to) / u128::from(from)) as u64
}

#[cfg(test)]
mod tests {
    use super::Time;

    #[test]
    fn time_continues_from_the_value_set() {
        let mut time = Time::new(2_000_000, 1_000_000, 100);
        assert_eq!((time.at(2_100), time.nanoseconds(2_100)), (1_000, 1_000));
        time.set(2_100, 50_000);
        assert_eq!((time.at(2_100), time.nanoseconds(4_100)), (50_000, 2_000));
        time.set_nanoseconds(4_100, 7);
        assert_eq!((time.at(4_100), time.nanoseconds(4_100)), (51_000, 7));
    }
}
