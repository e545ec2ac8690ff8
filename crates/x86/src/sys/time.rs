//! The host's time stamp counter.

/// Reads the host's TSC.
pub(crate) fn host_tsc() -> u64 {
    // SAFETY: RDTSC has no memory effects. If the host forbids it, the process gets a signal rather than a wrong value.
    unsafe { std::arch::x86_64::_rdtsc() }
}
