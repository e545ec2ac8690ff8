//! A vCPU: register access, and running guest code until a VM exit.

use std::io;

use kvm_bindings::{
    Msrs, kvm_debugregs, kvm_lapic_state, kvm_mp_state, kvm_regs, kvm_sregs, kvm_vcpu_events, kvm_xcrs, kvm_xsave,
};
use kvm_ioctls::{VcpuExit, VcpuFd};
use types::GuestAddress;

use super::soft::SoftVcpu;
use super::{CallError, Exit, Kicker, NoExit, failed};
use crate::sys::kick::Flag;
use crate::sys::kvm::{RunPage, from_errno, internal_error, pre_fault, set_xsave};

/// A vCPU on KVM or in software.
#[derive(Debug)]
pub(crate) enum Vcpu {
    Kvm(VcpuFd),
    Soft(SoftVcpu),
}

impl Vcpu {
    /// Completes the I/O access that caused the last VM exit, then runs the guest unless a kick (a request to exit) is pending.
    pub(crate) fn run(&mut self) -> Result<Exit<'_>, NoExit> {
        match self {
            Self::Kvm(vcpu) => vcpu.run().map(exit_of_kvm).map_err(|error| match error.errno() {
                libc::EINTR => NoExit::Kicked,
                libc::EAGAIN => NoExit::Again,
                libc::EFAULT | libc::EHWPOISON => NoExit::NoRam(from_errno(error)),
                _ => NoExit::Failed(failed("KVM_RUN")(error)),
            }),
            Self::Soft(vcpu) => vcpu.run(),
        }
    }

    /// Describes the error after [`Exit::InternalError`].
    pub(crate) fn describe_internal_error(&mut self) -> String {
        match self {
            Self::Kvm(vcpu) => {
                let (suberror, data) = internal_error(vcpu);
                format!("KVM internal error: suberror {suberror}, data {data:x?}")
            }
            // The software CPU describes its errors in the exit itself.
            Self::Soft(_) => String::new(),
        }
    }

    /// Warms up the backend without a guest, so that the guest's first instructions run sooner.
    pub(crate) fn rehearse(&mut self) {
        if let Self::Soft(vcpu) = self {
            vcpu.rehearse();
        }
    }

    /// Pre-faults the worker memory that the vCPU will use from its current register state until its first VM exit.
    pub(crate) fn rehearse_start(&mut self) {
        match self {
            Self::Kvm(vcpu) => drop(std::hint::black_box(vcpu.get_kvm_run().exit_reason)),
            Self::Soft(vcpu) => vcpu.rehearse_start(),
        }
    }

    /// Saves the guest the second-level page faults of reading this memory. Returns `false` if the back end cannot.
    pub(crate) fn pre_fault(&self, at: types::GuestAddress, bytes: u64) -> bool {
        matches!(self, Self::Kvm(vcpu) if pre_fault(vcpu, at, bytes))
    }

    /// Returns a handle with which another thread can force the vCPU to exit guest mode.
    pub(crate) fn kicker(&self) -> io::Result<Kicker> {
        match self {
            Self::Kvm(vcpu) => Kicker::new(Flag::Kvm(RunPage::of(vcpu)?)),
            Self::Soft(vcpu) => Kicker::new(vcpu.flag()),
        }
    }

    pub(crate) fn regs(&self) -> Result<kvm_regs, CallError> {
        match self {
            Self::Kvm(vcpu) => vcpu.get_regs().map_err(failed("KVM_GET_REGS")),
            Self::Soft(vcpu) => Ok(vcpu.regs()),
        }
    }

    pub(crate) fn set_regs(&mut self, regs: &kvm_regs) -> Result<(), CallError> {
        match self {
            Self::Kvm(vcpu) => vcpu.set_regs(regs).map_err(failed("KVM_SET_REGS")),
            Self::Soft(vcpu) => Ok(vcpu.set_regs(regs)?),
        }
    }

    pub(crate) fn sregs(&self) -> Result<kvm_sregs, CallError> {
        match self {
            Self::Kvm(vcpu) => vcpu.get_sregs().map_err(failed("KVM_GET_SREGS")),
            Self::Soft(vcpu) => Ok(vcpu.sregs()),
        }
    }

    pub(crate) fn set_sregs(&mut self, sregs: &kvm_sregs) -> Result<(), CallError> {
        match self {
            Self::Kvm(vcpu) => vcpu.set_sregs(sregs).map_err(failed("KVM_SET_SREGS")),
            Self::Soft(vcpu) => Ok(vcpu.set_sregs(sregs)?),
        }
    }

    pub(crate) fn xsave(&self) -> Result<kvm_xsave, CallError> {
        match self {
            Self::Kvm(vcpu) => vcpu.get_xsave().map_err(failed("KVM_GET_XSAVE")),
            Self::Soft(vcpu) => Ok(vcpu.xsave()),
        }
    }

    pub(crate) fn set_xsave(&mut self, xsave: &kvm_xsave) -> Result<(), CallError> {
        match self {
            Self::Kvm(vcpu) => set_xsave(vcpu, xsave).map_err(|source| CallError::Kvm { call: "KVM_SET_XSAVE", source }),
            Self::Soft(vcpu) => Ok(vcpu.set_xsave(xsave)?),
        }
    }

    pub(crate) fn xcrs(&self) -> Result<kvm_xcrs, CallError> {
        match self {
            Self::Kvm(vcpu) => vcpu.get_xcrs().map_err(failed("KVM_GET_XCRS")),
            Self::Soft(vcpu) => Ok(vcpu.xcrs()),
        }
    }

    pub(crate) fn set_xcrs(&mut self, xcrs: &kvm_xcrs) -> Result<(), CallError> {
        match self {
            Self::Kvm(vcpu) => vcpu.set_xcrs(xcrs).map_err(failed("KVM_SET_XCRS")),
            Self::Soft(vcpu) => Ok(vcpu.set_xcrs(xcrs)?),
        }
    }

    pub(crate) fn debug_regs(&self) -> Result<kvm_debugregs, CallError> {
        match self {
            Self::Kvm(vcpu) => vcpu.get_debug_regs().map_err(failed("KVM_GET_DEBUGREGS")),
            Self::Soft(vcpu) => Ok(vcpu.debug_regs()),
        }
    }

    pub(crate) fn set_debug_regs(&mut self, registers: &kvm_debugregs) -> Result<(), CallError> {
        match self {
            Self::Kvm(vcpu) => vcpu.set_debug_regs(registers).map_err(failed("KVM_SET_DEBUGREGS")),
            Self::Soft(vcpu) => Ok(vcpu.set_debug_regs(registers)?),
        }
    }

    pub(crate) fn lapic(&self) -> Result<kvm_lapic_state, CallError> {
        match self {
            Self::Kvm(vcpu) => vcpu.get_lapic().map_err(failed("KVM_GET_LAPIC")),
            Self::Soft(vcpu) => Ok(vcpu.lapic()),
        }
    }

    pub(crate) fn set_lapic(&mut self, lapic: &kvm_lapic_state) -> Result<(), CallError> {
        match self {
            Self::Kvm(vcpu) => vcpu.set_lapic(lapic).map_err(failed("KVM_SET_LAPIC")),
            Self::Soft(vcpu) => {
                vcpu.set_lapic(lapic);
                Ok(())
            }
        }
    }

    /// Reads the value of each MSR in `msrs`, stopping at the first unknown MSR. Returns the number of MSRs read.
    pub(crate) fn read_msrs(&self, msrs: &mut Msrs) -> Result<usize, CallError> {
        match self {
            Self::Kvm(vcpu) => vcpu.get_msrs(msrs).map_err(failed("KVM_GET_MSRS")),
            Self::Soft(vcpu) => Ok(vcpu.read_msrs(msrs)),
        }
    }

    /// Writes each MSR in `msrs`, stopping at the first rejected MSR. Returns the number of MSRs written.
    pub(crate) fn set_msrs(&mut self, msrs: &Msrs) -> Result<usize, CallError> {
        match self {
            Self::Kvm(vcpu) => vcpu.set_msrs(msrs).map_err(failed("KVM_SET_MSRS")),
            Self::Soft(vcpu) => Ok(vcpu.set_msrs(msrs)),
        }
    }

    pub(crate) fn mp_state(&self) -> Result<kvm_mp_state, CallError> {
        match self {
            Self::Kvm(vcpu) => vcpu.get_mp_state().map_err(failed("KVM_GET_MP_STATE")),
            Self::Soft(vcpu) => Ok(vcpu.mp_state()),
        }
    }

    pub(crate) fn set_mp_state(&mut self, state: kvm_mp_state) -> Result<(), CallError> {
        match self {
            Self::Kvm(vcpu) => vcpu.set_mp_state(state).map_err(failed("KVM_SET_MP_STATE")),
            Self::Soft(vcpu) => Ok(vcpu.set_mp_state(state)?),
        }
    }

    pub(crate) fn events(&self) -> Result<kvm_vcpu_events, CallError> {
        match self {
            Self::Kvm(vcpu) => vcpu.get_vcpu_events().map_err(failed("KVM_GET_VCPU_EVENTS")),
            Self::Soft(vcpu) => Ok(vcpu.events()),
        }
    }

    pub(crate) fn set_events(&mut self, events: &kvm_vcpu_events) -> Result<(), CallError> {
        match self {
            Self::Kvm(vcpu) => vcpu.set_vcpu_events(events).map_err(failed("KVM_SET_VCPU_EVENTS")),
            Self::Soft(vcpu) => Ok(vcpu.set_events(events)?),
        }
    }

    pub(crate) fn tsc_khz(&self) -> Result<u32, CallError> {
        match self {
            Self::Kvm(vcpu) => vcpu.get_tsc_khz().map_err(failed("KVM_GET_TSC_KHZ")),
            Self::Soft(vcpu) => Ok(vcpu.tsc_khz()),
        }
    }

    pub(crate) fn set_tsc_khz(&mut self, khz: u32) -> Result<(), CallError> {
        match self {
            Self::Kvm(vcpu) => vcpu.set_tsc_khz(khz).map_err(failed("KVM_SET_TSC_KHZ")),
            Self::Soft(vcpu) => Ok(vcpu.set_tsc_khz(khz)?),
        }
    }

    /// Restarts the TSC at 0. KVM keeps the offset that it has computed for the host's rate, so at a lower rate the count would
    /// be negative. The software CPU has only one rate.
    pub(crate) fn restart_tsc(&mut self) -> Result<(), CallError> {
        let Self::Kvm(vcpu) = self else { return Ok(()) };
        let zero = kvm_bindings::kvm_msr_entry { index: super::kvm::MSR_IA32_TSC, ..Default::default() };
        vcpu.set_msrs(&Msrs::from_entries(&[zero]).expect("one entry")).map(drop).map_err(failed("KVM_SET_MSRS"))
    }

    /// Notifies the guest kernel that it was paused, so that its watchdogs do not fire.
    pub(crate) fn notify_paused(&mut self) -> Result<(), CallError> {
        match self {
            Self::Kvm(vcpu) => match vcpu.kvmclock_ctrl() {
                // EINVAL: the guest does not use kvmclock.
                Err(error) if error.errno() != libc::EINVAL => Err(failed("KVM_KVMCLOCK_CTRL")(error)),
                _ => Ok(()),
            },
            Self::Soft(vcpu) => {
                vcpu.notify_paused();
                Ok(())
            }
        }
    }

    /// Sets the guest's clock on a software vCPU. Does nothing on KVM: see [`Vm::set_clock_ns`](super::Vm::set_clock_ns).
    pub(crate) fn set_clock_ns(&mut self, nanoseconds: u64) {
        match self {
            Self::Kvm(_) => {}
            Self::Soft(vcpu) => vcpu.set_clock_ns(nanoseconds),
        }
    }

    /// Gives a software vCPU the TSC and clock of `first`. KVM does that itself, since each vCPU's TSC is set to about one value.
    pub(crate) fn synchronize_time(&mut self, first: &Self) {
        if let (Self::Soft(vcpu), Self::Soft(first)) = (self, first) {
            vcpu.synchronize_time(first);
        }
    }

    /// The software vCPU, if this is one.
    pub(super) fn soft(&self) -> Option<&SoftVcpu> {
        match self {
            Self::Kvm(_) => None,
            Self::Soft(vcpu) => Some(vcpu),
        }
    }

    /// The vCPU's file descriptor, for jail escape tests.
    #[cfg(feature = "testing")]
    pub(crate) fn descriptor(&self) -> std::os::fd::RawFd {
        match self {
            Self::Kvm(vcpu) => std::os::fd::AsRawFd::as_raw_fd(vcpu),
            Self::Soft(_) => -1,
        }
    }
}

fn exit_of_kvm(exit: VcpuExit<'_>) -> Exit<'_> {
    match exit {
        VcpuExit::IoIn(port, data) => Exit::ReadPort(port, data),
        VcpuExit::IoOut(port, data) => Exit::WritePort(port, data),
        VcpuExit::MmioRead(at, data) => Exit::ReadMemory(GuestAddress(at), data),
        VcpuExit::MmioWrite(at, data) => Exit::WriteMemory(GuestAddress(at), data),
        VcpuExit::Shutdown => Exit::Shutdown,
        VcpuExit::SystemEvent(kind, _) => Exit::SystemEvent(kind),
        VcpuExit::MemoryFault { gpa, size, .. } => Exit::NoRam(GuestAddress(gpa), size),
        VcpuExit::InternalError => Exit::InternalError,
        VcpuExit::FailEntry(cause, cpu) => Exit::Other(format!("VM entry failed: reason {cause:#x} on CPU {cpu}")),
        other => Exit::Other(format!("unexpected exit {other:?}")),
    }
}
