//! Checks that this host can run the image that a manifest head describes.

use std::io;
use std::sync::Arc;

use store::StoreError;
use thiserror::Error;
use types::profile::ForeignCpu;
use types::volume::Mount;
use types::{DiskSize, Head, MemorySize, RegionHead, RegionKind};

use crate::class::{Class, VcpuCountError};
use crate::cpu::GuestCpu;
use crate::cpu::given::Asked;
use crate::host::{Host, HostError};
use crate::state::{MachineState, StateError};

/// Failure to open or load an image. Nothing of the image is left in memory.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum LoadError {
    #[error("invalid machine state: {0}")]
    State(#[from] StateError),
    #[error(transparent)]
    ForeignCpu(#[from] Box<ForeignCpu>),
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Class(#[from] VcpuCountError),
    #[error("the image's regions do not match the memory and the disk of any machine")]
    Layout,
    #[error("the machine state has {state} vCPUs, but the manifest has {head}")]
    VcpuCount { state: usize, head: u8 },
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot allocate memory for the image: {0}")]
    Memory(io::Error),
    #[error("the image needs {needed_bytes} bytes of memory, but only {available_bytes} are available")]
    NoRoom { needed_bytes: u64, available_bytes: u64 },
}

impl LoadError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::State(error) => error.remedy(),
            Self::ForeignCpu(_) => "fork the image on a host with the CPU that it was created on",
            Self::Host(error) => error.remedy(),
            Self::Class(error) => error.remedy(),
            Self::Store(error) => error.remedy(),
            Self::Memory(_) | Self::NoRoom { .. } => "kill other machines to free memory on the host",
            Self::Layout | Self::VcpuCount { .. } => "copy the image again from where it was created",
        }
    }
}

/// The decoded parts of a head that this host can run.
pub(crate) struct Checked {
    pub(crate) class: Class,
    pub(crate) state: MachineState,
    /// The description of the image's CPU, which must be kept as long as the image exists.
    pub(crate) kept: Option<Arc<GuestCpu>>,
}

/// Checks that this host can run an image, and returns the class of its machines.
///
/// # Errors
/// If the head is inconsistent, or needs a CPU or an amount of memory that this host lacks.
pub fn class_of(host: &Host, head: &Head) -> Result<Class, LoadError> {
    check_head(host, head).map(|checked| checked.class)
}

/// Returns the volumes that an image's machines have mounted. Empty if its state is invalid.
#[must_use]
pub fn volumes_of(head: &Head) -> Vec<Mount> {
    MachineState::decode(&head.state).map(|state| state.volumes.mounts).unwrap_or_default()
}

/// Returns the restrictions that an image was frozen with. Empty if its state is invalid, so that it cannot be forked.
#[must_use]
pub fn restrictions_of(head: &Head) -> Vec<u8> {
    MachineState::decode(&head.state).map(|state| state.restrictions).unwrap_or_default()
}

/// Returns the size of a checked image's disk, including the overlays of its volumes.
pub(crate) fn disk_size(head: &Head) -> Option<DiskSize> {
    DiskSize::from_bytes(head.regions.iter().find(|region| region.is_disk())?.size_bytes()).ok()
}

pub(crate) fn check_head(host: &Host, head: &Head) -> Result<Checked, LoadError> {
    let state = MachineState::decode(&head.state)?;
    let (cpu, kept) =
        host.model_for(&Asked { profile: &head.cpu, leaves: &head.cpuid, msrs: state.msrs() }).map_err(Box::new)?;
    let memory =
        MemorySize::from_bytes(head.regions.iter().filter(|region| !region.is_disk()).map(RegionHead::size_bytes).sum());
    let overlay_bytes = state.volumes.overlay_bytes;
    let disk = head.regions.iter().find(|region| region.is_disk());
    let disk = disk.map(|region| DiskSize::from_bytes(region.size_bytes().saturating_sub(overlay_bytes)));
    let (Ok(memory), Ok(disk)) = (memory, disk.transpose()) else { return Err(LoadError::Layout) };
    let class = Class::with_devices(memory, head.vcpu_count, state.devices(disk))?.with_cpu(cpu);
    host.check_class(class)?;
    let expected =
        class.regions().into_iter().chain(class.disk().map(|disk| (RegionKind::Disk(0), disk.bytes() + overlay_bytes)));
    if !head.regions.iter().map(|region| (region.kind, region.size_bytes())).eq(expected) {
        return Err(LoadError::Layout);
    }
    if state.vcpu_count() != usize::from(head.vcpu_count) {
        return Err(LoadError::VcpuCount { state: state.vcpu_count(), head: head.vcpu_count });
    }
    Ok(Checked { class, state, kept })
}
