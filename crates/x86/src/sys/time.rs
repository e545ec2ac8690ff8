//! The host's time stamp counter.

/// Reads the host's TSC, after all earlier loads. A CPU that has seen another's reading therefore never gets a lower one.
pub(crate) fn host_tsc() -> u64 {
    // SAFETY: every x86-64 CPU has LFENCE.
    unsafe { std::arch::x86_64::_mm_lfence() };
    // SAFETY: RDTSC has no memory effects. If the host forbids it, the process gets a signal rather than a wrong value.
    unsafe { std::arch::x86_64::_rdtsc() }
}
