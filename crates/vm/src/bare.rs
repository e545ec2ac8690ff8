//! Lower bounds for benchmarks: the bare system calls of a fork, a page fault and a copy, without the engine around them.

use std::io;
use std::time::Duration;

use crate::host::Host;
use crate::sys;
use crate::sys::bare::KvmHost;
pub use crate::sys::bare::{BareFault, BareFork, Touch, copy};

/// Measures a fork made of bare system calls, excluding the setup that does not depend on an image. Call this in a separate
/// process, because other VMs in the same process slow the fork down.
///
/// # Errors
/// If a system call fails.
pub fn fork(host: &Host, bytes: u64, idle: Duration) -> io::Result<BareFork> {
    sys::bare::fork(&kvm_host(host)?, bytes, idle)
}

/// Measures how long a guest takes to touch `pages` pages that are present in the memfd behind its private mapping.
///
/// # Errors
/// If a system call fails.
pub fn touch(host: &Host, bytes: u64, pages: u32, touch: Touch) -> io::Result<Duration> {
    sys::bare::touch(&kvm_host(host)?, bytes, pages, touch)
}

/// Measures the mean time for a child to touch all pages of an extent if a pager copies the extent into the child's private
/// memory on the first fault. With that design, every child would pay this cost in time and memory.
///
/// # Errors
/// If a system call fails.
pub fn copied(host: &Host, count: u32) -> io::Result<Duration> {
    sys::bare::copied(&kvm_host(host)?, count)
}

/// Measures `count` guest page faults, each on a different extent that is copied into the memfd on demand. Then measures
/// copying the same number of extents while no guest waits for them.
///
/// # Errors
/// If a system call fails.
pub fn fault(host: &Host, count: u32) -> io::Result<BareFault> {
    sys::bare::fault(&kvm_host(host)?, count)
}

fn kvm_host(host: &Host) -> io::Result<KvmHost<'_>> {
    Ok(KvmHost { kvm: host.maker().kvm()?, cpuid: &host.facts.cpu.cpuid, msrs: &host.facts.cpu.msrs })
}
