//! The CPU models and their CPUID entries.

use std::arch::is_x86_feature_detected;
use std::borrow::Cow;
use std::sync::LazyLock;

use iced_x86::DecoderOptions;

/// A set of instructions that guests may use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Model {
    /// x86-64-v2, presented as an Intel Nehalem CPU.
    #[default]
    V2,
    /// x86-64-v3, presented as an Intel Haswell CPU. It also has AES-NI and PCLMULQDQ, which programs expect beside AVX2.
    V3,
}

impl Model {
    /// Returns the name by which the model is selected.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::V2 => "x86-64-v2",
            Self::V3 => "x86-64-v3",
        }
    }

    /// Returns the CPUID entries. Unlisted leaves return zeros.
    #[must_use]
    pub fn leaves(self) -> &'static [Answer] {
        match self {
            Self::V2 => V2_LEAVES,
            Self::V3 => &V3_LEAVES,
        }
    }

    /// Whether this host's processor has the model's instructions, which the software CPU executes on it.
    #[must_use]
    pub fn runs_on_host(self) -> bool {
        self == Self::V2
            || is_x86_feature_detected!("avx2")
                && is_x86_feature_detected!("fma")
                && is_x86_feature_detected!("f16c")
                && is_x86_feature_detected!("bmi1")
                && is_x86_feature_detected!("bmi2")
                && is_x86_feature_detected!("lzcnt")
                && is_x86_feature_detected!("movbe")
                && is_x86_feature_detected!("aes")
                && is_x86_feature_detected!("pclmulqdq")
    }

    /// Returns iced's options. Without TZCNT and LZCNT, BSF and BSR ignore a REP prefix.
    pub(crate) fn decoder_options(self) -> u32 {
        match self {
            Self::V2 => DecoderOptions::NO_WBNOINVD | DecoderOptions::NO_MPFX_0FBC | DecoderOptions::NO_MPFX_0FBD,
            Self::V3 => DecoderOptions::NO_WBNOINVD,
        }
    }
}

/// A CPUID entry: leaf and subleaf, then EAX, EBX, ECX, EDX.
pub type Answer = ([u32; 2], [u32; 4]);

/// The CPUID entries of one CPU.
pub(crate) type Leaves = Cow<'static, [Answer]>;

/// Bits of XCR0: the components of the XSAVE area.
pub(crate) mod xcr0 {
    pub(crate) const X87: u64 = 1;
    pub(crate) const SSE: u64 = 1 << 1;
    pub(crate) const AVX: u64 = 1 << 2;
    pub(crate) const ALL: u64 = X87 | SSE | AVX;

    pub(crate) fn is_valid(value: u64, model: super::Model) -> bool {
        value == X87 || model == super::Model::V3 && (value == X87 | SSE || value == ALL)
    }
}

/// Offset of the upper halves of the YMM registers in the XSAVE area, and the size of that area.
pub(crate) const YMM_AT: usize = 0x240;
pub(crate) const XSAVE_LEN: usize = 0x340;

pub(crate) const AVX2: u32 = 1 << 5;

static V3_LEAVES: LazyLock<Vec<Answer>> = LazyLock::new(|| {
    let mut leaves = V2_LEAVES.to_vec();
    for ([leaf, _], [eax, ebx, ecx, edx]) in &mut leaves {
        match leaf {
            // PCLMULQDQ, FMA, MOVBE, AES-NI, XSAVE, AVX, F16C.
            1 => {
                *eax = 0x0003_06C3;
                *ecx |= 1 << 1 | 1 << 12 | 1 << 22 | 1 << 25 | 1 << 26 | 1 << 28 | 1 << 29;
            }
            // BMI1, AVX2, BMI2.
            7 => *ebx |= 1 << 3 | AVX2 | 1 << 8,
            // LZCNT.
            0x8000_0001 => *ecx |= 1 << 5,
            // The end of the brand string.
            0x8000_0003 => *edx = u32::from_le_bytes(*b" v3)"),
            _ => {}
        }
    }

    leaves.push(([0xD, 0], [xcr0::ALL as u32, XSAVE_LEN as u32, XSAVE_LEN as u32, 0]));
    leaves.push(([0xD, 1], [0; 4]));
    leaves.push(([0xD, 2], [(XSAVE_LEN - YMM_AT) as u32, YMM_AT as u32, 0, 0]));
    leaves.sort_unstable();
    leaves
});

