//! Computes the CPU profile that images record from a CPUID table.

use kvm_bindings::CpuId;
use types::{CpuProfile, Digest};

/// CPUID leaf in which a hypervisor reports the TSC frequency.
pub(super) const KVM_TIMING_LEAF: u32 = 0x4000_0010;

/// Returns the profile of a CPU. The digest omits fields that vary between vCPUs (APIC IDs), with the guest's settings (size of
/// the enabled XSAVE area) or between boots (measured rates).
pub(super) fn profile(cpuid: &CpuId, tsc_khz: u32, emulates_ring_0: bool) -> CpuProfile {
    let mut hasher = Vec::with_capacity(cpuid.as_slice().len() * 28);
    for entry in cpuid.as_slice() {
        let (mut eax, mut ebx, ecx, mut edx) = (entry.eax, entry.ebx, entry.ecx, entry.edx);
        match entry.function {
            1 => ebx &= 0x0000_FFFF,
            0xB | 0x1F => (ebx, edx) = (0, 0),
            0xD => ebx = 0,
            0x15 | 0x16 | KVM_TIMING_LEAF => (eax, ebx, edx) = (0, 0, 0),
            _ => {}
        }
        for word in [entry.function, entry.index, entry.flags, eax, ebx, ecx, edx] {
            hasher.extend_from_slice(&word.to_le_bytes());
        }
    }
    if emulates_ring_0 {
        // If KVM emulates ring 0, guests get a different kernel command line and see different features, so the digest must
        // differ.
        hasher.extend_from_slice(b"ring 0 is emulated");
    }
    let leaf = |function| cpuid.as_slice().iter().find(|entry| entry.function == function && entry.index == 0);
    let vendor = leaf(0).map_or_else(String::new, |entry| {
        let bytes: Vec<u8> = [entry.ebx, entry.edx, entry.ecx].iter().flat_map(|word| word.to_le_bytes()).collect();
        String::from_utf8_lossy(&bytes).into_owned()
    });
    let (family, model) = leaf(1).map_or((0, 0), |entry| display_family_and_model(entry.eax));
    CpuProfile { vendor, family, model, cpuid: Digest::of(&hasher), tsc_khz }
}

/// Intel SDM volume 2, CPUID leaf 1; AMD APM volume 3 says the same for families from 15 on.
fn display_family_and_model(signature: u32) -> (u16, u16) {
    let field = |shift: u32, mask: u32| u16::try_from(signature >> shift & mask).unwrap_or(u16::MAX);
    let (base_family, base_model) = (field(8, 0xF), field(4, 0xF));
    let family = if base_family == 0xF { base_family + field(20, 0xFF) } else { base_family };
    let extended = base_family == 0xF || base_family == 6;
    let model = if extended { field(16, 0xF) << 4 | base_model } else { base_model };
    (family, model)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_signatures_of_known_parts() {
        assert_eq!(display_family_and_model(0x000806F8), (6, 143)); // Sapphire Rapids
        assert_eq!(display_family_and_model(0x00A20F10), (25, 33)); // Zen 3
    }
}
