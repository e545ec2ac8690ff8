//! Opens a backend (KVM or the software CPU) and detects its capabilities and the CPU that its guests see.

use std::io;
use std::path::Path;

use kvm_bindings::{CpuId, KVM_API_VERSION, KVM_MAX_CPUID_ENTRIES};
use kvm_ioctls::{Cap, Kvm};
use x86::cpuid::Model;

use super::given::{Asked, answers};
use super::kvm::{
    AMD_CORE_COUNTERS, AMD_COUNTERS_LEAF, COUNTERS_LEAF, Failed, HYPERVISOR, KVM_FEATURES_LEAF, TSC_DEADLINE, immunities,
    listed_msrs, restorable, scratch,
};
use super::profile::profile;
use super::{Given, GuestCpu, Maker, portable, soft};
use crate::facts::{EMULATES_RING_0, HostError, HostFacts, classify, host_memory};
use crate::sys::kvm::from_errno;
use crate::sys::soft::host_tsc_khz;

const REQUIRED: [(Cap, &str); 8] = [
    (Cap::UserMemory, "KVM_CAP_USER_MEMORY"),
    (Cap::Irqchip, "KVM_CAP_IRQCHIP"),
    (Cap::ImmediateExit, "KVM_CAP_IMMEDIATE_EXIT"),
    (Cap::Xsave, "KVM_CAP_XSAVE"),
    (Cap::Xcrs, "KVM_CAP_XCRS"),
    (Cap::VcpuEvents, "KVM_CAP_VCPU_EVENTS"),
    (Cap::AdjustClock, "KVM_CAP_ADJUST_CLOCK"),
    (Cap::PitState2, "KVM_CAP_PIT_STATE2"),
];

/// KVM's asynchronous page fault features in leaf 0x4000_0001: bits 4, 10 and 14. They would expose host page faults to the
/// guest, and those must stay invisible to a child whose pages are still being fetched.
const ASYNC_PAGE_FAULTS: u32 = 1 << 4 | 1 << 10 | 1 << 14;
/// CPUID leaf 1, ECX: Intel's hardware virtualization (VMX).
const VMX: u32 = 1 << 5;
/// AMD's hardware virtualization (SVM): its bit in ECX of leaf 0x8000_0001, and the leaf that lists its features.
const SVM: u32 = 1 << 2;
const SVM_LEAF: u32 = 0x8000_000A;
/// CPUID leaf for AMD memory encryption (SEV): support and maximum number of encrypted guests.
const SEV_LEAF: u32 = 0x8000_001F;
/// CPUID leaf 7, ECX: UMONITOR, UMWAIT and TPAUSE.
const WAITPKG: u32 = 1 << 5;

/// Opens the software CPU backend. Its own CPU is x86-64-v2 on every host, which nodes of all releases can run.
pub(super) fn open_soft() -> (Maker, HostFacts, Given) {
    let cpu = soft::guest_cpu(Model::V2);
    let given = Given::new(Some(cpu.cpuid.clone()), None, None);
    let facts = HostFacts {
        portable: Ok(cpu.clone()),
        portable_v3: portable::v3_in_software(),
        cpu,
        memory_bytes: host_memory(),
        emulates_ring_0: false,
    };
    (Maker::Soft { host_khz: host_tsc_khz(), translator: super::Translator::default() }, facts, given)
}

