//! SSE instructions that read or write general-purpose registers or flags, executed on the host.

use std::arch::asm;

use super::alu::Flags;
use super::vector::Vector;

/// Defines comparisons, which write only flags.
macro_rules! comparisons {
    ($($(#[$attribute:meta])* $name:ident $instruction:literal)*) => { $(
        $(#[$attribute])*
        #[inline(always)]
        pub(crate) fn $name(a: Vector, b: Vector) -> Flags {
            let mut flags = 0u32;
            // SAFETY: register arithmetic, with all exceptions masked (`Fx::set_control`).
            unsafe {
                asm!(concat!($instruction, " {}, {}"), "seto al", "lahf", in(xmm_reg) a, in(xmm_reg) b, inout("eax") flags,
                    options(nomem, nostack));
            }
            Flags(flags)
        }
    )* };
}
comparisons! {
    ucomiss "ucomiss"
    ucomisd "ucomisd"
    comiss "comiss"
    comisd "comisd"
    ptest "ptest"
}

/// Defines conversions from a vector's lowest float or double to a 32-bit or 64-bit integer.
macro_rules! to_integer {
    ($($name:ident $instruction:literal $size:literal)*) => { $(
        #[inline(always)]
        pub(crate) fn $name(a: Vector) -> u64 {
            let result: u64;
            // SAFETY: register arithmetic, with all exceptions masked (`Fx::set_control`).
            unsafe {
                asm!(concat!($instruction, " {", $size, "}, {1}"), out(reg) result, in(xmm_reg) a,
                    options(nomem, nostack, preserves_flags));
            }
            result
        }
    )* };
}
to_integer! {
    cvtss2si_4 "cvtss2si" "0:e"
    cvtss2si_8 "cvtss2si" "0"
    cvtsd2si_4 "cvtsd2si" "0:e"
    cvtsd2si_8 "cvtsd2si" "0"
    cvttss2si_4 "cvttss2si" "0:e"
    cvttss2si_8 "cvttss2si" "0"
    cvttsd2si_4 "cvttsd2si" "0:e"
    cvttsd2si_8 "cvttsd2si" "0"
}

/// Defines conversions from an integer to a vector's lowest float or double.
macro_rules! from_integer {
    ($($name:ident $instruction:literal $size:literal)*) => { $(
        #[inline(always)]
        pub(crate) fn $name(a: Vector, b: u64) -> Vector {
            let mut result = a;
            // SAFETY: register arithmetic, with all exceptions masked (`Fx::set_control`).
            unsafe {
                asm!(concat!($instruction, " {0}, {", $size, "}"), inout(xmm_reg) result, in(reg) b,
                    options(nomem, nostack, preserves_flags));
            }
            result
        }
    )* };
}
from_integer! {
    cvtsi2ss_4 "cvtsi2ss" "1:e"
    cvtsi2ss_8 "cvtsi2ss" "1"
    cvtsi2sd_4 "cvtsi2sd" "1:e"
    cvtsi2sd_8 "cvtsi2sd" "1"
}

/// PBLENDVB, BLENDVPS or BLENDVPD, by element size: selects the elements of `b` whose sign bit is set in `mask`.
pub(crate) fn blend<const SIZE: u8>(a: Vector, b: Vector, mask: Vector) -> Vector {
    let mut result = a;
    match SIZE {
        // SAFETY: the instruction accesses only its declared register operands.
        1 => unsafe {
            asm!("pblendvb {}, {}, xmm0", inout(xmm_reg) result, in(xmm_reg) b, in("xmm0") mask,
                options(pure, nomem, nostack, preserves_flags));
        },
        // SAFETY: the instruction accesses only its declared register operands.
        4 => unsafe {
            asm!("blendvps {}, {}, xmm0", inout(xmm_reg) result, in(xmm_reg) b, in("xmm0") mask,
                options(pure, nomem, nostack, preserves_flags));
        },
        // SAFETY: the instruction accesses only its declared register operands.
        _ => unsafe {
            asm!("blendvpd {}, {}, xmm0", inout(xmm_reg) result, in(xmm_reg) b, in("xmm0") mask,
                options(pure, nomem, nostack, preserves_flags));
        },
    }
    result
}
