//! Restores a captured state into a shell (a pre-built VM), in one phase or two.
//!
//! The order follows Firecracker (`src/vmm/src/arch/x86_64/vcpu.rs`); each step has a comment that explains its position.

use kvm_bindings::{Msrs, kvm_msr_entry};

use super::forms::{lapic_of_words, xcrs_of_list, xsave_of_bytes};
use super::{Core, MSR_IA32_TSC, MSR_IA32_TSC_DEADLINE, MachineState, StateError, VcpuState, all_msrs};
use crate::cpu::Vcpu;

/// MSRs that depend on the time at which they are restored.
const TIME_MSRS: [u32; 2] = [MSR_IA32_TSC, MSR_IA32_TSC_DEADLINE];

/// A number of TSC cycles that no VM lives for: over ten years at 3 GHz.
const DISTANT_CYCLES: u64 = 1 << 60;

/// Which part of a machine's state to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RestorePhase {
    All,
    /// State that can be restored long before the guest runs: everything that neither counts time nor raises interrupts.
    Ahead,
    /// State that is restored just before the guest runs: everything that `Ahead` leaves out.
    Rest,
    /// Like `Rest`, without the devices. Turns a paused machine's clocks and timers back to the time at which its state was
    /// captured.
    Clocks,
}

/// Restores a captured state into a shell. Guest memory must be mapped, since restoring registers may read it (page table
/// pointers, the kvmclock page).
///
/// `fresh` is the shell's initial state, if known: parts that are equal in both, and that nothing else changes, are skipped.
/// Each vCPU ioctl costs 5-10 us.
pub(crate) fn restore(
    core: &Core,
    state: &MachineState,
    fresh: Option<&MachineState>,
    phase: RestorePhase,
) -> Result<(), StateError> {
    if state.vcpus.len() != core.vcpus.len() {
        return Err(StateError::VcpuCount { state: state.vcpus.len(), machine: core.vcpus.len() });
    }
    let has_registers = matches!(phase, RestorePhase::Rest | RestorePhase::Clocks);
    for (index, saved) in state.vcpus.iter().enumerate() {
        let fresh = fresh.filter(|fresh| fresh.tsc_khz == state.tsc_khz).and_then(|fresh| fresh.vcpus.get(index));
        let vcpu = &mut core.vcpu(index);
        if !has_registers {
            restore_registers(vcpu, saved, state.tsc_khz, fresh)?;
        }
        if phase != RestorePhase::Ahead {
            // Restore the LAPIC after SREGS, which hold its base address and mode.
            vcpu.set_lapic(&lapic_of_words(&saved.lapic))?;
        }
        // Restore MSRs after the LAPIC, whose timer mode decides whether KVM accepts a TSC deadline. They are in
        // `GuestCpu::msrs` order.
        if core.cpu.is_whole && phase == RestorePhase::All {
            set_msrs(vcpu, index, &saved.msrs)?;
        } else {
            let is_known = |index: &u32| core.cpu.is_whole || core.cpu.msrs.contains(index);
            let is_due = |index: &u32| phase == RestorePhase::All || has_registers == TIME_MSRS.contains(index);
            let due = saved.msrs.iter().copied().filter(|(index, _)| is_known(index) && is_due(index));
            set_msrs(vcpu, index, &due.collect::<Vec<_>>())?;
        }
        if phase != RestorePhase::Ahead {
            vcpu.set_events(&saved.events)?;
            if phase == RestorePhase::All && fresh.is_none() || saved.has_kvmclock() {
                vcpu.notify_paused()?;
            }
        }
    }
    if phase != RestorePhase::Ahead {
        restore_board(core, state)?;
    }
    // Devices come last, since restoring them may raise interrupts.
    if matches!(phase, RestorePhase::All | RestorePhase::Rest) {
        core.bus.lock().restore(&state.devices)?;
    }
    Ok(())
}

fn restore_registers(vcpu: &mut Vcpu, saved: &VcpuState, tsc_khz: u32, fresh: Option<&VcpuState>) -> Result<(), StateError> {
    // Set the TSC rate before any MSR that depends on it. An unused (`fresh`) vCPU already has the host's rate. CPUID was set
    // when the VM was built.
    if fresh.is_none() && vcpu.tsc_khz()? != tsc_khz {
        vcpu.set_tsc_khz(tsc_khz)?;
    }
    if fresh.is_none_or(|fresh| fresh.mp_state != saved.mp_state) {
        vcpu.set_mp_state(saved.mp_state)?;
    }
    vcpu.set_regs(&saved.regs)?;
    vcpu.set_sregs(&saved.sregs)?;
    vcpu.set_xsave(&xsave_of_bytes(&saved.xsave))?;
    if fresh.is_none_or(|fresh| fresh.xcrs != saved.xcrs) {
        vcpu.set_xcrs(&xcrs_of_list(&saved.xcrs))?;
    }
    if fresh.is_none_or(|fresh| fresh.debug_regs != saved.debug_regs) {
        vcpu.set_debug_regs(&saved.debug_regs)?;
    }
    Ok(())
}

/// Restores the timer, the clock and the interrupt controllers.
fn restore_board(core: &Core, state: &MachineState) -> Result<(), StateError> {
    core.vm.set_pit(&state.pit, &core.vcpu(0))?;
    core.vm.set_clock_ns(state.clock_ns)?;
    core.vcpu(0).set_clock_ns(state.clock_ns);
    core.synchronize_time();
    for chip in &state.irqchips {
        core.vm.set_irqchip(chip)?;
    }
    Ok(())
}

fn set_msrs(vcpu: &mut Vcpu, vcpu_index: usize, msrs: &[(u32, u64)]) -> Result<(), StateError> {
    let mut entries: Vec<_> =
        msrs.iter().map(|(index, data)| kvm_msr_entry { index: *index, data: *data, ..Default::default() }).collect();

    // KVM takes a TSC value within a second of the current count for a request to synchronize vCPUs, and keeps the count. Only
    // from Linux 6.7 on is a VM's first write exempt. After a distant value, the first vCPU gets the exact one, and the other
    // vCPUs synchronize with it.
    if vcpu_index == 0
        && matches!(vcpu, Vcpu::Kvm(_))
        && let Some(tsc) = entries.iter().find(|entry| entry.index == MSR_IA32_TSC).copied()
    {
        entries.insert(0, kvm_msr_entry { data: tsc.data.wrapping_add(DISTANT_CYCLES), ..tsc });
    }

    let msrs = Msrs::from_entries(&entries).map_err(|_| StateError::OutOfRange { what: "number of MSRs" })?;
    let done = vcpu.set_msrs(&msrs)?;
    all_msrs("KVM_SET_MSRS", done, &entries)
}
