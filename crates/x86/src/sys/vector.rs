//! SSE instructions, executed on the host.

use std::arch::asm;

/// The value of an XMM register.
pub(crate) type Vector = std::arch::x86_64::__m128i;

pub(crate) fn words(vector: Vector) -> [u64; 2] {
    // SAFETY: both types are 16 bytes long, and any bit pattern is valid for each.
    unsafe { std::mem::transmute(vector) }
}

#[inline(always)]
pub(crate) fn vector(words: [u64; 2]) -> Vector {
    // SAFETY: both types are 16 bytes long, and any bit pattern is valid for each.
    unsafe { std::mem::transmute(words) }
}

/// A two-operand SSE instruction: `a = a op b`, or `a = op b`.
pub(crate) trait Pair {
    /// Whether it may raise floating-point exceptions.
    const FLOATS: bool;
    fn apply(a: Vector, b: Vector) -> Vector;
}

/// Lists the instructions by iced mnemonic, grouped by whether they can raise exceptions and by memory operand size (16
/// requires alignment).
macro_rules! pairs {
    ($use:ident) => {
        $use! {
            false 16 {
                Paddb Paddw Paddd Paddq Paddsb Paddsw Paddusb Paddusw Psubb Psubw Psubd Psubq Psubsb Psubsw Psubusb Psubusw
                Pand Pandn Por Pxor Pcmpeqb Pcmpeqw Pcmpeqd Pcmpgtb Pcmpgtw Pcmpgtd Pmullw Pmulhw Pmulhuw Pmuludq Pmaddwd
                Pavgb Pavgw Pmaxub Pmaxsw Pminub Pminsw Psadbw Packsswb Packssdw Packuswb Punpcklbw Punpcklwd Punpckldq
                Punpcklqdq Punpckhbw Punpckhwd Punpckhdq Punpckhqdq Psllw Pslld Psllq Psrlw Psrld Psrlq Psraw Psrad
                Pshufb Phaddw Phaddd Phaddsw Phsubw Phsubd Phsubsw Pmaddubsw Pmulhrsw Psignb Psignw Psignd Pabsb Pabsw Pabsd
                Pcmpeqq Pcmpgtq Packusdw Pmuldq Pmulld Pminsb Pminsd Pminuw Pminud Pmaxsb Pmaxsd Pmaxuw Pmaxud Phminposuw
                Andps Andpd Andnps Andnpd Orps Orpd Xorps Xorpd Unpcklps Unpcklpd Unpckhps Unpckhpd Movshdup Movsldup
                Rcpps Rsqrtps
            }
            false 8 { Movddup Pmovsxbw Pmovsxwd Pmovsxdq Pmovzxbw Pmovzxwd Pmovzxdq Cvtdq2pd }
            false 4 { Pmovsxbd Pmovsxwq Pmovzxbd Pmovzxwq Rcpss Rsqrtss }
            false 2 { Pmovsxbq Pmovzxbq }
            true 16 {
                Addps Addpd Subps Subpd Mulps Mulpd Divps Divpd Minps Minpd Maxps Maxpd Sqrtps Sqrtpd Addsubps Addsubpd
                Haddps Haddpd Hsubps Hsubpd Cvtdq2ps Cvtps2dq Cvttps2dq Cvtpd2dq Cvttpd2dq Cvtpd2ps
            }
            true 8 { Addsd Subsd Mulsd Divsd Minsd Maxsd Sqrtsd Cvtsd2ss Cvtps2pd }
            true 4 { Addss Subss Mulss Divss Minss Maxss Sqrtss Cvtss2sd }
        }
    };
}
pub(crate) use pairs;

macro_rules! implement {
    ($($floats:literal $size:literal { $($name:ident)* })*) => { $($(
        pub(crate) struct $name;

        impl Pair for $name {
            const FLOATS: bool = $floats;

            #[inline(always)]
            fn apply(a: Vector, b: Vector) -> Vector {
                let mut result = a;
                // SAFETY: register arithmetic, with all exceptions masked (`Fx::set_control`).
                unsafe {
                    asm!(concat!(stringify!($name), " {}, {}"), inout(xmm_reg) result, in(xmm_reg) b,
                        options(nomem, nostack, preserves_flags));
                }
                result
            }
        }
    )*)* };
}
pairs!(implement);

/// Returns a bitmask of the sign bits of the vector's `SIZE`-byte elements, using PMOVMSKB, MOVMSKPS or MOVMSKPD.
#[inline(always)]
pub(crate) fn signs<const SIZE: u8>(a: Vector) -> u64 {
    let mask: u64;
    match SIZE {
        // SAFETY: the instruction accesses only its declared register operands.
        1 => unsafe { asm!("pmovmskb {:e}, {}", out(reg) mask, in(xmm_reg) a, options(pure, nomem, nostack, preserves_flags)) },
        // SAFETY: the instruction accesses only its declared register operands.
        4 => unsafe { asm!("movmskps {:e}, {}", out(reg) mask, in(xmm_reg) a, options(pure, nomem, nostack, preserves_flags)) },
        // SAFETY: the instruction accesses only its declared register operands.
        _ => unsafe { asm!("movmskpd {:e}, {}", out(reg) mask, in(xmm_reg) a, options(pure, nomem, nostack, preserves_flags)) },
    }
    mask
}
