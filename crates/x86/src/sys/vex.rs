//! Instructions with a VEX prefix, executed on the host by routines that are part of the program.
//!
//! There is a routine for each encoding, with fixed registers. The interpreter copies the guest's operands to those and back.
//!
//! | field of the instruction | register |
//! |---|---|
//! | VEX.vvvv, which is also how an unused one is encoded | YMM0 or RAX |
//! | ModRM.reg | YMM1 or RCX |
//! | the upper half of the immediate | YMM3 |
//! | ModRM.rm | YMM6, RSI, or the memory at RDI |

use std::arch::{asm, global_asm};
use std::mem::offset_of;

use iced_x86::{CpuidFeature, Decoder, DecoderOptions, Instruction, Mnemonic, OpKind};

use super::alu::Flags;
use super::float::Ymm;
use crate::cpuid::Model;

/// The numbers of the registers in the table above.
pub(crate) const REGISTERS: [usize; 4] = [0, 1, 3, 6];

const ROUTINE_LEN: usize = 8;
/// Routines without an immediate: for 2 opcode maps, 16 combinations of W, L and pp, 256 opcodes, and the 2 forms of ModRM.
const PLAIN_COUNT: usize = 2 * 16 * 256 * 2;
/// BLSR, BLSMSK and BLSI, which ModRM.reg selects: for each value of W, and the 2 forms.
const BLS_COUNT: usize = 3 * 2 * 2;
/// Routines for each row of [`WITH_IMMEDIATE`]: for each value of L, the 2 forms, and 256 immediates.
const ROW_COUNT: usize = 2 * 2 * 256;

/// Defines the routines. Each row is an instruction with an immediate: its opcode map, W, pp, opcode, and ModRM.reg.
macro_rules! routines {
    ($([$map:literal $w:literal $pp:literal $opcode:literal $reg:literal])*) => {
        const WITH_IMMEDIATE: &[[u8; 5]] = &[$([$map, $w, $pp, $opcode, $reg]),*];

        global_asm!(
            ".text",
            ".globl farfork_x86_vex",
            "farfork_x86_vex:",

            // The prefix, the opcode, ModRM, RET and padding.
            ".set farfork_n, 0",
            ".rept {plain_count}",
            ".byte 0xC4, 0xE1 + (farfork_n >> 13), 0x78 + ((farfork_n >> 5) & 0x80) + ((farfork_n >> 9) & 7)",
            ".byte (farfork_n >> 1) & 0xFF, 0xCE - 0xBF * (farfork_n & 1), 0xC3, 0xCC, 0xCC",
            ".set farfork_n, farfork_n + 1",
            ".endr",

            ".set farfork_n, 0",
            ".rept {bls_count}",
            ".byte 0xC4, 0xE2, 0x78 + ((farfork_n & 2) << 6)",
            ".byte 0xF3, 0xCE - 0xBF * (farfork_n & 1) + 8 * (farfork_n >> 2), 0xC3, 0xCC, 0xCC",
            ".set farfork_n, farfork_n + 1",
            ".endr",

            $(
                ".set farfork_n, 0",
                ".rept {row_count}",
                concat!(".byte 0xC4, 0xE0 + ", $map, ", 0x78 + 0x80 * ", $w, " + ((farfork_n >> 7) & 4) + ", $pp, ", ", $opcode),
                concat!(".byte 0xC6 - 0xBF * ((farfork_n >> 8) & 1) + 8 * ", $reg, ", farfork_n & 0xFF, 0xC3, 0xCC"),
                ".set farfork_n, farfork_n + 1",
                ".endr",
            )*
            plain_count = const PLAIN_COUNT,
            bls_count = const BLS_COUNT,
            row_count = const ROW_COUNT,
        );
    };
}

