//! The portable CPU models. On KVM, their guests see a CPUID table of the software CPU, so their images run on both backends.

use kvm_bindings::{CpuId, KVM_CPUID_FLAG_SIGNIFCANT_INDEX, kvm_cpuid_entry2};
use kvm_ioctls::{Cap, Kvm, VmFd};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use types::profile::rates_agree;
use x86::cpuid::Model;

use super::kvm::{HYPERVISOR, TSC_DEADLINE, restorable};
use super::profile::KVM_TIMING_LEAF;
use super::{GuestCpu, soft};

/// CPUID leaves that have subleaves.
const WITH_SUBLEAVES: [u32; 3] = [4, 7, 0xD];

/// A CPU feature, and its bit in subleaf 0 of a CPUID leaf.
struct Feature {
    name: &'static str,
    leaf: u32,
    /// 0 to 3 for EAX, EBX, ECX and EDX.
    register: usize,
    bit: u32,
}

/// The features that x86-64-v3 has beyond x86-64-v2.
const V3_FEATURES: [Feature; 12] = [
    Feature { name: "AVX", leaf: 1, register: 2, bit: 28 },
    Feature { name: "AVX2", leaf: 7, register: 1, bit: 5 },
    Feature { name: "FMA", leaf: 1, register: 2, bit: 12 },
    Feature { name: "F16C", leaf: 1, register: 2, bit: 29 },
    Feature { name: "BMI1", leaf: 7, register: 1, bit: 3 },
    Feature { name: "BMI2", leaf: 7, register: 1, bit: 8 },
    Feature { name: "LZCNT", leaf: 0x8000_0001, register: 2, bit: 5 },
    Feature { name: "MOVBE", leaf: 1, register: 2, bit: 22 },
    Feature { name: "AES", leaf: 1, register: 2, bit: 25 },
    Feature { name: "PCLMULQDQ", leaf: 1, register: 2, bit: 1 },
    Feature { name: "XSAVE", leaf: 1, register: 2, bit: 26 },
    Feature { name: "the AVX component of XSAVE", leaf: 0xD, register: 0, bit: 2 },
];

impl Feature {
    fn is_in(&self, table: &CpuId) -> bool {
        let entry = table.as_slice().iter().find(|entry| entry.function == self.leaf && entry.index == 0);
        entry.is_some_and(|entry| [entry.eax, entry.ebx, entry.ecx, entry.edx][self.register] & (1 << self.bit) != 0)
    }
}

/// Reason why a host cannot provide a portable CPU model.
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
    #[error("this host cannot provide x86-64-v3: its CPU lacks {missing}")]
    V3Features { missing: String },
}

impl NoPortableCpu {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::V3Features { .. } => {
                "build the template on an up-to-date node whose host has AVX2 (label x86-64-v3), or with --cpu-model x86-64-v2"
            }
            _ => "build the template on a node started with --cpu soft (any host supports it), or without --cpu-model",
        }
    }
}

/// Returns x86-64-v3 if the software CPU can provide it, which executes that model's instructions on the host's CPU.
pub(super) fn v3_in_software() -> Result<GuestCpu, NoPortableCpu> {
    if Model::V3.runs_on_host() {
        return Ok(soft::guest_cpu(Model::V3));
    }

    let detected = [
        ("AVX", is_x86_feature_detected!("avx")),
        ("AVX2", is_x86_feature_detected!("avx2")),
        ("FMA", is_x86_feature_detected!("fma")),
        ("F16C", is_x86_feature_detected!("f16c")),
        ("BMI1", is_x86_feature_detected!("bmi1")),
        ("BMI2", is_x86_feature_detected!("bmi2")),
        ("LZCNT", is_x86_feature_detected!("lzcnt")),
        ("MOVBE", is_x86_feature_detected!("movbe")),
        ("AES", is_x86_feature_detected!("aes")),
        ("PCLMULQDQ", is_x86_feature_detected!("pclmulqdq")),
        ("XSAVE", is_x86_feature_detected!("xsave")),
    ];
    let missing: Vec<&str> = detected.into_iter().filter(|(_, is_there)| !is_there).map(|(name, _)| name).collect();
    Err(NoPortableCpu::V3Features { missing: missing.join(", ") })
}

