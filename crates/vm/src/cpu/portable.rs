//! The portable CPU on KVM: guests see the software CPU's CPUID table, so their images run on both backends.

use kvm_bindings::{CpuId, KVM_CPUID_FLAG_SIGNIFCANT_INDEX, kvm_cpuid_entry2};
use kvm_ioctls::{Cap, Kvm, VmFd};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use types::profile::rates_agree;

use super::kvm::{HYPERVISOR, TSC_DEADLINE, restorable};
use super::profile::KVM_TIMING_LEAF;
use super::{GuestCpu, soft};

/// CPUID leaves that have subleaves.
const WITH_SUBLEAVES: [u32; 2] = [4, 7];

/// Reason why a host cannot provide the portable CPU.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum NoPortableCpu {
    #[error("this host's KVM emulates guest kernels, which always see the host's own CPU")]
    EmulatedKernels,
    #[error("this host's CPU lacks features of x86-64-v2 (CPUID leaf {leaf:#x}: {missing:#x})")]
    Features { leaf: u32, missing: u32 },
    #[error("this host's time stamp counter (TSC) runs at {has_khz} kHz and cannot be scaled to {asked_khz} kHz")]
    TscRate { has_khz: u32, asked_khz: u32 },
    #[error("this host's KVM cannot save and restore MSR {index:#x}")]
    Msr { index: u32 },
    #[error("this host's KVM rejected the portable CPU ({call}, errno {errno})")]
    Refused { call: String, errno: i32 },
}

impl NoPortableCpu {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        "build the template on a node started with --cpu soft (any host supports it), or without --cpu-model"
    }
}

/// Tests whether KVM can provide the portable CPU, in a scratch VM that has an interrupt controller and one vCPU.
pub(super) fn on_kvm(
    (kvm, scratch): (&Kvm, &VmFd),
    leaves: &CpuId,
    has_khz: u32,
    emulates_ring_0: bool,
) -> Result<GuestCpu, NoPortableCpu> {
    if emulates_ring_0 {
        return Err(NoPortableCpu::EmulatedKernels);
    }
    let soft = soft::guest_cpu();
    check_features(&soft.cpuid, leaves)?;
    let asked_khz = soft.profile.tsc_khz;
    if !rates_agree(has_khz, asked_khz) && !kvm.check_extension(Cap::TscControl) {
        return Err(NoPortableCpu::TscRate { has_khz, asked_khz });
    }
    let refused = |call: &str| {
        let call = call.to_owned();
        move |error: kvm_ioctls::Error| NoPortableCpu::Refused { call, errno: error.errno() }
    };
    let cpuid = for_kvm(&soft.cpuid, asked_khz);
    let vcpu = scratch.create_vcpu(1).map_err(refused("KVM_CREATE_VCPU"))?;
    vcpu.set_cpuid2(&cpuid).map_err(refused("KVM_SET_CPUID2"))?;
    vcpu.set_tsc_khz(asked_khz).map_err(refused("KVM_SET_TSC_KHZ"))?;
    let msrs = restorable(&vcpu, &soft.msrs);
    match soft.msrs.iter().find(|index| !msrs.contains(index) && !x86::is_inert_msr(**index)) {
        Some(index) => Err(NoPortableCpu::Msr { index: *index }),
        None => Ok(GuestCpu { cpuid, msrs, is_whole: false, profile: soft.profile }),
    }
}

/// Checks that the host has every feature that guests will see.
fn check_features(asked: &CpuId, has: &CpuId) -> Result<(), NoPortableCpu> {
    let of = |table: &CpuId, leaf| table.as_slice().iter().find(|entry| entry.function == leaf).copied().unwrap_or_default();
    let registers = |table, leaf| {
        let kvm_cpuid_entry2 { eax, ecx, edx, .. } = of(table, leaf);
        match leaf {
            1 => [0, ecx & !(HYPERVISOR | TSC_DEADLINE), edx],
            0x4000_0001 => [eax, 0, 0],
            _ => [0, ecx, edx],
        }
    };
    for leaf in [1, 0x4000_0001, 0x8000_0001] {
        for (asked, has) in registers(asked, leaf).into_iter().zip(registers(has, leaf)) {
            if asked & !has != 0 {
                return Err(NoPortableCpu::Features { leaf, missing: asked & !has });
            }
        }
    }
    Ok(())
}

/// Converts the software CPU's CPUID table to KVM's format.
fn for_kvm(soft: &CpuId, tsc_khz: u32) -> CpuId {
    let mut entries = soft.as_slice().to_vec();
    for entry in entries.iter_mut().filter(|entry| WITH_SUBLEAVES.contains(&entry.function)) {
        entry.flags = KVM_CPUID_FLAG_SIGNIFCANT_INDEX;
    }
    entries.push(kvm_cpuid_entry2 { function: KVM_TIMING_LEAF, eax: tsc_khz, ..Default::default() });
    CpuId::from_entries(&entries).expect("a short table")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_host_feature_is_detected() {
        let soft = soft::guest_cpu().cpuid;
        assert_eq!(check_features(&soft, &soft), Ok(()));
        let mut old = soft.clone();
        // Simulate a host without POPCNT.
        old.as_mut_slice().iter_mut().find(|entry| entry.function == 1).unwrap().ecx &= !(1 << 23);
        assert_eq!(check_features(&soft, &old), Err(NoPortableCpu::Features { leaf: 1, missing: 1 << 23 }));
        let leaves = for_kvm(&soft, 1_000_000);
        assert_eq!(leaves.as_slice().len(), soft.as_slice().len() + 1);
        assert_eq!(leaves.as_slice().iter().filter(|entry| entry.flags != 0).count(), 4, "three caches, and leaf 7");
    }
}