routines! {
    // Shuffles, shifts, comparisons, VPINSRW and VPEXTRW.
    [1 0 1 0x70 1] [1 0 2 0x70 1] [1 0 3 0x70 1] [1 0 0 0xC6 1] [1 0 1 0xC6 1]
    [1 0 1 0x71 2] [1 0 1 0x71 4] [1 0 1 0x71 6] [1 0 1 0x72 2] [1 0 1 0x72 4] [1 0 1 0x72 6]
    [1 0 1 0x73 2] [1 0 1 0x73 3] [1 0 1 0x73 6] [1 0 1 0x73 7]
    [1 0 0 0xC2 1] [1 0 1 0xC2 1] [1 0 2 0xC2 1] [1 0 3 0xC2 1] [1 0 1 0xC4 1] [1 0 1 0xC5 1]
    // Permutations, rounding, blends and VPALIGNR.
    [3 1 1 0x00 1] [3 1 1 0x01 1] [3 0 1 0x02 1] [3 0 1 0x04 1] [3 0 1 0x05 1] [3 0 1 0x06 1] [3 0 1 0x46 1]
    [3 0 1 0x08 1] [3 0 1 0x09 1] [3 0 1 0x0A 1] [3 0 1 0x0B 1]
    [3 0 1 0x0C 1] [3 0 1 0x0D 1] [3 0 1 0x0E 1] [3 0 1 0x4A 1] [3 0 1 0x4B 1] [3 0 1 0x4C 1] [3 0 1 0x0F 1]
    // Extractions, insertions and VCVTPS2PH.
    [3 0 1 0x14 1] [3 0 1 0x15 1] [3 0 1 0x16 1] [3 1 1 0x16 1] [3 0 1 0x17 1] [3 0 1 0x19 1] [3 0 1 0x39 1]
    [3 0 1 0x18 1] [3 0 1 0x38 1] [3 0 1 0x20 1] [3 0 1 0x21 1] [3 0 1 0x22 1] [3 1 1 0x22 1] [3 0 1 0x1D 1]
    // Dot products, VMPSADBW, VPCLMULQDQ, string comparisons, VAESKEYGENASSIST and RORX.
    [3 0 1 0x40 1] [3 0 1 0x41 1] [3 0 1 0x42 1] [3 0 1 0x44 1]
    [3 0 1 0x60 1] [3 1 1 0x60 1] [3 0 1 0x61 1] [3 1 1 0x61 1] [3 0 1 0x62 1] [3 0 1 0x63 1]
    [3 0 1 0xDF 1] [3 0 3 0xF0 1] [3 1 3 0xF0 1]
}

const ROUTINE_COUNT: usize = PLAIN_COUNT + BLS_COUNT + WITH_IMMEDIATE.len() * ROW_COUNT;

unsafe extern "C" {
    safe static farfork_x86_vex: [[u8; ROUTINE_LEN]; ROUTINE_COUNT];
}

/// The fields of an instruction that select its routine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Encoding {
    pub(crate) map: u8,
    pub(crate) w: u8,
    pub(crate) l: u8,
    pub(crate) pp: u8,
    pub(crate) opcode: u8,
    pub(crate) modrm: u8,
    pub(crate) immediate: Option<u8>,
}

/// A routine whose instruction this host has, and which accesses only the registers and the memory of [`Operands`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Routine(u32);

impl Routine {
    /// Returns the routine for an encoding, and its instruction.
    pub(crate) fn find(encoding: Encoding) -> Option<(Self, Instruction)> {
        let number = number_of(encoding)?;
        let code = farfork_x86_vex.get(number)?;
        let instruction = Decoder::new(64, code, DecoderOptions::NONE).decode();

        // An instruction without ModRM, or with an immediate that the routine lacks, would end elsewhere.
        let length = 5 + usize::from(number >= PLAIN_COUNT + BLS_COUNT);
        (instruction.len() == length && is_harmless(&instruction) && Model::V3.runs_on_host())
            .then_some((Self(number as u32), instruction))
    }

    pub(crate) fn to_bits(self) -> u32 {
        self.0
    }

    /// Inverse of [`Self::to_bits`].
    pub(crate) fn from_bits(bits: u32) -> Self {
        Self(bits)
    }

