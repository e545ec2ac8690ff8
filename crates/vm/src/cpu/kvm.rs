//! Tests in a scratch VM which CPUID tables and MSRs KVM accepts.

use kvm_bindings::{CpuId, KVM_CAP_PMU_CAPABILITY, KVM_PMU_CAP_DISABLE, Msrs, kvm_enable_cap, kvm_msr_entry};
use kvm_ioctls::{Cap, Kvm, VcpuFd, VmFd};
use types::profile::{Difference, rates_agree};

pub(super) const KVM_FEATURES_LEAF: u32 = 0x4000_0001;
/// Leaf 1, ECX: the guest runs on a hypervisor. Without it a Linux guest does not look at the leaves from 0x4000_0000 on, and
/// finds no kvmclock. KVM leaves setting it to the VMM; newer kernels list it as well.
pub(super) const HYPERVISOR: u32 = 1 << 31;

/// Leaf 1, ECX: TSC deadline timer. KVM's in-kernel APIC supports it, but older kernels do not list it.
pub(super) const TSC_DEADLINE: u32 = 1 << 24;

/// The leaves that describe Intel's and AMD's performance counters, and AMD's bit for them in ECX of leaf 0x8000_0001.
pub(super) const COUNTERS_LEAF: u32 = 0xA;
pub(super) const AMD_COUNTERS_LEAF: u32 = 0x8000_0022;
pub(super) const AMD_CORE_COUNTERS: u32 = 1 << 23;

/// Memory type range registers, which KVM supports but does not list: variable ranges, fixed ranges, default type.
const MTRRS: [std::ops::RangeInclusive<u32>; 5] = [0x200..=0x20F, 0x250..=0x250, 0x258..=0x259, 0x268..=0x26F, 0x2FF..=0x2FF];

pub(super) const MSR_IA32_TSC: u32 = 0x10;
const MSR_IA32_TSC_DEADLINE: u32 = 0x6E0;
/// Capability MSRs, for which KVM accepts only what the host supports: IA32_PERF_CAPABILITIES and the VMX MSRs.
const CAPABILITY_MSRS: [std::ops::RangeInclusive<u32>; 2] = [0x345..=0x345, 0x480..=0x493];
/// MSR whose bits mostly name vulnerabilities that the CPU is immune to. KVM accepts any value, so farfork must check it: a
/// guest that saw an immunity bit has turned off the mitigation for that vulnerability.
const MSR_IA32_ARCH_CAPABILITIES: u32 = 0x10A;
/// Bits of IA32_ARCH_CAPABILITIES that indicate a vulnerability, not an immunity: RSBA and RRSBA.
const VULNERABILITY_BITS: u64 = 1 << 2 | 1 << 19;

