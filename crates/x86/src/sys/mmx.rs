//! MMX instructions, executed on the host.

use std::arch::asm;

/// A two-operand MMX instruction: `a = a op b`.
pub(crate) trait MmxOp {
    fn apply(a: u64, b: u64) -> u64;
}

/// Lists the instructions by iced mnemonic, grouped by memory operand size.
macro_rules! halves {
    ($use:ident) => {
        $use! {
            8 {
                Paddb Paddw Paddd Paddq Paddsb Paddsw Paddusb Paddusw Psubb Psubw Psubd Psubq Psubsb Psubsw Psubusb Psubusw
                Pand Pandn Por Pxor Pcmpeqb Pcmpeqw Pcmpeqd Pcmpgtb Pcmpgtw Pcmpgtd Pmullw Pmulhw Pmulhuw Pmuludq Pmaddwd
                Pavgb Pavgw Pmaxub Pmaxsw Pminub Pminsw Psadbw Packsswb Packssdw Packuswb Punpckhbw Punpckhwd Punpckhdq
                Psllw Pslld Psllq Psrlw Psrld Psrlq Psraw Psrad
                Pshufb Phaddw Phaddd Phaddsw Phsubw Phsubd Phsubsw Pmaddubsw Pmulhrsw Psignb Psignw Psignd Pabsb Pabsw Pabsd
            }
            4 { Punpcklbw Punpcklwd Punpckldq }
        }
    };
}
pub(crate) use halves;

macro_rules! implement {
    ($($size:literal { $($name:ident)* })*) => { $($(
        pub(crate) struct $name;

        impl MmxOp for $name {
            fn apply(a: u64, b: u64) -> u64 {
                let mut result = a;
                // SAFETY: register arithmetic. The x87 stack, which aliases the MMX registers, is empty before and after.
                unsafe {
                    asm!("movq mm0, {0}", "movq mm1, {1}", concat!(stringify!($name), " mm0, mm1"), "movq {0}, mm0", "emms",
                        inout(reg) result, in(reg) b, out("mm0") _, out("mm1") _, out("st(0)") _, out("st(1)") _,
                        options(nomem, nostack, preserves_flags));
                }
                result
            }
        }
    )*)* };
}
halves!(implement);