    #[inline(always)]
    pub(crate) fn run(self, operands: &mut Operands, flags: Flags) -> Flags {
        let routine = farfork_x86_vex[self.0 as usize].as_ptr();
        let [rax, rcx, _, rsi] = &mut operands.general;
        let mut flags = flags.0;

        // SAFETY: `find` has checked that the host has the instruction, and that it accesses only the registers that are
        // declared here and at most 32 aligned bytes at RDI. Exceptions are masked (`Fx::set_control`).
        unsafe {
            asm!(
                "vmovdqa ymm0, [rdi + {vectors}]",
                "vmovdqa ymm1, [rdi + {vectors} + 32]",
                "vmovdqa ymm3, [rdi + {vectors} + 64]",
                "vmovdqa ymm6, [rdi + {vectors} + 96]",
                "add al, 127",
                "sahf",
                "mov rax, r8",
                "call r9",
                "mov r8, rax",
                "seto al",
                "lahf",
                "vmovdqa [rdi + {vectors}], ymm0",
                "vmovdqa [rdi + {vectors} + 32], ymm1",
                "vmovdqa [rdi + {vectors} + 96], ymm6",
                "vzeroupper",
                vectors = const offset_of!(Buffers, vectors),
                in("rdi") &raw mut operands.buffers,
                in("rdx") operands.rdx,
                in("r9") routine,
                inout("eax") flags,
                inout("r8") *rax,
                inout("rcx") *rcx,
                inout("rsi") *rsi,
                clobber_abi("C"),
            );
        }
        Flags(flags & 0xFFFF)
    }
}

/// The operands of a routine, in the order of [`REGISTERS`].
#[derive(Debug)]
pub(crate) struct Operands {
    pub(crate) buffers: Buffers,
    pub(crate) general: [u64; 4],
    /// An implicit operand of MULX and of string comparisons.
    pub(crate) rdx: u64,
}

#[derive(Debug)]
#[repr(C, align(32))]
pub(crate) struct Buffers {
    pub(crate) memory: Ymm,
    pub(crate) vectors: [Ymm; 4],
}

fn number_of(encoding: Encoding) -> Option<usize> {
    let Encoding { map, w, l, pp, opcode, modrm, immediate } = encoding;
    let form = usize::from(modrm < 0xC0);
    let reg = modrm >> 3 & 7;

    if (map, opcode) == (2, 0xF3) {
        return Some(PLAIN_COUNT + (usize::from(reg.checked_sub(1)?) << 2 | usize::from(w) << 1 | form));
    }
    let Some(immediate) = immediate else {
        let prefix = usize::from(map.checked_sub(1)?) << 4 | usize::from(w << 3 | l << 2 | pp);
        return Some(prefix << 9 | usize::from(opcode) << 1 | form).filter(|number| *number < PLAIN_COUNT);
    };

    // Most instructions ignore W, and have a row only for 0.
    let reg = if map == 1 && (0x71..=0x73).contains(&opcode) { reg } else { 1 };
    let row_for = |w: u8| WITH_IMMEDIATE.iter().position(|row| *row == [map, w, pp, opcode, reg]);
    let row = row_for(w).or_else(|| row_for(0))?;
    Some(PLAIN_COUNT + BLS_COUNT + row * ROW_COUNT + (usize::from(l) << 9 | form << 8 | usize::from(immediate)))
}

fn is_harmless(instruction: &Instruction) -> bool {
    use CpuidFeature as F;

    let is_in_model =
        |feature: &F| matches!(feature, F::AVX | F::AVX2 | F::FMA | F::F16C | F::BMI1 | F::BMI2 | F::AES | F::PCLMULQDQ);
    let has_plain_operands =
        instruction.op_kinds().all(|kind| matches!(kind, OpKind::Register | OpKind::Memory | OpKind::Immediate8));

    instruction.cpuid_features().iter().all(is_in_model)
        && has_plain_operands
        && !instruction.is_vsib()
        && instruction.mnemonic() != Mnemonic::Vldmxcsr
}