/// A KVM call that failed, and its error.
pub(super) struct Failed(pub(super) &'static str, pub(super) kvm_ioctls::Error);

/// Creates a scratch VM with one vCPU.
pub(super) fn scratch(kvm: &Kvm, cpuid: &CpuId) -> Result<(VmFd, VcpuFd), Failed> {
    let failed = |call| move |error| Failed(call, error);
    let vm = kvm.create_vm().map_err(failed("KVM_CREATE_VM"))?;
    vm.create_irq_chip().map_err(failed("KVM_CREATE_IRQCHIP"))?;
    disable_unlisted_counters(&vm, cpuid).map_err(failed("KVM_CAP_PMU_CAPABILITY"))?;
    let vcpu = vm.create_vcpu(0).map_err(failed("KVM_CREATE_VCPU"))?;
    vcpu.set_cpuid2(cpuid).map_err(failed("KVM_SET_CPUID2"))?;
    Ok((vm, vcpu))
}

/// Turns off a VM's performance counters, unless its CPUID table lists some. On AMD, KVM provides four whatever the table says. The
/// VM must have no vCPU yet.
pub(super) fn disable_unlisted_counters(vm: &VmFd, cpuid: &CpuId) -> Result<(), kvm_ioctls::Error> {
    // KVM has no such capability if it gives no guest counters.
    let supported = vm.check_extension_raw(KVM_CAP_PMU_CAPABILITY.into()).max(0).cast_unsigned();
    if has_counters(cpuid) || supported & KVM_PMU_CAP_DISABLE == 0 {
        return Ok(());
    }

    let args = [KVM_PMU_CAP_DISABLE.into(), 0, 0, 0];
    vm.enable_cap(&kvm_enable_cap { cap: KVM_CAP_PMU_CAPABILITY, args, ..Default::default() })
}

/// Whether a CPUID table lists performance counters, which the images of earlier releases may be using.
pub(super) fn has_counters(cpuid: &CpuId) -> bool {
    cpuid.as_slice().iter().any(|entry| match entry.function {
        COUNTERS_LEAF => entry.eax & 0xFF != 0,
        0x8000_0001 => entry.ecx & AMD_CORE_COUNTERS != 0,
        _ => false,
    })
}

pub(super) fn listed_msrs(kvm: &Kvm) -> Result<Vec<u32>, Failed> {
    let listed = kvm.get_msr_index_list().map_err(|error| Failed("KVM_GET_MSR_INDEX_LIST", error))?;
    Ok(listed.as_slice().iter().copied().chain(MTRRS.into_iter().flatten()).collect())
}

/// Tests whether KVM accepts an image's CPUID table, TSC rate and MSRs. Returns the MSRs that can be restored.
pub(super) fn try_cpu(
    kvm: &Kvm,
    cpuid: &CpuId,
    (asked_khz, has_khz): (u32, u32),
    msrs: &[(u32, u64)],
) -> Result<Vec<u32>, Difference> {
    let refused = |Failed(call, error): Failed| Difference::Refused(call, error.errno());
    if !rates_agree(asked_khz, has_khz) && !kvm.check_extension(Cap::TscControl) {
        return Err(Difference::TscRate);
    }
    let (_vm, vcpu) = scratch(kvm, cpuid).map_err(refused)?;
    vcpu.set_tsc_khz(asked_khz).map_err(|error| refused(Failed("KVM_SET_TSC_KHZ", error)))?;
    let kept = restorable(&vcpu, &listed_msrs(kvm).map_err(refused)?);
    check_immunities(msrs, immunities(&vcpu))?;
    for (index, data) in msrs.iter().copied().filter(|(_, value)| *value != 0) {
        let is_taken = || {
            let one = Msrs::from_entries(&[kvm_msr_entry { index, data, ..Default::default() }]);
            one.is_ok_and(|one| matches!(vcpu.set_msrs(&one), Ok(1)))
        };
        let is_capability = CAPABILITY_MSRS.iter().any(|range| range.contains(&index));
        if !kept.contains(&index) || is_capability && !is_taken() {
            return Err(Difference::Msr(index));
        }
    }
    Ok(kept)
}

/// Returns the IA32_ARCH_CAPABILITIES that this host gives a new vCPU.
pub(super) fn immunities(scratch: &VcpuFd) -> u64 {
    read_msr(scratch, MSR_IA32_ARCH_CAPABILITIES).unwrap_or(0)
}

/// Checks that a guest with these MSRs relies only on immunities that the host has.
pub(super) fn check_immunities(msrs: &[(u32, u64)], of_host: u64) -> Result<(), Difference> {
    for (index, claimed) in msrs.iter().copied() {
        if index == MSR_IA32_ARCH_CAPABILITIES && claimed & !of_host & !VULNERABILITY_BITS != 0 {
            return Err(Difference::Msr(index));
        }
    }
    Ok(())
}

fn read_msr(vcpu: &VcpuFd, index: u32) -> Option<u64> {
    let mut one = Msrs::from_entries(&[kvm_msr_entry { index, ..Default::default() }]).ok()?;
    matches!(vcpu.get_msrs(&mut one), Ok(1)).then(|| one.as_slice()[0].data)
}

/// Returns the MSRs that KVM can both read and write, in restore order: the TSC first and the TSC deadline, which is relative
/// to it, last.
pub(super) fn restorable(scratch: &VcpuFd, listed: &[u32]) -> Vec<u32> {
    let takes_back = |index: u32| {
        let Ok(mut one) = Msrs::from_entries(&[kvm_msr_entry { index, ..Default::default() }]) else {
            return false;
        };
        matches!(scratch.get_msrs(&mut one), Ok(1)) && matches!(scratch.set_msrs(&one), Ok(1))
    };
    let mut msrs: Vec<u32> = listed.iter().copied().filter(|index| takes_back(*index)).collect();
    msrs.sort_by_key(|index| match *index {
        MSR_IA32_TSC => (0, *index),
        MSR_IA32_TSC_DEADLINE => (2, *index),
        _ => (1, *index),
    });
    msrs.dedup();
    msrs
}