/// Opens the KVM device and queries its capabilities. Creates a scratch VM to find out which MSRs can be restored.
pub(super) fn open_kvm(path: &'static str) -> Result<(Maker, HostFacts, Given), HostError> {
    let name = std::ffi::CString::new(path).map_err(|error| HostError::Open { path, source: io::Error::other(error) })?;
    let kvm = Kvm::new_with_path(name).map_err(|error| classify(path, from_errno(error)))?;
    // In a container, the path may refer to a device other than KVM, so check the API version.
    if kvm.get_api_version() != KVM_API_VERSION.cast_signed() {
        return Err(HostError::NotKvm { path });
    }
    for (capability, name) in REQUIRED {
        if !kvm.check_extension(capability) {
            return Err(HostError::Lacks { capability: name });
        }
    }
    let extended_state = kvm.check_extension_int(Cap::Xsave2);
    if extended_state > 4096 {
        return Err(HostError::ExtendedState { bytes: extended_state });
    }
    let query = |call| move |error| HostError::Query { call, source: from_errno(error) };
    let supported = supported(&kvm).map_err(query("KVM_GET_SUPPORTED_CPUID"))?;
    let offered = on_hypervisor(&supported);
    let emulates_ring_0 = Path::new(EMULATES_RING_0).exists();
    let unadjusted = without_nesting(&offered);
    let mut with_amd_counters = unadjusted.clone();
    // Emulated guest kernels ignore the table, so changing it would only invalidate their images.
    if !emulates_ring_0 {
        adjust_features(&mut with_amd_counters, kvm.check_extension(Cap::TscDeadlineTimer));
    }
    let cpuid = if emulates_ring_0 { unadjusted.clone() } else { without_amd_counters(&with_amd_counters) };

    let failed = |Failed(call, source): Failed| query(call)(source);
    let (scratch_vm, scratch) = scratch(&kvm, &cpuid).map_err(failed)?;
    let msrs = restorable(&scratch, &listed_msrs(&kvm).map_err(failed)?);
    let tsc_khz = scratch.get_tsc_khz().map_err(query("KVM_GET_TSC_KHZ"))?;
    let portable_v3 = portable::on_kvm(Model::V3, (&kvm, &scratch_vm), &cpuid, tsc_khz, emulates_ring_0);
    let portable = portable::on_kvm(Model::V2, (&kvm, &scratch_vm), &cpuid, tsc_khz, emulates_ring_0);
    // Version 1 images do not record their CPUID table, so remember it for them: their guests saw `offered`, but their profile
    // was computed from `supported`, which lacks the added hypervisor bit.
    let legacy = (profile(&supported, tsc_khz, emulates_ring_0), offered.clone());
    // If KVM emulates guest kernels, they see the host's CPU regardless of the CPUID table.
    let given = Given::new((!emulates_ring_0).then_some(offered), Some(legacy), Some(immunities(&scratch)));
    let cpu = GuestCpu { profile: profile(&cpuid, tsc_khz, emulates_ring_0), cpuid, msrs, is_whole: true };
    let maker = Maker::Kvm(kvm);

    // Guests of earlier releases saw these tables. Registering them lets their images be placed here at once, even if no node that
    // holds one can describe it.
    for table in [&unadjusted, &with_amd_counters] {
        let earlier = profile(table, tsc_khz, emulates_ring_0);
        if earlier == cpu.profile {
            continue;
        }

        let leaves = answers(table);
        let asked = Asked { profile: &earlier, leaves: &leaves, msrs: &[] };
        if let Err(difference) = given.give(&maker, &cpu, &asked, emulates_ring_0).and_then(|cpu| given.remember(cpu)) {
            tracing::warn!(%difference, "cannot provide the CPU of images from earlier releases");
        }
    }

    Ok((maker, HostFacts { cpu, portable, portable_v3, memory_bytes: host_memory(), emulates_ring_0 }, given))
}

/// Returns KVM's supported CPUID table without asynchronous page faults.
fn supported(kvm: &Kvm) -> Result<CpuId, kvm_ioctls::Error> {
    let mut supported = kvm.get_supported_cpuid(KVM_MAX_CPUID_ENTRIES)?;
    for entry in supported.as_mut_slice().iter_mut().filter(|entry| entry.function == KVM_FEATURES_LEAF) {
        entry.eax &= !ASYNC_PAGE_FAULTS;
    }
    Ok(supported)
}

/// Returns the table with the hypervisor bit set.
fn on_hypervisor(supported: &CpuId) -> CpuId {
    let mut cpuid = supported.clone();
    for entry in cpuid.as_mut_slice().iter_mut().filter(|entry| entry.function == 1) {
        entry.ecx |= HYPERVISOR;
    }
    cpuid
}