const V2_LEAVES: &[Answer] = &[
    ([0, 0], [0xD, 0x756E_6547, 0x6C65_746E, 0x4965_6E69]), // GenuineIntel
    ([1, 0], [0x0001_06A5, 0x0001_0800, FEATURES_ECX, FEATURES_EDX]),
    ([2, 0], [0x0000_0001, 0, 0, 0]),
    ([4, 0], [0x0000_0121, 0x01C0_003F, 0x0000_003F, 0x0000_0001]),
    ([4, 1], [0x0000_0122, 0x01C0_003F, 0x0000_003F, 0x0000_0001]),
    ([4, 2], [0x0000_0143, 0x01C0_003F, 0x0000_0FFF, 0x0000_0001]),
    // ARAT: the APIC timer keeps running in sleep states.
    ([6, 0], [0x0000_0004, 0, 0, 0]),
    // Advertises ERMS (fast string operations), since this CPU executes REP MOVS and REP STOS a page at a time.
    ([7, 0], [0, 1 << 9, 0, 0]),
    // The "KVMKVMKVM" signature, to advertise kvmclock.
    ([0x4000_0000, 0], [0x4000_0010, 0x4B4D_564B, 0x564B_4D56, 0x0000_004D]),
    ([0x4000_0001, 0], [1 | 1 << 3 | 1 << 24, 0, 0, 0]),
    ([0x8000_0000, 0], [0x8000_0008, 0, 0, 0]),
    // LAHF; SYSCALL, NX, long mode, RDTSCP.
    ([0x8000_0001, 0], [0, 0, 1, 1 << 11 | 1 << 20 | 1 << 27 | 1 << 29]),
    ([0x8000_0002, 0], [0x6672_6166, 0x206B_726F, 0x7466_6F73, 0x6572_6177]), // "farfork software"
    ([0x8000_0003, 0], [0x5550_4320, 0x3878_2820, 0x3436_2D36, 0x2932_7620]), // " CPU (x86-64 v2)"
    ([0x8000_0004, 0], [0, 0, 0, 0]),
    // Describes the L2 cache in AMD's format as well, because OpenBLAS reads this leaf.
    ([0x8000_0006, 0], [0, 0, 0x0800_6040, 0]),
    // Advertises an invariant TSC, which ticks at a constant rate in all power states.
    ([0x8000_0007, 0], [0, 0, 0, 1 << 8]),
    ([0x8000_0008, 0], [PHYSICAL_BITS | 48 << 8, 0, 0, 0]),
];

/// Width of physical addresses in bits.
pub(crate) const PHYSICAL_BITS: u32 = 46;

/// SSE3, SSSE3, CMPXCHG16B, SSE4.1, SSE4.2, POPCNT, TSC-deadline timer, hypervisor.
const FEATURES_ECX: u32 = 1 | 1 << 9 | 1 << 13 | 1 << 19 | 1 << 20 | 1 << 23 | 1 << 24 | 1 << 31;
/// FPU, DE, PSE, TSC, MSR, PAE, CMPXCHG8B, APIC, MTRR, PGE, CMOV, PAT, PSE36, CLFLUSH, MMX, FXSR, SSE, SSE2.
const FEATURES_EDX: u32 = 1
    | 1 << 2
    | 1 << 3
    | 1 << 4
    | 1 << 5
    | 1 << 6
    | 1 << 8
    | 1 << 9
    | 1 << 12
    | 1 << 13
    | 1 << 15
    | 1 << 16
    | 1 << 17
    | 1 << 19
    | 1 << 23
    | 1 << 24
    | 1 << 25
    | 1 << 26;

/// Returns the CPUID result for a leaf, with the CPU's APIC ID and TSC frequency filled in.
pub(crate) fn answer(leaves: &[Answer], [leaf, subleaf]: [u32; 2], cpu: u32, tsc_khz: u32) -> [u32; 4] {
    let found = leaves.iter().find(|([of, sub], _)| *of == leaf && (*sub == subleaf || !has_subleaves(leaf)));
    let mut answer = found.map_or([0; 4], |(_, answer)| *answer);
    match leaf {
        1 => answer[1] |= cpu << 24,
        0x4000_0010 => answer[0] = tsc_khz,
        _ => {}
    }
    answer
}

fn has_subleaves(leaf: u32) -> bool {
    matches!(leaf, 4 | 7 | 0xB | 0xD)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vendor_and_brand_strings() {
        let text = |leaf, order: [usize; 4]| {
            let answer = answer(V2_LEAVES, [leaf, 0], 0, 0);
            order.iter().flat_map(|index| answer[*index].to_le_bytes()).map(char::from).collect::<String>()
        };
        assert_eq!(&text(0, [1, 3, 2, 0])[..12], "GenuineIntel");
        assert_eq!(&text(0x4000_0000, [1, 2, 3, 0])[..9], "KVMKVMKVM");
        assert_eq!(text(0x8000_0002, [0, 1, 2, 3]) + &text(0x8000_0003, [0, 1, 2, 3]), "farfork software CPU (x86-64 v2)");
    }
}
