//! Tracks which machines are idle, and chooses those that drop their page cache or are paged out.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use types::MachineId;

/// A machine is idle while it uses less than 1/`BUSY_SHARE` of a CPU.
const BUSY_SHARE: u32 = 10;
/// Activity is judged over intervals of at least this length.
const SAMPLE_MIN: Duration = Duration::from_millis(20);
/// Time for which a machine must have been idle before it is paged out, unless the memory limit is exceeded.
const PAGE_OUT_AFTER: Duration = Duration::from_secs(1);
/// Machines with less private memory than this, in bytes, are not paged out.
const PAGE_OUT_BYTES_MIN: u64 = 4 << 20;
/// Delay before a machine is tried again after paging it out has freed nothing.
const PAGE_OUT_RETRY: Duration = Duration::from_secs(2);
/// A guest is asked to drop its page cache once its private memory and its shared disk reads have grown by this many bytes.
const DROP_CACHES_BYTES_MIN: u64 = 32 << 20;
/// Maximum number of guests that are asked after one measurement.
const DROP_CACHES_AT_ONCE: usize = 16;

/// The recent activity of all machines.
#[derive(Default)]
pub(super) struct Activity {
    machines: HashMap<MachineId, Tracked>,
    pub(super) drop_caches_after: Option<Duration>,
}

struct Tracked {
    bytes: u64,
    /// The least private memory since the guest was last asked to drop its page cache.
    least_bytes: u64,
    /// The total of its shared disk reads at that request.
    mapped_bytes: u64,
    cpu: Duration,
    sampled_at: Instant,
    /// Its share of a CPU between the last two measurements, in thousandths.
    busy_millis: Option<u64>,
    idle_since: Option<Instant>,
    /// When paging out last freed nothing, and whether it was urgent.
    exhausted: Option<(Instant, bool)>,
}

impl Activity {
    /// Takes a new measurement of each machine's private memory and CPU time.
    pub(super) fn record(&mut self, measured: &HashMap<MachineId, (u64, Duration)>, now: Instant) {
        self.machines.retain(|id, _| measured.contains_key(id));
        for (id, &(bytes, cpu)) in measured {
            let (sampled_at, busy_millis, idle_since, exhausted) = (now, None, None, None);
            let new = Tracked { bytes, least_bytes: 0, mapped_bytes: 0, cpu, sampled_at, busy_millis, idle_since, exhausted };
            let machine = self.machines.entry(*id).or_insert(new);
            (machine.bytes, machine.least_bytes) = (bytes, machine.least_bytes.min(bytes));
            let passed = now.saturating_duration_since(machine.sampled_at);
            if passed >= SAMPLE_MIN {
                let is_idle = cpu.saturating_sub(machine.cpu) * BUSY_SHARE < passed;
                let millis = cpu.saturating_sub(machine.cpu).as_micros() * 1000 / passed.as_micros();
                machine.busy_millis = millis.try_into().ok();
                machine.idle_since = is_idle.then(|| machine.idle_since.unwrap_or(machine.sampled_at));
                machine.exhausted.take_if(|_| !is_idle);
                (machine.cpu, machine.sampled_at) = (cpu, now);
            }
        }
    }

    /// Returns the share of a CPU that a machine has used lately, in thousandths. `None` until it has been measured twice.
    pub(super) fn busy_millis(&self, id: MachineId) -> Option<u64> {
        self.machines.get(&id)?.busy_millis
    }

    /// Returns the machine that has been idle for longest, among those that are worth paging out.
    pub(super) fn next_to_page_out(&self, is_urgent: bool, now: Instant) -> Option<MachineId> {
        let is_exhausted = |(at, was_urgent): (Instant, bool)| now < at + PAGE_OUT_RETRY && (was_urgent || !is_urgent);
        let large = self.machines.iter().filter(|(_, machine)| machine.bytes >= PAGE_OUT_BYTES_MIN);
        let candidates = large.filter(|(_, machine)| !machine.exhausted.is_some_and(is_exhausted));
        // Whatever has been exhausted before has little to free, so it comes last.
        let idle = candidates.filter_map(|(id, machine)| Some((machine.exhausted.is_some(), machine.idle_since?, *id)));
        idle.filter(|(_, since, _)| is_urgent || now >= *since + PAGE_OUT_AFTER).min().map(|(_, _, id)| id)
    }

