//! A VM without its vCPUs: memory, interrupt controllers, timer, clock.

use std::sync::Arc;

use kvm_bindings::{CpuId, KVM_PIT_SPEAKER_DUMMY, kvm_clock_data, kvm_irqchip, kvm_msi, kvm_pit_config, kvm_pit_state2};
use kvm_ioctls::{IoEventAddress, NoDatamatch, VmFd};
use types::RegionKind;
use vmm_sys_util::eventfd::EventFd;
use x86::board::Tsc;

use super::soft::{SoftVcpu, SoftVm};
use super::{CallError, Maker, Vcpu, failed};
use crate::sys::kvm::set_memory_slot;
use crate::sys::slot::Slot;

/// Guest address of the three pages that KVM needs for its TSS on Intel VMX. They lie just below the BIOS area, unused by
/// guests.
const TSS_ADDRESS: usize = 0xFFFB_D000;
/// The address for message-signalled interrupts to the first vCPU's local APIC.
const MESSAGE_ADDRESS: u32 = 0xFEE0_0000;

/// A VM on KVM or in software.
#[derive(Debug)]
pub(crate) enum Vm {
    Kvm(VmFd),
    Soft(SoftVm),
}

impl Vm {
    /// Creates a VM with `slots` as its RAM, which need not be mapped yet. The slots must outlive the VM: see
    /// [`set_memory_slot`].
    pub(crate) fn build(maker: &Maker, slots: &[(RegionKind, Slot)], vcpus: u8) -> Result<Self, CallError> {
        match maker {
            Maker::Kvm(kvm) => {
                let vm = kvm.create_vm().map_err(failed("KVM_CREATE_VM"))?;
                for (number, (kind, slot)) in (0u32..).zip(slots) {
                    // A disk gets no slot in KVM: the guest reaches that memory only through a device.
                    if let RegionKind::Ram(guest) = kind {
                        let set = set_memory_slot(&vm, number, *guest, slot);
                        set.map_err(|source| CallError::Kvm { call: "KVM_SET_USER_MEMORY_REGION", source })?;
                    }
                }
                vm.set_tss_address(TSS_ADDRESS).map_err(failed("KVM_SET_TSS_ADDR"))?;
                vm.create_irq_chip().map_err(failed("KVM_CREATE_IRQCHIP"))?;
                let pit = kvm_pit_config { flags: KVM_PIT_SPEAKER_DUMMY, ..Default::default() };
                vm.create_pit2(pit).map_err(failed("KVM_CREATE_PIT2"))?;
                Ok(Self::Kvm(vm))
            }
            Maker::Soft { host_khz, translator } => Ok(Self::Soft(SoftVm::new(*host_khz, *translator, slots, vcpus))),
        }
    }

    /// Makes KVM signal an eventfd when the guest writes to an address, instead of exiting. The software CPU still exits.
    pub(crate) fn signal_on_write(&self, at: u64, event: &EventFd) -> Result<(), CallError> {
        let Self::Kvm(vm) = self else { return Ok(()) };
        vm.register_ioevent(event, &IoEventAddress::Mmio(at), NoDatamatch).map_err(failed("KVM_IOEVENTFD"))
    }

    /// Adds a vCPU with this CPUID table. vCPU 0 must be the first.
    pub(crate) fn create_vcpu(&self, index: u8, cpuid: &CpuId) -> Result<Vcpu, CallError> {
        match self {
            Self::Kvm(vm) => {
                if index == 0 {
                    super::kvm::disable_unlisted_counters(vm, cpuid).map_err(failed("KVM_CAP_PMU_CAPABILITY"))?;
                }
                let vcpu = vm.create_vcpu(u64::from(index)).map_err(failed("KVM_CREATE_VCPU"))?;
                vcpu.set_cpuid2(cpuid).map_err(failed("KVM_SET_CPUID2"))?;
                Ok(Vcpu::Kvm(vcpu))
            }
            Self::Soft(vm) => vm
                .create_vcpu(index, cpuid)
                .map(Vcpu::Soft)
                .map_err(|source| CallError::Kvm { call: "mmap of translated code", source }),
        }
    }

    /// Raises a message-signalled interrupt (MSI) on the first vCPU, as a device would. It stays pending while the vCPU is
    /// paused.
    pub(crate) fn send_message(&self, vector: u8) -> Result<(), CallError> {
        match self {
            Self::Kvm(vm) => {
                let message = kvm_msi { address_lo: MESSAGE_ADDRESS, data: u32::from(vector), ..Default::default() };
                vm.signal_msi(message).map(drop).map_err(failed("KVM_SIGNAL_MSI"))
            }
            Self::Soft(vm) => {
                vm.send_message(u64::from(MESSAGE_ADDRESS), u32::from(vector));
                Ok(())
            }
        }
    }

