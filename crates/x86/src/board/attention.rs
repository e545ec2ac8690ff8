//! How other threads, and the board, get the attention of a vCPU: bits that its loop looks at after each block, and a place to
//! wait in HLT.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::Tsc;

/// The attention bits of one vCPU. Others raise them to reach it, never from a signal handler (raising may take a lock).
#[derive(Debug)]
pub struct Attention {
    bits: AtomicU32,
    /// The guest TSC of the next timer event; `u64::MAX` is never.
    deadline: AtomicU64,
    /// A waiter holds this from before it raises [`WAITING`](Self::WAITING) until it waits at the bell.
    door: Mutex<()>,
    bell: Condvar,
}

impl Attention {
    /// An interrupt can be acknowledged. The board raises and lowers it; it stays up while the guest has interrupts off.
    pub const INTERRUPT: u32 = 1;
    /// An NMI, INIT or SIPI waits in [`take_signal`](super::CpuSocket::take_signal). The board raises and lowers it.
    pub const SIGNAL: u32 = 1 << 1;
    /// The [`deadline`](Self::deadline) has come nearer: whoever waits for it looks again. Its taker lowers it.
    pub const TIMER: u32 = 1 << 2;
    /// The vCPU is to leave the guest. Its taker lowers it.
    pub const KICK: u32 = 1 << 3;
    /// Memory that instructions were decoded from has changed. Its taker lowers it.
    pub const CODE: u32 = 1 << 4;
    /// Cached translations are to be dropped. Its taker lowers it.
    pub const TRANSLATIONS: u32 = 1 << 5;
    /// The vCPU's thread waits. Used by this type alone.
    const WAITING: u32 = 1 << 31;

    pub(super) fn new() -> Self {
        Self { bits: AtomicU32::new(0), deadline: AtomicU64::new(u64::MAX), door: Mutex::new(()), bell: Condvar::new() }
    }

    /// The bits that are raised. One relaxed load, so that it can be asked after each block.
    #[inline]
    #[must_use]
    pub fn bits(&self) -> u32 {
        self.bits.load(Ordering::Relaxed)
    }

    /// What [`bits`](Self::bits) reads.
    pub(crate) fn word(&self) -> &AtomicU32 {
        &self.bits
    }

    /// Puts bits up, and wakes the vCPU if it waits.
    pub fn raise(&self, bits: u32) {
        let before = self.bits.fetch_or(bits & !Self::WAITING, Ordering::AcqRel);
        if before & Self::WAITING != 0 {
            // Once the door has been locked, the waiter is either at the bell, which it will hear, or has gone.
            drop(self.door.lock());
            self.bell.notify_all();
        }
    }

    /// Takes bits down; returns which of them were up. What was written before they were raised is seen afterwards.
    pub fn take(&self, bits: u32) -> u32 {
        self.bits.fetch_and(!bits | Self::WAITING, Ordering::AcqRel) & bits & !Self::WAITING
    }

    /// When the board wants [`advance`](super::CpuSocket::advance) to be called.
    #[inline]
    #[must_use]
    pub fn deadline(&self) -> Tsc {
        Tsc(self.deadline.load(Ordering::Relaxed))
    }

    pub(super) fn set_deadline(&self, deadline: Option<Tsc>) {
        let new = deadline.map_or(u64::MAX, |tsc| tsc.0);
        if new < self.deadline.swap(new, Ordering::Relaxed) {
            self.raise(Self::TIMER);
        }
    }

    /// Waits until one of `wanted` is up, at most for `timeout`; returns what is up, which is none of them after the timeout.
    ///
    /// For HLT: take [`TIMER`](Self::TIMER), *then* read the [`deadline`](Self::deadline), then wait until it for `TIMER` and all
    /// else that ends the rest. A deadline that comes nearer in between is not missed.
    pub fn wait(&self, wanted: u32, timeout: Option<Duration>) -> u32 {
        let until = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let mut door = self.door.lock();
        let mut bits = self.bits.fetch_or(Self::WAITING, Ordering::AcqRel);
        while bits & wanted == 0 {
            match until.map(|until| until.saturating_duration_since(Instant::now())) {
                Some(Duration::ZERO) => break,
                Some(left) => _ = self.bell.wait_for(&mut door, left),
                None => self.bell.wait(&mut door),
            }
            bits = self.bits.load(Ordering::Acquire);
        }
        self.bits.fetch_and(!Self::WAITING, Ordering::AcqRel) & !Self::WAITING
    }
}