/// Returns the table without nested virtualization and SEV: the state of a nested VM would not be in the image, and untrusted
/// guests should not reach that part of KVM.
fn without_nesting(offered: &CpuId) -> CpuId {
    let mut cpuid = offered.clone();
    for entry in cpuid.as_mut_slice() {
        match entry.function {
            1 => entry.ecx &= !VMX,
            0x8000_0001 => entry.ecx &= !SVM,
            SVM_LEAF | SEV_LEAF => (entry.eax, entry.ebx, entry.ecx, entry.edx) = (0, 0, 0, 0),
            _ => {}
        }
    }
    cpuid
}

/// Adjusts the features of newly booted guests. Hides performance counters and user-mode waits, with which a guest could observe
/// other users of its core, and adds the TSC deadline timer, which older kernels support without listing it.
fn adjust_features(cpuid: &mut CpuId, has_tsc_deadline: bool) {
    for entry in cpuid.as_mut_slice() {
        match (entry.function, entry.index) {
            (1, _) if has_tsc_deadline => entry.ecx |= TSC_DEADLINE,
            (7, 0) => entry.ecx &= !WAITPKG,
            (COUNTERS_LEAF, _) => (entry.eax, entry.ebx, entry.ecx, entry.edx) = (0, 0, 0, 0),
            _ => {}
        }
    }
}

/// Returns the table without AMD's performance counters.
fn without_amd_counters(table: &CpuId) -> CpuId {
    let mut cpuid = table.clone();
    for entry in cpuid.as_mut_slice() {
        match entry.function {
            0x8000_0001 => entry.ecx &= !AMD_CORE_COUNTERS,
            AMD_COUNTERS_LEAF => (entry.eax, entry.ebx, entry.ecx, entry.edx) = (0, 0, 0, 0),
            _ => {}
        }
    }
    cpuid
}

#[cfg(test)]
mod tests {
    use kvm_bindings::kvm_cpuid_entry2;

    use super::*;

    #[test]
    fn intel_guests_get_the_deadline_timer_but_no_counters_or_waits() {
        let entry = |function, index, eax, ecx| kvm_cpuid_entry2 { function, index, eax, ecx, ..Default::default() };
        let host = [entry(1, 0, 0x806F8, 1), entry(7, 0, 2, 0x24), entry(7, 1, 0, 0x24), entry(0xA, 0, 0x0830_0802, 7)];
        let guest = [entry(1, 0, 0x806F8, 0x100_0001), entry(7, 0, 2, 4), entry(7, 1, 0, 0x24), entry(0xA, 0, 0, 0)];
        let mut cpuid = CpuId::from_entries(&host).unwrap();

        adjust_features(&mut cpuid, false);
        assert_eq!(cpuid.as_slice()[0], host[0]);
        adjust_features(&mut cpuid, true);
        assert_eq!(cpuid.as_slice(), guest);
    }

    #[test]
    fn only_amd_images_of_earlier_releases_keep_their_counters() {
        use super::super::kvm::has_counters;

        let entry = |function, eax, ecx| kvm_cpuid_entry2 { function, eax, ecx, ..Default::default() };
        let host =
            CpuId::from_entries(&[entry(0x8000_0001, 0, AMD_CORE_COUNTERS | 1), entry(AMD_COUNTERS_LEAF, 1, 0)]).unwrap();
        let guest = without_amd_counters(&host);

        assert_eq!(guest.as_slice(), [entry(0x8000_0001, 0, 1), entry(AMD_COUNTERS_LEAF, 0, 0)]);
        assert!(has_counters(&host) && !has_counters(&guest));
        assert!(!has_counters(&soft::guest_cpu(Model::V3).cpuid));
    }

    #[test]
    fn missing_device_error_has_a_remedy() {
        let error = open_kvm("/nonexistent/kvm").unwrap_err();
        assert!(matches!(error, HostError::Missing { .. }), "{error}");
        let error = HostError::Missing { path: "/dev/kvm" };
        assert_eq!(error.to_string(), "there is no /dev/kvm");
        assert!(error.remedy().contains("kvm_intel"));
    }