    /// Returns the machines that have been idle for at least `idle`, and whose memory can be paged out as far as is known.
    pub(super) fn pageable(&self, idle: Duration, now: Instant) -> HashSet<MachineId> {
        let is_pageable = |machine: &Tracked| {
            let has_rested = machine.idle_since.is_some_and(|since| now >= since + idle);
            has_rested && machine.bytes >= PAGE_OUT_BYTES_MIN && machine.exhausted.is_none()
        };
        self.machines.iter().filter(|(_, machine)| is_pageable(machine)).map(|(id, _)| *id).collect()
    }

    /// Records an attempt to page a machine out, after which it has used `cpu` in total.
    pub(super) fn record_page_out(&mut self, id: MachineId, freed_bytes: u64, cpu: Option<Duration>, is_urgent: bool) {
        if let Some(machine) = self.machines.get_mut(&id) {
            (machine.cpu, machine.sampled_at) = (cpu.unwrap_or(machine.cpu), Instant::now());
            machine.bytes = machine.bytes.saturating_sub(freed_bytes);
            machine.exhausted = (freed_bytes == 0).then(|| (Instant::now(), is_urgent));
        }
    }

    /// Returns machines that should drop their page cache now, and records that they have.
    pub(super) fn take_grown(&mut self, now: Instant, mapped_bytes: impl Fn(MachineId) -> u64) -> Vec<MachineId> {
        let Some(after) = self.drop_caches_after else { return Vec::new() };
        let due = self.machines.iter_mut().filter(|(id, machine)| {
            let has_rested = machine.idle_since.is_some_and(|since| now.saturating_duration_since(since) >= after);
            has_rested
                && machine.bytes + mapped_bytes(**id) >= machine.least_bytes + machine.mapped_bytes + DROP_CACHES_BYTES_MIN
        });
        let take = |(id, machine): (&MachineId, &mut Tracked)| {
            (machine.least_bytes, machine.mapped_bytes) = (machine.bytes, mapped_bytes(*id));
            *id
        };
        due.take(DROP_CACHES_AT_ONCE).map(take).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn only_large_idle_machines_give_memory_back() {
        let [busy, idle, small] = [1, 2, 3].map(|number| MachineId::from_uuid(uuid::Uuid::from_u128(number)));
        let mut activity = Activity { drop_caches_after: Some(Duration::from_secs(30)), ..Activity::default() };
        let start = Instant::now();
        let measure = |activity: &mut Activity, ms: u64| {
            let (passed, none) = (Duration::from_millis(ms), Duration::ZERO);
            activity
                .record(&[(busy, (900 * MIB, passed)), (idle, (40 * MIB, none)), (small, (MIB, none))].into(), start + passed);
            start + passed
        };
        let now = measure(&mut activity, 0);
        assert_eq!(activity.next_to_page_out(true, now), None, "nothing is known yet");
        let now = measure(&mut activity, 100);
        assert_eq!((activity.next_to_page_out(false, now), activity.next_to_page_out(true, now)), (None, Some(idle)));
        let now = measure(&mut activity, 2000);
        assert_eq!((activity.next_to_page_out(false, now), activity.take_grown(now, |_| 0)), (Some(idle), vec![]));
        activity.machines.get_mut(&idle).unwrap().exhausted = Some((now, false));
        assert_eq!((activity.next_to_page_out(false, now), activity.next_to_page_out(true, now)), (None, Some(idle)));
        let now = measure(&mut activity, 31_000);
        assert_eq!(activity.take_grown(now, |_| 0), [idle]);
        let now = measure(&mut activity, 90_000);
        assert_eq!(activity.take_grown(now, |_| 0), [], "it has not grown since");
        let has_read = |id| if id == small { 40 * MIB } else { 0 };
        assert_eq!([activity.take_grown(now, has_read), activity.take_grown(now, has_read)], [vec![small], vec![]]);
    }
}