    fn set_line(&self, number: u32, level: bool) -> Result<(), CallError> {
        match self {
            Self::Kvm(vm) => vm.set_irq_line(number, level).map_err(failed("KVM_IRQ_LINE")),
            Self::Soft(vm) => {
                vm.set_line(number, level);
                Ok(())
            }
        }
    }

    pub(crate) fn irqchip(&self, chip_id: u32) -> Result<kvm_irqchip, CallError> {
        match self {
            Self::Kvm(vm) => {
                let mut chip = kvm_irqchip { chip_id, ..Default::default() };
                vm.get_irqchip(&mut chip).map_err(failed("KVM_GET_IRQCHIP"))?;
                Ok(chip)
            }
            Self::Soft(vm) => Ok(vm.irqchip(chip_id)),
        }
    }

    pub(crate) fn set_irqchip(&self, chip: &kvm_irqchip) -> Result<(), CallError> {
        match self {
            Self::Kvm(vm) => vm.set_irqchip(chip).map_err(failed("KVM_SET_IRQCHIP")),
            Self::Soft(vm) => {
                vm.set_irqchip(chip);
                Ok(())
            }
        }
    }

    pub(crate) fn pit(&self) -> Result<kvm_pit_state2, CallError> {
        match self {
            Self::Kvm(vm) => vm.get_pit2().map_err(failed("KVM_GET_PIT2")),
            Self::Soft(vm) => Ok(vm.pit()),
        }
    }

    /// Restores the interval timer (PIT). A software VM has no clock of its own, so it takes the time from its vCPU `first`.
    pub(crate) fn set_pit(&self, pit: &kvm_pit_state2, first: &Vcpu) -> Result<(), CallError> {
        match self {
            Self::Kvm(vm) => vm.set_pit2(pit).map_err(failed("KVM_SET_PIT2")),
            Self::Soft(vm) => {
                vm.set_pit(pit, first.soft().map_or(Tsc(0), SoftVcpu::now));
                Ok(())
            }
        }
    }

    /// Returns the guest's clock in nanoseconds. A software VM has no clock of its own, so its first vCPU is read.
    pub(crate) fn clock_ns(&self, first: &Vcpu) -> Result<u64, CallError> {
        match self {
            Self::Kvm(vm) => Ok(vm.get_clock().map_err(failed("KVM_GET_CLOCK"))?.clock),
            Self::Soft(_) => Ok(first.soft().map_or(0, SoftVcpu::clock_ns)),
        }
    }

    /// Sets the guest's clock on KVM. Software vCPUs each have their own clock, which [`Vcpu::set_clock_ns`] sets.
    pub(crate) fn set_clock_ns(&self, clock: u64) -> Result<(), CallError> {
        match self {
            Self::Kvm(vm) => {
                let clock = kvm_clock_data { clock, ..Default::default() };
                vm.set_clock(&clock).map_err(failed("KVM_SET_CLOCK"))
            }
            Self::Soft(_) => Ok(()),
        }
    }

    /// The software CPU's view of guest memory, which must be notified of device writes. `None` on KVM.
    pub(crate) fn listener(&self) -> Option<Arc<x86::Memory>> {
        match self {
            Self::Kvm(_) => None,
            Self::Soft(vm) => Some(Arc::clone(vm.memory())),
        }
    }

    /// Makes a memory slot read-only, so that guest writes to it cause exits.
    #[cfg(feature = "testing")]
    pub(crate) fn forbid_writes(&self, number: u32, guest: types::GuestAddress, slot: &Slot) -> std::io::Result<()> {
        match self {
            Self::Kvm(vm) => crate::sys::kvm::set_read_only_slot(vm, number, guest, slot),
            Self::Soft(_) => Err(std::io::ErrorKind::Unsupported.into()),
        }
    }

    /// The VM's file descriptor, for jail escape tests.
    #[cfg(feature = "testing")]
    pub(crate) fn descriptor(&self) -> std::os::fd::RawFd {
        match self {
            Self::Kvm(vm) => std::os::fd::AsRawFd::as_raw_fd(vm),
            Self::Soft(_) => -1,
        }
    }
}

/// A device's interrupt line into its VM.
#[derive(Clone, Debug)]
pub(crate) struct Line {
    pub(crate) vm: Arc<Vm>,
    pub(crate) number: u32,
}

impl Line {
    /// Raises an edge-triggered interrupt, which has reached the interrupt controller when this returns. (An irqfd would be
    /// delivered by a kernel thread, and a freeze could happen in between.)
    pub(crate) fn raise(&self) {
        for level in [true, false] {
            // Ignore the result: the call fails only for an interrupt line that the machine does not have.
            self.vm.set_line(self.number, level).unwrap_or_default();
        }
    }
}