    #[test]
    fn a_device_that_is_not_kvm_is_refused() {
        let error = open_kvm("/dev/null").unwrap_err();
        assert!(matches!(error, HostError::NotKvm { path: "/dev/null" }), "{error}");
        assert!(error.remedy().contains("kvm_intel"));
    }

    /// Linux looks for KVM's signature in CPUID leaf 0x4000_0000 only if leaf 1 has the hypervisor bit. It then reads KVM's
    /// features from leaf 0x4000_0001.
    #[test]
    fn a_guest_finds_kvm_and_its_clock() {
        let Ok((maker, facts, given)) = open_kvm("/dev/kvm") else {
            println!("skipped: there is no KVM here");
            return;
        };
        let leaf = |function| *facts.cpu.cpuid.as_slice().iter().find(|entry| entry.function == function).unwrap();
        assert_ne!(leaf(1).ecx & HYPERVISOR, 0);
        let signature = leaf(0x4000_0000);
        let name: Vec<u8> = [signature.ebx, signature.ecx, signature.edx].iter().flat_map(|word| word.to_le_bytes()).collect();
        assert_eq!(name, b"KVMKVMKVM\0\0\0");
        assert!(signature.eax >= KVM_FEATURES_LEAF, "the last leaf is {:#x}", signature.eax);
        // KVM_FEATURE_CLOCKSOURCE2: kvmclock with the newer MSRs.
        assert_ne!(leaf(KVM_FEATURES_LEAF).eax & 1 << 3, 0);
        assert_eq!(leaf(KVM_FEATURES_LEAF).eax & ASYNC_PAGE_FAULTS, 0);
        let Maker::Kvm(kvm) = maker else { panic!("expected the KVM backend") };
        let legacy = profile(&supported(&kvm).unwrap(), facts.cpu.profile.tsc_khz, facts.emulates_ring_0);
        assert_eq!(given.legacy(), Some(&legacy));
        let earlier = without_nesting(&on_hypervisor(&supported(&kvm).unwrap()));
        let earlier = profile(&earlier, facts.cpu.profile.tsc_khz, facts.emulates_ring_0);
        assert!(earlier == facts.cpu.profile || given.accepted().iter().any(|cpu| cpu.profile == earlier));
        assert_eq!((leaf(1).ecx & VMX, leaf(0x8000_0001).ecx & SVM), (0, 0), "nested virtualization must be hidden");
    }

    /// Version 1 images record the CPUID digest but not the table behind it, so the way it is computed must not change.
    #[test]
    fn cpu_digest_matches_version_1() {
        let entry = |function, eax, ebx, ecx, edx| kvm_cpuid_entry2 { function, eax, ebx, ecx, edx, ..Default::default() };
        let supported = CpuId::from_entries(&[
            entry(0, 0xD, 0x756E_6547, 0x6C65_746E, 0x4965_6E69),
            entry(1, 0x0008_06F8, 0x0302_0800, 0x7FFA_3203, 0x0F8B_FBFF),
            entry(0x4000_0000, KVM_FEATURES_LEAF, 0x4B4D_564B, 0x564B_4D56, 0x4D),
            entry(KVM_FEATURES_LEAF, 0x0100_3AEB, 0, 0, 0),
        ])
        .unwrap();
        let mut leaves = on_hypervisor(&supported);
        assert_eq!(leaves.as_slice()[1].ecx, 0xFFFA_3203);
        leaves.as_mut_slice()[1].ecx &= !HYPERVISOR;
        assert_eq!(leaves, supported, "only the hypervisor bit may differ");
        let cpu = profile(&supported, 2_000_000, false);
        assert_eq!((cpu.vendor.as_str(), cpu.family, cpu.model), ("GenuineIntel", 6, 143));
        assert_eq!(cpu.cpuid.to_string(), "89ab4dc0b87171e0bf0510e672a4138cffd8cbbf852e9c032c3ee6dfcc440700");
    }
}
