//! KVM's paravirtual clock (Linux, Documentation/virt/kvm/x86/msr.rst): its MSRs and the structures written to guest memory.

use super::{Tsc, TscRate};

/// The kvmclock MSRs of one vCPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KvmClock {
    wall_clock: u64,
    system_time: u64,
}

/// A clock structure that the CPU must write to guest memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockPage {
    /// Write [`wall_clock`] to this guest-physical address, once.
    WallClock(u64),
    /// Write [`system_time`] to this guest-physical address, now and whenever the mapping from TSC to time changes.
    SystemTime(u64),
}

impl KvmClock {
    /// MSR_KVM_WALL_CLOCK, MSR_KVM_SYSTEM_TIME and their newer numbers.
    pub const MSRS: [u32; 4] = [0x11, 0x12, 0x4B56_4D00, 0x4B56_4D01];

    /// Reads one of [`MSRS`](Self::MSRS).
    #[must_use]
    pub fn read(&self, msr: u32) -> Option<u64> {
        match msr {
            0x11 | 0x4B56_4D00 => Some(self.wall_clock),
            0x12 | 0x4B56_4D01 => Some(self.system_time),
            _ => None,
        }
    }

    /// Writes one of [`MSRS`](Self::MSRS) and ignores others. Returns the structure that must be written to guest memory.
    pub fn write(&mut self, msr: u32, value: u64) -> Option<ClockPage> {
        match msr {
            0x11 | 0x4B56_4D00 => {
                self.wall_clock = value;
                (value != 0).then_some(ClockPage::WallClock(value))
            }
            0x12 | 0x4B56_4D01 => {
                self.system_time = value;
                self.system_time_address().map(ClockPage::SystemTime)
            }
            _ => None,
        }
    }

    /// Returns the address of the [`system_time`] structure, if enabled. The structure must be rewritten after a restore.
    #[must_use]
    pub fn system_time_address(&self) -> Option<u64> {
        (self.system_time & 1 == 1).then_some(self.system_time & !1)
    }
}

/// Encodes a `pvclock_vcpu_time_info` that maps `tsc` to a guest time of `nanoseconds`.
///
/// `version` must be even and occupies the first four bytes: write `version - 1` there, then the rest, then `version`.
/// `is_paused` tells the guest's watchdogs that it was stopped.
#[must_use]
pub fn system_time(version: u32, tsc: Tsc, rate: TscRate, nanoseconds: u64, is_paused: bool) -> [u8; 32] {
    let (multiplier, shift) = scale(rate);
    let flags = TSC_STABLE | if is_paused { GUEST_STOPPED } else { 0 };
    let mut bytes = [0; 32];
    bytes[0..4].copy_from_slice(&version.to_le_bytes());
    bytes[8..16].copy_from_slice(&tsc.0.to_le_bytes());
    bytes[16..24].copy_from_slice(&nanoseconds.to_le_bytes());
    bytes[24..28].copy_from_slice(&multiplier.to_le_bytes());
    bytes[28..29].copy_from_slice(&shift.to_le_bytes());
    bytes[29] = flags;
    bytes
}

/// Encodes a `pvclock_wall_clock`. `boot` is the Unix time in nanoseconds at which the guest clock was zero. For `version`, see
/// [`system_time`].
#[must_use]
pub fn wall_clock(version: u32, boot: u64) -> [u8; 12] {
    let seconds = u32::try_from(boot / 1_000_000_000).unwrap_or(u32::MAX);
    let nanoseconds = u32::try_from(boot % 1_000_000_000).unwrap_or(0);
    let mut bytes = [0; 12];
    for (field, value) in bytes.as_chunks_mut::<4>().0.iter_mut().zip([version, seconds, nanoseconds]) {
        field.copy_from_slice(&value.to_le_bytes());
    }
    bytes
}

const TSC_STABLE: u8 = 1;
const GUEST_STOPPED: u8 = 2;

/// Returns the multiplier and shift that convert ticks to nanoseconds: `((ticks << shift) * multiplier) >> 32`, where a
/// negative shift goes right. The multiplier has its highest bit set, for precision.
fn scale(rate: TscRate) -> (u32, i8) {
    let khz = u64::from(rate.khz());
    let (mut numerator, mut denominator, mut shift) = (1_000_000_u64, khz, 0);
    while numerator >= denominator {
        denominator *= 2;
        shift += 1;
    }
    while numerator * 2 < denominator {
        numerator *= 2;
        shift -= 1;
    }
    (u32::try_from((numerator << 32) / denominator).unwrap_or(u32::MAX), shift)
}
