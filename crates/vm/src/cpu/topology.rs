//! The CPUID entries that describe a machine's topology: one socket, and a core with a single thread for each vCPU.
//!
//! Sources: Intel SDM volume 2, leaves 1, 2, 4, 0xB and 0x1F; AMD APM volume 3, leaves 0x8000_0008, 0x8000_001D and 0x8000_001E.

use kvm_bindings::{CpuId, KVM_CPUID_FLAG_SIGNIFCANT_INDEX, kvm_cpuid_entry2};

use super::kvm::KVM_FEATURES_LEAF;

/// KVM's features that a guest with several vCPUs uses through hypercalls: waking a vCPU, sending IPIs, and yielding. A hypercall
/// crashes the guest where KVM emulates its kernel.
const HYPERCALLS: u32 = 1 << 7 | 1 << 11 | 1 << 13;
/// Leaf 1, EDX: the count of logical processors in EBX is valid.
const HAS_COUNT: u32 = 1 << 28;
/// Leaves 4 and 0x8000_001D, EAX: the number of threads that share the cache, and in leaf 4 the number of cores, each minus one.
const CACHE_SHARERS: u32 = 0xFFF << 14;
const CACHE_CORES: u32 = 0x3F << 26;
/// Leaf 2, EAX: no descriptor of a cache, as in the tables of the portable CPUs, and the descriptor that refers to leaf 4.
const NO_DESCRIPTORS: u32 = 1;
const SEE_LEAF_4: u32 = 0xFF << 8;

/// Returns the CPUID table of vCPU `index` in a machine with `count` vCPUs.
pub(crate) fn cpuid_of(table: &CpuId, index: u8, count: u8, emulates_ring_0: bool) -> CpuId {
    let mut entries = table.as_slice().to_vec();
    // A single vCPU keeps the host's counts, which the guests of existing images have seen.
    if count > 1 {
        describe_cores(&mut entries, u32::from(index), u32::from(count));
    }
    for entry in &mut entries {
        match entry.function {
            1 => entry.ebx = entry.ebx & 0x00FF_FFFF | u32::from(index) << 24,
            // glibc reads leaf 4 only if told to. The tables themselves cannot say so, because images name them by their digests.
            2 if [entry.eax, entry.ebx, entry.ecx, entry.edx] == [NO_DESCRIPTORS, 0, 0, 0] => entry.eax |= SEE_LEAF_4,
            0xB | 0x1F => entry.edx = u32::from(index),
            KVM_FEATURES_LEAF if emulates_ring_0 && count > 1 => entry.eax &= !HYPERCALLS,
            _ => {}
        }
    }
    // A table that is too long for the additional levels is invalid for the host anyway, which KVM then reports.
    CpuId::from_entries(&entries).unwrap_or_else(|_| table.clone())
}

fn describe_cores(entries: &mut Vec<kvm_cpuid_entry2>, index: u32, count: u32) {
    let (ids, id_bits) = (count.next_power_of_two(), count.next_power_of_two().ilog2());
    let is_amd = entries.iter().any(|entry| entry.function == 0 && entry.ecx == u32::from_le_bytes(*b"cAMD"));
    for entry in entries.iter_mut() {
        let sharers = if entry.eax >> 5 & 7 == 3 { (ids - 1) << 14 } else { 0 };
        let is_cache = entry.eax & 0x1F != 0;
        match entry.function {
            1 => (entry.ebx, entry.edx) = (entry.ebx & !0xFF_0000 | ids << 16, entry.edx | HAS_COUNT),
            4 if is_cache => entry.eax = entry.eax & !(CACHE_SHARERS | CACHE_CORES) | sharers | (ids - 1) << 26,
            0x8000_0008 if is_amd => entry.ecx = entry.ecx & !0xF0FF | id_bits << 12 | (count - 1),
            0x8000_001D if is_cache => entry.eax = entry.eax & !CACHE_SHARERS | sharers,
            0x8000_001E => (entry.eax, entry.ebx, entry.ecx) = (index, index, 0),
            _ => {}
        }
    }
    for function in [0xB, 0x1F] {
        let len = entries.len();
        entries.retain(|entry| entry.function != function);
        if entries.len() < len {
            // For threads, cores and the end of the list: bits of the APIC ID, number of threads, and type of the level.
            let levels = (0..).zip([(0, 1, 1), (id_bits, count, 2), (0, 0, 0)]);
            entries.extend(levels.map(|(index, (eax, ebx, kind))| kvm_cpuid_entry2 {
                function,
                index,
                flags: KVM_CPUID_FLAG_SIGNIFCANT_INDEX,
                eax,
                ebx,
                ecx: kind << 8 | index,
                ..Default::default()
            }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leaves(index: u8, count: u8) -> Vec<(u32, u32, [u32; 4])> {
        let entry = |function, index, eax, ebx| kvm_cpuid_entry2 { function, index, eax, ebx, ..Default::default() };
        // A host with 64 cores of two threads: an L1 cache for each core, and one L3 cache.
        let host = [entry(1, 0, 0, 0x0780_0800), entry(4, 0, 0xFC00_4121, 0), entry(4, 3, 0xFC1F_C163, 0), entry(0xB, 0, 1, 2)];
        let table = cpuid_of(&CpuId::from_entries(&host).unwrap(), index, count, false);
        table
            .as_slice()
            .iter()
            .map(|entry| (entry.function, entry.index, [entry.eax, entry.ebx, entry.ecx, entry.edx]))
            .collect()
    }

    #[test]
    fn each_vcpu_is_a_core_of_one_socket() {
        let expected = [
            (1, 0, [0, 0x0204_0800, 0, HAS_COUNT]),
            (4, 0, [0x0C00_0121, 0, 0, 0]),
            (4, 3, [0x0C00_C163, 0, 0, 0]),
            (0xB, 0, [0, 1, 0x100, 2]),
            (0xB, 1, [2, 3, 0x201, 2]),
            (0xB, 2, [0, 0, 2, 2]),
        ];
        assert_eq!(leaves(2, 3), expected);
    }

    #[test]
    fn portable_cpus_refer_to_their_caches() {
        for model in [x86::cpuid::Model::V2, x86::cpuid::Model::V3] {
            let table = cpuid_of(&crate::cpu::soft::guest_cpu(model).cpuid, 0, 1, false);
            let descriptors = table.as_slice().iter().find(|entry| entry.function == 2).unwrap();
            assert_eq!(descriptors.eax, 0xFF01, "{model:?}");
        }
    }

    #[test]
    fn hypercalls_are_hidden_only_from_emulated_kernels() {
        let features = kvm_cpuid_entry2 { function: KVM_FEATURES_LEAF, eax: HYPERCALLS | 1, ..Default::default() };
        let host = CpuId::from_entries(&[features]).unwrap();
        assert_eq!(cpuid_of(&host, 0, 2, false).as_slice()[0].eax, HYPERCALLS | 1);
        assert_eq!(cpuid_of(&host, 0, 2, true).as_slice()[0].eax, 1);
    }

    #[test]
    fn a_single_vcpu_changes_only_its_apic_id() {
        let leaves = leaves(0, 1);
        assert_eq!((leaves.len(), leaves[0].2[1], leaves[1].2[0]), (4, 0x0080_0800, 0xFC00_4121));
    }
}
