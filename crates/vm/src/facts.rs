//! Host capabilities, and the errors that prevent a host from running machines.

use std::io;
use std::sync::LazyLock;

use serde::{Deserialize, Serialize};
use thiserror::Error;
use types::Digest;

use crate::cpu::{GuestCpu, NoPortableCpu};
use crate::memory_limit::MemoryLimit;

/// Path that exists if KVM runs on PVM, a backend that needs no nested virtualization and emulates guest kernels instruction by
/// instruction.
pub const EMULATES_RING_0: &str = "/sys/module/kvm_pvm";

/// Host capabilities, detected once and shared by all processes of a node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct HostFacts {
    pub(crate) cpu: GuestCpu,
    /// The portable CPU model x86-64-v2.
    pub(crate) portable: Result<GuestCpu, NoPortableCpu>,
    /// The portable CPU model x86-64-v3.
    pub(crate) portable_v3: Result<GuestCpu, NoPortableCpu>,
    pub(crate) memory_bytes: u64,
    pub(crate) emulates_ring_0: bool,
}

/// Reason why this host cannot run machines.
#[derive(Debug, Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum HostError {
    #[error("there is no {path}")]
    Missing { path: &'static str },
    #[error("cannot open {path}: permission denied")]
    Forbidden { path: &'static str },
    #[error("cannot open {path}: {source}")]
    Open { path: &'static str, source: io::Error },
    #[error("{path} is not the KVM device")]
    NotKvm { path: &'static str },
    #[error("KVM lacks {capability}")]
    Lacks { capability: &'static str },
    #[error("failed to query KVM capabilities ({call}): {source}")]
    Query { call: &'static str, source: io::Error },
    #[error("this CPU's extended state (XSAVE) needs {bytes} bytes, but images hold at most 4096")]
    ExtendedState { bytes: i32 },
    #[error("memory and disk of {} MiB exceed this host's {host_bytes} bytes of memory", asked_bytes >> 20)]
    MemoryBeyondHost { asked_bytes: u64, host_bytes: u64 },
    #[error("the software CPU runs at most 8 vCPUs, but the machine has {asked}")]
    SoftVcpus { asked: u8 },
    #[error(transparent)]
    NoPortableCpu(#[from] NoPortableCpu),
    #[error("no image with CPU {0} is loaded on this host")]
    UnknownCpu(Digest),
    #[error(
        "this host gives shared memory huge pages (shmem_enabled), so that a branch could allocate its machine's whole RAM"
    )]
    HugeSharedPages,
}

impl HostError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Missing { path: "/dev/kvm" } | Self::NotKvm { .. } => {
                "load kvm_intel or kvm_amd, enable virtualization in the firmware, or use a host with nested virtualization"
            }
            Self::Missing { .. } => "mount /proc",
            Self::Forbidden { path: "/dev/kvm" } => "join the group that owns it (usually kvm), or run as root",
            Self::Forbidden { .. } | Self::Open { .. } | Self::Query { .. } => "check the kernel log (dmesg) for the cause",
            Self::Lacks { .. } => "use Linux 6.1 or newer with KVM's in-kernel interrupt controller",
            Self::ExtendedState { .. } => "use a host without AMX, or disable AMX in the kernel (clearcpuid)",
            Self::MemoryBeyondHost { .. } => "request less memory, or use a larger host",
            Self::SoftVcpus { .. } => "use at most 8 vCPUs, or a node with KVM",
            Self::NoPortableCpu(error) => error.remedy(),
            Self::UnknownCpu(_) => "load the image again",
            Self::HugeSharedPages => {
                "as root, write `advise` to /sys/kernel/mm/transparent_hugepage/shmem_enabled, and to any hugepages-*/shmem_enabled beside it that says `always` or `within_size`"
            }
        }
    }
}

pub(crate) fn classify(path: &'static str, source: io::Error) -> HostError {
    match source.kind() {
        io::ErrorKind::NotFound => HostError::Missing { path },
        io::ErrorKind::PermissionDenied => HostError::Forbidden { path },
        _ => HostError::Open { path, source },
    }
}

/// Returns the kernel's estimate of the bytes available without swapping (`MemAvailable`), or what is left of
/// [`memory_limit`] if that is less.
///
/// # Errors
/// If `/proc/meminfo` cannot be read or lacks that line.
pub fn available_memory() -> io::Result<u64> {
    // This runs on every fork, so read only the start of the file: `MemAvailable` is on line 3. The file reports a size of 0,
    // so reading all of it would take eight reads.
    let mut start = [0; 256];
    let length = io::Read::read(&mut std::fs::File::open("/proc/meminfo")?, &mut start)?;
    let info = String::from_utf8_lossy(&start[..length]);
    let line = info.lines().find_map(|line| line.strip_prefix("MemAvailable:"));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB")).and_then(|kib| kib.trim().parse::<u64>().ok());
    let of_host = kib.ok_or_else(|| io::Error::other("/proc/meminfo has no MemAvailable line"))? << 10;
    Ok(LIMIT.as_ref().and_then(MemoryLimit::available_bytes).map_or(of_host, |left| left.min(of_host)))
}

static LIMIT: LazyLock<Option<MemoryLimit>> = LazyLock::new(|| {
    let own = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    MemoryLimit::find("/sys/fs/cgroup".as_ref(), &own).filter(|limit| limit.bytes < host_memory())
});

/// Returns the memory limit that this process's container or service had at startup, in bytes, if it is below the host's memory.
#[must_use]
pub fn memory_limit() -> Option<u64> {
    LIMIT.as_ref().map(|limit| limit.bytes)
}

/// Returns [`memory_limit`], or else the host's memory, in bytes.
#[must_use]
pub fn total_memory() -> u64 {
    memory_limit().unwrap_or_else(host_memory)
}

pub(crate) fn host_memory() -> u64 {
    let info = rustix::system::sysinfo();
    // Both fields are u64 on this architecture and u32 on others.
    info.totalram * u64::from(info.mem_unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errno_decides_between_missing_and_forbidden() {
        let forbidden = classify("/dev/kvm", io::Error::from_raw_os_error(libc::EACCES));
        assert!(matches!(forbidden, HostError::Forbidden { .. }));
        assert!(forbidden.remedy().contains("group"));
        let busy = classify("/dev/kvm", io::Error::from_raw_os_error(libc::EBUSY));
        assert!(matches!(busy, HostError::Open { .. }));
    }
}