/// Tests whether KVM can provide a portable model, in a scratch VM that has an interrupt controller and vCPU 0.
pub(super) fn on_kvm(
    model: Model,
    (kvm, scratch): (&Kvm, &VmFd),
    leaves: &CpuId,
    has_khz: u32,
    emulates_ring_0: bool,
) -> Result<GuestCpu, NoPortableCpu> {
    if emulates_ring_0 {
        return Err(NoPortableCpu::EmulatedKernels);
    }
    if model == Model::V3 {
        check_v3_features(leaves)?;
    }
    let soft = soft::guest_cpu(model);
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
    // A VM keeps its vCPUs, so each model needs another index.
    let index = match model {
        Model::V2 => 1,
        Model::V3 => 2,
    };
    let vcpu = scratch.create_vcpu(index).map_err(refused("KVM_CREATE_VCPU"))?;
    vcpu.set_cpuid2(&cpuid).map_err(refused("KVM_SET_CPUID2"))?;
    vcpu.set_tsc_khz(asked_khz).map_err(refused("KVM_SET_TSC_KHZ"))?;
    let msrs = restorable(&vcpu, &soft.msrs);
    match soft.msrs.iter().find(|index| !msrs.contains(index) && !x86::is_inert_msr(**index)) {
        Some(index) => Err(NoPortableCpu::Msr { index: *index }),
        None => Ok(GuestCpu { cpuid, msrs, is_whole: false, profile: soft.profile }),
    }
}

/// Checks that the host has the features that x86-64-v3 adds, and names those that it lacks.
fn check_v3_features(has: &CpuId) -> Result<(), NoPortableCpu> {
    let missing: Vec<&str> = V3_FEATURES.iter().filter(|feature| !feature.is_in(has)).map(|feature| feature.name).collect();
    if missing.is_empty() { Ok(()) } else { Err(NoPortableCpu::V3Features { missing: missing.join(", ") }) }
}

/// Checks that the host has the basic features that guests will see. ERMS in leaf 7 is only a hint about speed.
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
        let soft = soft::guest_cpu(Model::V2).cpuid;
        assert_eq!(check_features(&soft, &soft), Ok(()));
        let mut old = soft.clone();
        // Simulate a host without POPCNT.
        old.as_mut_slice().iter_mut().find(|entry| entry.function == 1).unwrap().ecx &= !(1 << 23);
        assert_eq!(check_features(&soft, &old), Err(NoPortableCpu::Features { leaf: 1, missing: 1 << 23 }));
        let leaves = for_kvm(&soft, 1_000_000);
        assert_eq!(leaves.as_slice().len(), soft.as_slice().len() + 1);
        assert_eq!(leaves.as_slice().iter().filter(|entry| entry.flags != 0).count(), 4, "three caches, and leaf 7");
    }

    #[test]
    fn v3_features_are_exactly_those_that_the_model_adds() {
        let v2 = soft::guest_cpu(Model::V2).cpuid;
        let v3 = soft::guest_cpu(Model::V3).cpuid;
        assert_eq!(check_v3_features(&v3), Ok(()));
        assert!(V3_FEATURES.iter().all(|feature| !feature.is_in(&v2)));

        for (leaf, register) in [(1, 2), (1, 3), (7, 1), (7, 2), (7, 3), (0x8000_0001, 2), (0x8000_0001, 3)] {
            let bits = |model: Model| model.leaves().iter().find(|(input, _)| *input == [leaf, 0]).unwrap().1[register];
            let listed = V3_FEATURES.iter().filter(|feature| feature.leaf == leaf && feature.register == register);
            let listed: u32 = listed.map(|feature| 1_u32 << feature.bit).sum();
            assert_eq!(bits(Model::V3), bits(Model::V2) | listed, "leaf {leaf:#x}, register {register}");
        }
    }

    #[test]
    fn refusal_of_v3_names_the_missing_features() {
        let mut host = soft::guest_cpu(Model::V3).cpuid;
        // Like an Ivy Bridge CPU, the host has AVX but not the features of leaf 7.
        host.as_mut_slice().iter_mut().find(|entry| entry.function == 7).unwrap().ebx = 0;

        let error = check_v3_features(&host).unwrap_err();
        assert_eq!(error.to_string(), "this host cannot provide x86-64-v3: its CPU lacks AVX2, BMI1, BMI2");
        assert!(error.remedy().contains("--cpu-model x86-64-v2"));
    }

    #[test]
    fn kvm_gets_the_xsave_subleaves_of_v3() {
        let table = for_kvm(&soft::guest_cpu(Model::V3).cpuid, 1_000_000);
        let xsave: Vec<_> = table.as_slice().iter().filter(|entry| entry.function == 0xD).collect();
        assert!(xsave.iter().all(|entry| entry.flags == KVM_CPUID_FLAG_SIGNIFCANT_INDEX));

        let subleaf = |index: u32| xsave.iter().find(|entry| entry.index == index).map(|entry| [entry.eax, entry.ebx]);
        assert_eq!([0, 1, 2].map(subleaf), [Some([7, 0x340]), Some([0, 0]), Some([0x100, 0x240])]);
    }

    #[test]
    fn profiles_identify_the_models() {
        let v2 = soft::guest_cpu(Model::V2).profile;
        let v3 = soft::guest_cpu(Model::V3).profile;
        assert!(v2.lacks_avx() && v3.is_software() && !v3.lacks_avx());
        // Images record only this digest, so a released table must never change.
        assert!(v2.cpuid.to_string().starts_with("f65f5ec7"), "{v2}");
    }
}
