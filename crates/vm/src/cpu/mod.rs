//! CPU backends: one interface for running guest code, implemented by KVM and by the software CPU.
//!
//! ```text
//! Maker ──▶ Vm ──▶ Vcpu ──run──▶ Exit ──▶ handled by the devices ──▶ completed by the next run
//!            └── Line, interrupt controllers, timer, clock
//! ```
//!
//! Saved state consists of the kernel's plain `kvm_*` structures on both backends.

mod detect;
mod exit;
pub(crate) mod given;
pub(crate) mod kvm;
mod portable;
mod profile;
mod soft;
pub(crate) mod topology;
mod vcpu;
mod vm;

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;

use kvm_bindings::CpuId;
use kvm_ioctls::Kvm;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use types::CpuProfile;
use types::profile::CpuidEntry;
use x86::cpuid::Model;

pub use self::soft::Translator;
use crate::facts::{HostError, HostFacts};
use crate::sys;
pub(crate) use crate::sys::kick::Kicker;
pub(crate) use exit::{Exit, NoExit};
pub(crate) use given::Given;
pub use portable::NoPortableCpu;
pub use soft::RefusedState;
pub(crate) use vcpu::Vcpu;
pub(crate) use vm::{Line, Vm};

/// A CPU as guests see it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct GuestCpu {
    pub(crate) cpuid: CpuId,
    /// The MSRs that are saved, in the order in which they are restored.
    pub(crate) msrs: Vec<u32>,
    /// Whether `msrs` lists every MSR that images with this CPU contain. If false, an image's other MSRs have no effect and are
    /// skipped on restore.
    pub(crate) is_whole: bool,
    pub(crate) profile: CpuProfile,
}

impl GuestCpu {
    /// Returns the description of this CPU that images record.
    pub(crate) fn of_images(self: &Arc<Self>) -> ImageCpu {
        // Images need not record the software CPU's CPUID tables, because they are built into farfork.
        let leaves = if self.profile.is_software() && self.is_known() { Vec::new() } else { given::answers(&self.cpuid) };
        ImageCpu { profile: self.profile.clone(), leaves, _kept: Some(Arc::clone(self)) }
    }

    fn is_known(&self) -> bool {
        [Model::V2, Model::V3].into_iter().any(|model| self.profile == soft::guest_cpu(model).profile)
    }
}

/// The CPU of an image.
#[derive(Clone, Debug)]
pub(crate) struct ImageCpu {
    pub(crate) profile: CpuProfile,
    /// The guest's CPUID table, if the image must record it: see [`types::Head`].
    pub(crate) leaves: Vec<CpuidEntry>,
    /// Reference that keeps the CPU description registered with the host for as long as the image exists.
    _kept: Option<Arc<GuestCpu>>,
}

impl ImageCpu {
    pub(crate) fn new(profile: CpuProfile, leaves: Vec<CpuidEntry>, kept: Option<Arc<GuestCpu>>) -> Self {
        Self { profile, leaves, _kept: kept }
    }
}

/// Backend that runs guest code on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Backend {
    /// The kernel's KVM.
    Kvm,
    /// The software CPU.
    Soft,
}

/// Factory for VMs on one of the backends.
#[derive(Debug)]
pub(crate) enum Maker {
    /// `/dev/kvm`, opened.
    Kvm(Kvm),
    /// The software CPU, with the rate of this host's time stamp counter.
    Soft { host_khz: u32, translator: Translator },
}

impl Maker {
    /// Opens the backend and detects the CPU that its guests will see.
    pub(crate) fn open(backend: Backend) -> Result<(Self, HostFacts, Given), HostError> {
        match backend {
            Backend::Kvm => detect::open_kvm("/dev/kvm"),
            Backend::Soft => Ok(detect::open_soft()),
        }
    }

    /// Wraps an open file descriptor of `/dev/kvm`.
    pub(crate) fn inherited(device: OwnedFd) -> Self {
        Self::Kvm(sys::kvm::from_descriptor(device))
    }

    /// Duplicates this handle, so that it can be passed to a worker process.
    pub(crate) fn try_clone(&self) -> io::Result<Self> {
        match self {
            Self::Kvm(kvm) => Ok(Self::inherited(sys::borrow_fd(kvm).try_clone_to_owned()?)),
            &Self::Soft { host_khz, translator } => Ok(Self::Soft { host_khz, translator }),
        }
    }

    pub(crate) fn backend(&self) -> Backend {
        match self {
            Self::Kvm(_) => Backend::Kvm,
            Self::Soft { .. } => Backend::Soft,
        }
    }

    /// The KVM device, for measuring the bare system calls of a fork.
    #[cfg(feature = "bare")]
    pub(crate) fn kvm(&self) -> io::Result<&Kvm> {
        match self {
            Self::Kvm(kvm) => Ok(kvm),
            Self::Soft { .. } => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Returns the file descriptor of `/dev/kvm`, to pass to workers. `None` for the software CPU.
    pub(crate) fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        match self {
            Self::Kvm(kvm) => Some(sys::borrow_fd(kvm)),
            Self::Soft { .. } => None,
        }
    }
}

/// A failed operation on a VM or a vCPU.
#[derive(Debug, Error)]
pub(crate) enum CallError {
    /// A call to KVM, or another system call.
    #[error("{call} failed: {source}")]
    Kvm { call: &'static str, source: io::Error },
    #[error(transparent)]
    Refused(#[from] RefusedState),
}

impl CallError {
    /// Whether the call failed because its argument was invalid, for example a feature that the CPU lacks.
    pub(crate) fn is_invalid(&self) -> bool {
        match self {
            Self::Kvm { source, .. } => source.raw_os_error() == Some(libc::EINVAL),
            Self::Refused(_) => true,
        }
    }
}

impl From<CallError> for io::Error {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Kvm { source, .. } => source,
            CallError::Refused(refused) => Self::other(refused),
        }
    }
}

/// Wraps the error of a KVM call.
fn failed(call: &'static str) -> impl Fn(kvm_ioctls::Error) -> CallError {
    move |error| CallError::Kvm { call, source: sys::kvm::from_errno(error) }
}
