//! Machine classes and the guest RAM layout. A class is the set of properties needed to build a shell (a pre-built worker)
//! before its image is known.

use serde::{Deserialize, Serialize};
use thiserror::Error;
use types::{Digest, DiskSize, GuestAddress, MemorySize, RegionKind};

/// Start of the gap below 4 GiB that has no guest RAM, because it holds the registers of interrupt controllers and devices.
const GAP_START: u64 = 3 << 30;
const GAP_END: u64 = 4 << 30;

/// Properties that a shell and an image must share for a fork: memory size, vCPU count, devices and CPU model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Class {
    memory: MemorySize,
    vcpu_count: u8,
    devices: Devices,
    cpu: CpuModel,
}

/// CPU model that a guest sees.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum CpuModel {
    /// The host's own CPU.
    #[default]
    Host,
    /// The software CPU's model (x86-64-v2), on a host whose own CPU differs. Images of such guests run on KVM and in software.
    Portable,
    /// The CPU of an image from another host or from before an update, identified by a digest local to this node.
    Given(Digest),
    /// The software CPU's model with AVX2 (x86-64-v3), on either backend.
    PortableV3,
}

/// Devices that a machine has besides its serial port and doorbell.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Devices {
    /// Only the serial port and the doorbell, which is all that the probe (the built-in test guest) needs.
    #[default]
    None,
    /// Console, vsock and random numbers for a Linux guest, and the optional devices below.
    Linux {
        /// The size of the disk, if there is one.
        disk: Option<DiskSize>,
        /// Whether there is a network card.
        network: bool,
        /// Whether there is a device to which the guest reports its free pages.
        balloon: bool,
        /// Whether there is a block device for volumes.
        volumes: bool,
    },
}

impl Class {
    /// Maximum number of vCPUs. Their state fits in a manifest head even with every vector register in use.
    pub const VCPUS_MAX: u8 = 32;
    /// Maximum number of vCPUs on the software CPU.
    pub const SOFT_VCPUS_MAX: u8 = 8;
    /// Maximum number of vCPUs of the probe guest.
    pub const PROBE_VCPUS_MAX: u8 = 8;

    /// Creates a class without additional devices.
    ///
    /// # Errors
    /// If `vcpu_count` is not between 1 and [`Class::PROBE_VCPUS_MAX`].
    pub fn new(memory: MemorySize, vcpu_count: u8) -> Result<Self, VcpuCountError> {
        Self::with_devices(memory, vcpu_count, Devices::None)
    }

    /// Creates a class with the given devices.
    ///
    /// # Errors
    /// If `vcpu_count` is not between 1 and [`Class::VCPUS_MAX`].
    pub fn with_devices(memory: MemorySize, vcpu_count: u8, devices: Devices) -> Result<Self, VcpuCountError> {
        let most = if devices == Devices::None { Self::PROBE_VCPUS_MAX } else { Self::VCPUS_MAX };
        if (1..=most).contains(&vcpu_count) {
            Ok(Self { memory, vcpu_count, devices, cpu: CpuModel::Host })
        } else {
            Err(VcpuCountError { asked: vcpu_count })
        }
    }

    /// Returns a copy of this class with the CPU model `cpu`.
    #[must_use]
    pub fn with_cpu(self, cpu: CpuModel) -> Self {
        Self { cpu, ..self }
    }

    /// The CPU model that the guest sees.
    #[must_use]
    pub fn cpu(&self) -> CpuModel {
        self.cpu
    }

    /// Size of guest RAM.
    #[must_use]
    pub fn memory(&self) -> MemorySize {
        self.memory
    }

    /// Number of virtual CPUs.
    #[must_use]
    pub fn vcpu_count(&self) -> u8 {
        self.vcpu_count
    }

    /// The devices besides the serial port and the doorbell.
    #[must_use]
    pub fn devices(&self) -> Devices {
        self.devices
    }

    /// Size of the disk, if there is one.
    #[must_use]
    pub fn disk(&self) -> Option<DiskSize> {
        match self.devices {
            Devices::None => None,
            Devices::Linux { disk, .. } => disk,
        }
    }

    /// The regions of RAM that a machine of this class maps, by address, and their sizes.
    pub(crate) fn regions(&self) -> Vec<(RegionKind, u64)> {
        RamLayout::of(self.memory).regions().map(|(start, len)| (RegionKind::Ram(start), len)).collect()
    }
}

/// The number of vCPUs is out of range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("invalid vCPU count {asked}: a Linux guest has 1 to 32 vCPUs, and the probe guest 1 to 8")]
pub struct VcpuCountError {
    /// The requested number of vCPUs.
    pub asked: u8,
}

impl VcpuCountError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        "use 1 to 8 vCPUs, or up to 32 for a Linux guest on KVM"
    }
}

/// Layout of RAM in the guest's physical address space: the first 3 GiB start at address 0, and the rest starts at 4 GiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RamLayout {
    low_bytes: u64,
    high_bytes: u64,
}

impl RamLayout {
    pub(crate) fn of(memory: MemorySize) -> Self {
        let low_bytes = memory.bytes().min(GAP_START);
        Self { low_bytes, high_bytes: memory.bytes() - low_bytes }
    }

    /// Start and size of each region.
    pub(crate) fn regions(&self) -> impl Iterator<Item = (GuestAddress, u64)> + use<> {
        [(GuestAddress(0), self.low_bytes), (GuestAddress(GAP_END), self.high_bytes)].into_iter().filter(|(_, len)| *len > 0)
    }

    pub(crate) fn contains(&self, at: GuestAddress) -> bool {
        self.regions().any(|(start, len)| at >= start && at.0 - start.0 < len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ram_leaves_the_gap_free() {
        let regions = |gib: u64| -> Vec<_> { RamLayout::of(MemorySize::from_mib(gib << 10).unwrap()).regions().collect() };
        assert_eq!(regions(3), [(GuestAddress(0), 3 << 30)]);
        assert_eq!(regions(4), [(GuestAddress(0), 3 << 30), (GuestAddress(4 << 30), 1 << 30)]);
        let four = RamLayout::of(MemorySize::from_mib(4096).unwrap());
        assert!(four.contains(GuestAddress((3 << 30) - 1)));
        assert!(!four.contains(GuestAddress(3 << 30)));
        assert!(!four.contains(GuestAddress(0xFEE0_0000)));
        assert!(four.contains(GuestAddress((5 << 30) - 1)));
        assert!(!four.contains(GuestAddress(5 << 30)));
    }
}
