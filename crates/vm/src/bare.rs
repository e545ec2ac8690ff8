//! Lower bounds for benchmarks: the bare system calls of a fork, a page fault and a copy, without the engine around them.

use std::io;
use std::time::Duration;

use crate::host::Host;
use crate::sys;
use crate::sys::bare::KvmHost;
pub use crate::sys::bare::{BareFault, BareFork, Touch, copy};

/// Builds everything that does not depend on an image, then forks. Run it in a process of its own: other VMs
/// in the process slow it down.
///
/// # Errors
/// What a system call failed with.
pub fn fork(host: &Host, bytes: u64, idle: Duration) -> io::Result<BareFork> {
    sys::bare::fork(&kvm_host(host)?, bytes, idle)
}

/// Time for a guest to touch `pages` pages that are present in the memfd under its private mapping.
///
/// # Errors
/// What a system call failed with.
pub fn touch(host: &Host, bytes: u64, pages: u32, touch: Touch) -> io::Result<Duration> {
    sys::bare::touch(&kvm_host(host)?, bytes, pages, touch)
}

/// What touching all pages of an extent costs a child if, at the first touch, a pager copies the extent into the child's own
/// memory: the mean of many. Every child would pay this anew, in time and in memory.
///
/// # Errors
/// What a system call failed with.
pub fn copied(host: &Host, count: u32) -> io::Result<Duration> {
    sys::bare::copied(&kvm_host(host)?, count)
}

/// Has a guest touch `count` pages, each in another extent, which are placed in the memfd only then. Afterwards places as many
/// extents that nobody waits for.
///
/// # Errors
/// What a system call failed with.
pub fn fault(host: &Host, count: u32) -> io::Result<BareFault> {
    sys::bare::fault(&kvm_host(host)?, count)
}

fn kvm_host(host: &Host) -> io::Result<KvmHost<'_>> {
    Ok(KvmHost { kvm: host.maker().kvm()?, cpuid: &host.facts.cpu.cpuid, msrs: &host.facts.cpu.msrs })
}
