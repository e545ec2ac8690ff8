//! SSE instructions with an 8-bit immediate. The immediate is part of the encoding, so each instruction has 256 routines.

use std::arch::{asm, naked_asm};

use super::alu::Flags;
use super::vector::Vector;

/// An instruction of the form `a = op(a, b, imm8)`.
pub(crate) trait WithImmediate {
    /// Whether it may raise floating-point exceptions.
    const FLOATS: bool;
    /// Returns the address of a table of 256 machine code routines, one per immediate value and each eight bytes long.
    fn routines() -> usize;
}

/// Lists the instructions: whether each can raise exceptions, its memory operand size (16 requires alignment), its iced
/// mnemonic, and its opcode bytes, padded to four with ineffective prefixes.
macro_rules! imm8 {
    ($use:ident) => {
        $use! {
            false 16 Pshufd [0x66, 0x40, 0x0F, 0x70]
            false 16 Pshufhw [0xF3, 0x40, 0x0F, 0x70]
            false 16 Pshuflw [0xF2, 0x40, 0x0F, 0x70]
            false 16 Shufps [0x3E, 0x40, 0x0F, 0xC6]
            false 16 Shufpd [0x66, 0x40, 0x0F, 0xC6]
            false 16 Blendps [0x66, 0x0F, 0x3A, 0x0C]
            false 16 Blendpd [0x66, 0x0F, 0x3A, 0x0D]
            false 16 Pblendw [0x66, 0x0F, 0x3A, 0x0E]
            false 16 Palignr [0x66, 0x0F, 0x3A, 0x0F]
            false 4 Insertps [0x66, 0x0F, 0x3A, 0x21]
            false 16 Mpsadbw [0x66, 0x0F, 0x3A, 0x42]
            true 16 Cmpps [0x3E, 0x40, 0x0F, 0xC2]
            true 16 Cmppd [0x66, 0x40, 0x0F, 0xC2]
            true 4 Cmpss [0xF3, 0x40, 0x0F, 0xC2]
            true 8 Cmpsd [0xF2, 0x40, 0x0F, 0xC2]
            true 16 Roundps [0x66, 0x0F, 0x3A, 0x08]
            true 16 Roundpd [0x66, 0x0F, 0x3A, 0x09]
            true 4 Roundss [0x66, 0x0F, 0x3A, 0x0A]
            true 8 Roundsd [0x66, 0x0F, 0x3A, 0x0B]
            true 16 Dpps [0x66, 0x0F, 0x3A, 0x40]
            true 16 Dppd [0x66, 0x0F, 0x3A, 0x41]
        }
    };
}
pub(crate) use imm8;

macro_rules! implement {
    ($($floats:literal $size:literal $name:ident [$($byte:literal),*])*) => { $(
        pub(crate) struct $name;

        impl WithImmediate for $name {
            const FLOATS: bool = $floats;

            #[inline(always)]
            fn routines() -> usize {
                #[unsafe(naked)]
                extern "C" fn routines() {
                    naked_asm!(
                        ".set farfork_number, 0",
                        ".rept 256",
                        // ModRM for XMM0 and XMM1, the immediate, RET and a padding byte.
                        concat!(".byte ", $($byte, ", ",)* "0xC1, farfork_number, 0xC3, 0x90"),
                        ".set farfork_number, farfork_number + 1",
                        ".endr",
                    )
                }
                routines as *const () as usize
            }
        }
    )* };
}
imm8!(implement);

#[inline(always)]
pub(crate) fn apply<I: WithImmediate>(a: Vector, b: Vector, number: u8) -> Vector {
    let mut result = a;
    // SAFETY: the call targets one of the 256 routines, which change only XMM0. Exceptions are masked (`Fx::set_control`).
    unsafe {
        asm!("call {}", in(reg) I::routines() + 8 * usize::from(number), inout("xmm0") result, in("xmm1") b,
            options(preserves_flags));
    }
    result
}

/// The four string comparisons (PCMPxSTRx), ordered by the last byte of their opcodes.
mod strings {
    use super::{WithImmediate, naked_asm};

    implement! {
        false 16 Pcmpestrm [0x66, 0x0F, 0x3A, 0x60]
        false 16 Pcmpestri [0x66, 0x0F, 0x3A, 0x61]
        false 16 Pcmpistrm [0x66, 0x0F, 0x3A, 0x62]
        false 16 Pcmpistri [0x66, 0x0F, 0x3A, 0x63]
    }
}

/// Result of a string comparison. The opcode determines whether `index` or `mask` is meaningful.
pub(crate) struct Compared {
    pub(crate) index: u64,
    pub(crate) mask: Vector,
    pub(crate) flags: Flags,
}

/// Runs PCMPxSTRx. The implicit-length forms ignore `lengths`.
pub(crate) fn compare_strings(opcode: u8, strings: [Vector; 2], lengths: [i32; 2], number: u8) -> Compared {
    let routines = match opcode {
        0x60 => strings::Pcmpestrm::routines(),
        0x61 => strings::Pcmpestri::routines(),
        0x62 => strings::Pcmpistrm::routines(),
        _ => strings::Pcmpistri::routines(),
    };
    let ([mut mask, second], [mut flags, second_length], mut index) = (strings, lengths, 0u64);
    // SAFETY: the call targets one of the 256 routines, which change only XMM0, ECX and the flags.
    unsafe {
        asm!("call {}", "seto al", "lahf", in(reg) routines + 8 * usize::from(number), inout("xmm0") mask, in("xmm1") second,
            inout("eax") flags, in("edx") second_length, inout("rcx") index);
    }
    Compared { index, mask, flags: Flags(flags.cast_unsigned() & 0xFFFF) }
}
