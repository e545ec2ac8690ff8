//! What is learned about a host before it runs machines, and why it cannot.

use std::io;

use serde::{Deserialize, Serialize};
use thiserror::Error;
use types::Digest;

use crate::cpu::{GuestCpu, NoPortableCpu};

/// Exists where KVM is of the PVM kind: without nested virtualization, it emulates guest kernels instruction by instruction.
pub const EMULATES_RING_0: &str = "/sys/module/kvm_pvm";

/// What was learned about this host, once for all processes of a node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct HostFacts {
    pub(crate) cpu: GuestCpu,
    pub(crate) portable: Result<GuestCpu, NoPortableCpu>,
    pub(crate) memory_bytes: u64,
    pub(crate) emulates_ring_0: bool,
}

/// Why this host cannot run machines.
#[derive(Debug, Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum HostError {
    #[error("there is no {path}")]
    Missing { path: &'static str },
    #[error("{path} may not be opened by this user")]
    Forbidden { path: &'static str },
    #[error("{path} cannot be opened: {source}")]
    Open { path: &'static str, source: io::Error },
    #[error("{path} is another device than KVM's")]
    NotKvm { path: &'static str },
    #[error("KVM lacks {capability}")]
    Lacks { capability: &'static str },
    #[error("KVM refused to say what it supports ({call}): {source}")]
    Query { call: &'static str, source: io::Error },
    #[error("this CPU's extended state needs {bytes} bytes; images hold 4096")]
    ExtendedState { bytes: i32 },
    #[error("memory and disk of {} MiB are more than the {host_bytes} bytes of memory that this host has", asked_bytes >> 20)]
    MemoryBeyondHost { asked_bytes: u64, host_bytes: u64 },
    #[error(transparent)]
    NoPortableCpu(#[from] NoPortableCpu),
    #[error("no image with the CPU {0} was loaded here")]
    UnknownCpu(Digest),
}

impl HostError {
    /// What to do about it, in one line.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Missing { path: "/dev/kvm" } | Self::NotKvm { .. } => {
                "load kvm_intel or kvm_amd, switch virtualization on in the firmware, or use a host with nested virtualization"
            }
            Self::Missing { .. } => "mount /proc",
            Self::Forbidden { path: "/dev/kvm" } => "join the group that owns it (usually kvm), or run as root",
            Self::Forbidden { .. } | Self::Open { .. } | Self::Query { .. } => "look for its cause in the kernel log",
            Self::Lacks { .. } => "use Linux 6.7 or newer with KVM's in-kernel interrupt controller",
            Self::ExtendedState { .. } => "use a host without AMX, or switch it off in the kernel (clearcpuid)",
            Self::MemoryBeyondHost { .. } => "ask for less, or use a larger host",
            Self::NoPortableCpu(error) => error.remedy(),
            Self::UnknownCpu(_) => "load the image again",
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

/// Memory that the host can give without swapping, by the kernel's own estimate.
///
/// # Errors
/// If the kernel does not say.
pub fn available_memory() -> io::Result<u64> {
    // Each fork asks. The file says that it is empty, and would be read in eight steps; the line is its third.
    let mut start = [0; 256];
    let length = io::Read::read(&mut std::fs::File::open("/proc/meminfo")?, &mut start)?;
    let info = String::from_utf8_lossy(&start[..length]);
    let line = info.lines().find_map(|line| line.strip_prefix("MemAvailable:"));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB")).and_then(|kib| kib.trim().parse::<u64>().ok());
    kib.map(|kib| kib << 10).ok_or_else(|| io::Error::other("/proc/meminfo does not say MemAvailable"))
}

pub(crate) fn total_memory() -> u64 {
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
