//! Signaling of a vCPU by other threads and the board: request bits that the run loop checks after each block, and a condition
//! variable to sleep on in HLT.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::Tsc;

/// Request bits of one vCPU. Never raise them from a signal handler: raising may take a lock.
#[derive(Debug)]
pub struct Attention {
    bits: AtomicU32,
    /// Guest TSC of the next timer event, or `u64::MAX` if there is none.
    deadline: AtomicU64,
    /// Held by a waiter from before it sets [`WAITING`](Self::WAITING) until it sleeps on the condition variable.
    mutex: Mutex<()>,
    condvar: Condvar,
}

impl Attention {
    /// An interrupt is pending. The board sets and clears this bit; it stays set while the guest has interrupts disabled.
    pub const INTERRUPT: u32 = 1;
    /// An NMI, INIT or SIPI is pending in [`take_signal`](super::CpuSocket::take_signal). The board sets and clears this bit.
    pub const SIGNAL: u32 = 1 << 1;
    /// The [`deadline`](Self::deadline) has moved earlier and must be re-read. Cleared by the thread that handles the request.
    pub const TIMER: u32 = 1 << 2;
    /// The vCPU must exit the guest. Cleared by the thread that handles the request.
    pub const KICK: u32 = 1 << 3;
    /// Guest memory that holds decoded instructions has been modified. Cleared by the thread that handles the request.
    pub const CODE: u32 = 1 << 4;
    /// The TLB must be flushed, because it may allow writes to new code. Cleared by the thread that handles the request.
    pub const TRANSLATIONS: u32 = 1 << 5;
    /// The vCPU executes no guest code: its thread waits, or is [parked](Self::park). Internal to this type.
    const WAITING: u32 = 1 << 31;

    pub(crate) fn new() -> Self {
        Self { bits: AtomicU32::new(0), deadline: AtomicU64::new(u64::MAX), mutex: Mutex::new(()), condvar: Condvar::new() }
    }

    /// Returns the bits that are set. A single relaxed load, cheap enough to do after each block.
    #[inline]
    #[must_use]
    pub fn bits(&self) -> u32 {
        self.bits.load(Ordering::Relaxed)
    }

    /// Returns the atomic word behind [`bits`](Self::bits).
    pub(crate) fn word(&self) -> &AtomicU32 {
        &self.bits
    }

    /// Sets `bits` and wakes the vCPU if it is waiting.
    pub fn raise(&self, bits: u32) {
        let before = self.bits.fetch_or(bits & !Self::WAITING, Ordering::AcqRel);
        if before & Self::WAITING != 0 {
            // Once the mutex is acquired, the waiter is either on the condition variable or gone, so no wakeup is lost.
            drop(self.mutex.lock());
            self.condvar.notify_all();
        }
    }

    /// Sets `bits` without waking the vCPU, for requests that matter only once it runs again.
    pub(crate) fn raise_without_waking(&self, bits: u32) {
        self.bits.fetch_or(bits, Ordering::SeqCst);
    }

    /// Whether the vCPU may be executing guest code although `bit` is set.
    pub(crate) fn runs_despite(&self, bit: u32) -> bool {
        self.bits.load(Ordering::SeqCst) & (bit | Self::WAITING) == bit
    }

    /// Declares that the vCPU executes no guest code until [`unpark`](Self::unpark), after which it checks its bits first.
    pub(crate) fn park(&self) {
        self.bits.fetch_or(Self::WAITING, Ordering::SeqCst);
    }

    pub(crate) fn unpark(&self) {
        self.bits.fetch_and(!Self::WAITING, Ordering::SeqCst);
    }

    /// Clears `bits` and returns those that were set. Writes made before they were raised are visible afterwards.
    pub fn take(&self, bits: u32) -> u32 {
        self.bits.fetch_and(!bits | Self::WAITING, Ordering::AcqRel) & bits & !Self::WAITING
    }

    /// Returns the TSC value at which [`advance`](super::CpuSocket::advance) must be called.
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

    /// Waits until one of the `wanted` bits is set or `timeout` expires. Returns all bits that are set.
    ///
    /// For HLT: take [`TIMER`](Self::TIMER), *then* read the [`deadline`](Self::deadline), then wait until that deadline for
    /// `TIMER` and the other wakeup bits. This order does not miss a deadline that moves earlier in between.
    pub fn wait(&self, wanted: u32, timeout: Option<Duration>) -> u32 {
        let until = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let mut mutex = self.mutex.lock();
        let mut bits = self.bits.fetch_or(Self::WAITING, Ordering::AcqRel);
        while bits & wanted == 0 {
            match until.map(|until| until.saturating_duration_since(Instant::now())) {
                Some(Duration::ZERO) => break,
                Some(left) => _ = self.condvar.wait_for(&mut mutex, left),
                None => self.condvar.wait(&mut mutex),
            }
            bits = self.bits.load(Ordering::Acquire);
        }
        self.bits.fetch_and(!Self::WAITING, Ordering::AcqRel) & !Self::WAITING
    }
}
