//! Integer arithmetic using the host's instructions, so that results and flags match real hardware.
//!
//! Flags are stored as `seto al; lahf` leaves them in AX, which is the cheapest way to save and restore all six.

use std::arch::asm;

/// Arithmetic flags: OF in bit 0; CF, PF, AF, ZF, SF in bits 8, 10, 12, 14, 15.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Flags(pub(super) u32);

const OF: u32 = 1;
const CF: u32 = 1 << 8;
const PF: u32 = 1 << 10;
const AF: u32 = 1 << 12;
const ZF: u32 = 1 << 14;
const SF: u32 = 1 << 15;
/// Bit 1 of RFLAGS is always set, also in the result of LAHF.
const FIXED: u32 = 1 << 9;

impl Flags {
    pub(crate) fn from_rflags(rflags: u64) -> Self {
        Self((rflags & 0xD5) as u32 * 256 | (rflags >> 11 & 1) as u32 | FIXED)
    }

    pub(crate) fn to_rflags(self) -> u64 {
        u64::from((self.0 & (CF | PF | AF | ZF | SF)) >> 8 | (self.0 & OF) << 11)
    }

    #[inline(always)]
    pub(crate) fn carry(self) -> bool {
        self.0 & CF != 0
    }

    #[inline(always)]
    pub(crate) fn zero(self) -> bool {
        self.0 & ZF != 0
    }

    pub(crate) fn with_carry(self, carry: bool) -> Self {
        Self(self.0 & !CF | if carry { CF } else { 0 })
    }

    pub(crate) fn with_zero(self, zero: bool) -> Self {
        Self(self.0 & !ZF | if zero { ZF } else { 0 })
    }

    /// Returns flags with CF, ZF and PF as given and the others clear.
    pub(crate) fn only(carry: bool, zero: bool, parity: bool) -> Self {
        let bit = |on: bool, bit: u32| if on { bit } else { 0 };
        Self(FIXED | bit(carry, CF) | bit(zero, ZF) | bit(parity, PF))
    }

    /// Evaluates a condition code, as encoded in Jcc, SETcc and CMOVcc.
    #[inline(always)]
    pub(crate) fn is<const CONDITION: u8>(self) -> bool {
        let flags = self.0;
        let holds = match CONDITION >> 1 {
            0 => flags & OF != 0,
            1 => flags & CF != 0,
            2 => flags & ZF != 0,
            3 => flags & (CF | ZF) != 0,
            4 => flags & SF != 0,
            5 => flags & PF != 0,
            6 => (flags >> 15 ^ flags) & 1 != 0,
            _ => (flags >> 15 ^ flags) & 1 != 0 || flags & ZF != 0,
        };
        holds != (CONDITION & 1 == 1)
    }
}

/// Runs a two-operand host instruction at the given operand size. `$before` is assembly that first loads the input flags.
macro_rules! by_size {
    ($size:ident, $a:ident, $b:ident, $flags:ident, $before:literal, $instruction:literal) => {
        match $size {
            1 => {
                let mut result = $a as u8;
                // SAFETY: register arithmetic; all modified registers are declared.
                unsafe {
                    asm!($before, concat!($instruction, " {a}, {b}"), "seto al", "lahf",
                        a = inout(reg_byte) result, b = in(reg_byte) $b as u8, inout("eax") $flags, options(nomem, nostack));
                }
                u64::from(result)
            }
            2 => {
                let mut result = $a as u16;
                // SAFETY: the assembly only uses registers, and declares all that it modifies.
                unsafe {
                    asm!($before, concat!($instruction, " {a:x}, {b:x}"), "seto al", "lahf",
                        a = inout(reg) result, b = in(reg) $b as u16, inout("eax") $flags, options(nomem, nostack));
                }
                u64::from(result)
            }
            4 => {
                let mut result = $a as u32;
                // SAFETY: the assembly only uses registers, and declares all that it modifies.
                unsafe {
                    asm!($before, concat!($instruction, " {a:e}, {b:e}"), "seto al", "lahf",
                        a = inout(reg) result, b = in(reg) $b as u32, inout("eax") $flags, options(nomem, nostack));
                }
                u64::from(result)
            }
            _ => {
                let mut result = $a;
                // SAFETY: the assembly only uses registers, and declares all that it modifies.
                unsafe {
                    asm!($before, concat!($instruction, " {a}, {b}"), "seto al", "lahf",
                        a = inout(reg) result, b = in(reg) $b, inout("eax") $flags, options(nomem, nostack));
                }
                result
            }
        }
    };
}

/// Defines binary operations that read no flags.
macro_rules! binary {
    ($($name:ident $instruction:literal)*) => { $(
        #[inline(always)]
        pub(crate) fn $name<const SIZE: u8>(a: u64, b: u64) -> (u64, Flags) {
            let mut flags = 0u32;
            let result = by_size!(SIZE, a, b, flags, "", $instruction);
            (result, Flags(flags))
        }
    )* };
}

/// Defines binary operations that read CF.
macro_rules! with_carry {
    ($($name:ident $instruction:literal)*) => { $(
        #[inline(always)]
        pub(crate) fn $name<const SIZE: u8>(a: u64, b: u64, before: Flags) -> (u64, Flags) {
            let mut flags = before.0;
            let result = by_size!(SIZE, a, b, flags, "bt eax, 8", $instruction);
            (result, Flags(flags))
        }
    )* };
}

binary! { add "add" sub "sub" and "and" or "or" xor "xor" }
with_carry! { adc "adc" sbb "sbb" }

/// Defines unary operations. CF is loaded first, because INC and DEC preserve it.
macro_rules! unary {
    ($($name:ident $instruction:literal)*) => { $(
        #[inline(always)]
        pub(crate) fn $name<const SIZE: u8>(a: u64, before: Flags) -> (u64, Flags) {
            let mut flags = before.0;
            let result = match SIZE {
                1 => {
                    let mut result = a as u8;
                    // SAFETY: register arithmetic; all modified registers are declared.
                    unsafe {
                        asm!("bt eax, 8", concat!($instruction, " {a}"), "seto al", "lahf",
                            a = inout(reg_byte) result, inout("eax") flags, options(nomem, nostack));
                    }
                    u64::from(result)
                }
                2 => {
                    let mut result = a as u16;
                    // SAFETY: the assembly only uses registers, and declares all that it modifies.
                    unsafe {
                        asm!("bt eax, 8", concat!($instruction, " {a:x}"), "seto al", "lahf",
                            a = inout(reg) result, inout("eax") flags, options(nomem, nostack));
                    }
                    u64::from(result)
                }
                4 => {
                    let mut result = a as u32;
                    // SAFETY: the assembly only uses registers, and declares all that it modifies.
                    unsafe {
                        asm!("bt eax, 8", concat!($instruction, " {a:e}"), "seto al", "lahf",
                            a = inout(reg) result, inout("eax") flags, options(nomem, nostack));
                    }
                    u64::from(result)
                }
                _ => {
                    let mut result = a;
                    // SAFETY: the assembly only uses registers, and declares all that it modifies.
                    unsafe {
                        asm!("bt eax, 8", concat!($instruction, " {a}"), "seto al", "lahf",
                            a = inout(reg) result, inout("eax") flags, options(nomem, nostack));
                    }
                    result
                }
            };
            (result, Flags(flags))
        }
    )* };
}

unary! { inc "inc" dec "dec" neg "neg" }

/// Defines shifts and rotates by CL. All flags are loaded first: a count of 0 preserves all of them, and rotates preserve some.
macro_rules! shifts {
    ($($name:ident $instruction:literal)*) => { $(
        #[inline(always)]
        pub(crate) fn $name<const SIZE: u8>(a: u64, count: u64, before: Flags) -> (u64, Flags) {
            let mut flags = before.0;
            let count = count as u8;
            let result = match SIZE {
                1 => {
                    let mut result = a as u8;
                    // SAFETY: register arithmetic; all modified registers are declared.
                    unsafe {
                        asm!("add al, 127", "sahf", concat!($instruction, " {a}, cl"), "seto al", "lahf",
                            a = inout(reg_byte) result, in("cl") count, inout("eax") flags, options(nomem, nostack));
                    }
                    u64::from(result)
                }
                2 => {
                    let mut result = a as u16;
                    // SAFETY: the assembly only uses registers, and declares all that it modifies.
                    unsafe {
                        asm!("add al, 127", "sahf", concat!($instruction, " {a:x}, cl"), "seto al", "lahf",
                            a = inout(reg) result, in("cl") count, inout("eax") flags, options(nomem, nostack));
                    }
                    u64::from(result)
                }
                4 => {
                    let mut result = a as u32;
                    // SAFETY: the assembly only uses registers, and declares all that it modifies.
                    unsafe {
                        asm!("add al, 127", "sahf", concat!($instruction, " {a:e}, cl"), "seto al", "lahf",
                            a = inout(reg) result, in("cl") count, inout("eax") flags, options(nomem, nostack));
                    }
                    u64::from(result)
                }
                _ => {
                    let mut result = a;
                    // SAFETY: the assembly only uses registers, and declares all that it modifies.
                    unsafe {
                        asm!("add al, 127", "sahf", concat!($instruction, " {a}, cl"), "seto al", "lahf",
                            a = inout(reg) result, in("cl") count, inout("eax") flags, options(nomem, nostack));
                    }
                    result
                }
            };
            (result, Flags(flags))
        }
    )* };
}

shifts! { shl "shl" shr "shr" sar "sar" rol "rol" ror "ror" rcl "rcl" rcr "rcr" }

/// Defines binary operations on 2, 4 or 8 bytes. All flags are loaded first.
macro_rules! wide {
    ($($name:ident $instruction:literal)*) => { $(
        #[inline(always)]
        pub(crate) fn $name<const SIZE: u8>(a: u64, b: u64, before: Flags) -> (u64, Flags) {
            let mut flags = before.0;
            let result = match SIZE {
                2 => {
                    let mut result = a as u16;
                    // SAFETY: register arithmetic; all modified registers are declared.
                    unsafe {
                        asm!("add al, 127", "sahf", concat!($instruction, " {a:x}, {b:x}"), "seto al", "lahf",
                            a = inout(reg) result, b = in(reg) b as u16, inout("eax") flags, options(nomem, nostack));
                    }
                    u64::from(result)
                }
                4 => {
                    let mut result = a as u32;
                    // SAFETY: the assembly only uses registers, and declares all that it modifies.
                    unsafe {
                        asm!("add al, 127", "sahf", concat!($instruction, " {a:e}, {b:e}"), "seto al", "lahf",
                            a = inout(reg) result, b = in(reg) b as u32, inout("eax") flags, options(nomem, nostack));
                    }
                    u64::from(result)
                }
                _ => {
                    let mut result = a;
                    // SAFETY: the assembly only uses registers, and declares all that it modifies.
                    unsafe {
                        asm!("add al, 127", "sahf", concat!($instruction, " {a}, {b}"), "seto al", "lahf",
                            a = inout(reg) result, b = in(reg) b, inout("eax") flags, options(nomem, nostack));
                    }
                    result
                }
            };
            (result, Flags(flags))
        }
    )* };
}

wide! { imul "imul" bt "bt" bts "bts" btr "btr" btc "btc" bsf "bsf" bsr "bsr" }

/// Defines double-precision shifts by CL.
macro_rules! double_shifts {
    ($($name:ident $instruction:literal)*) => { $(
        pub(crate) fn $name<const SIZE: u8>(a: u64, b: u64, count: u64, before: Flags) -> (u64, Flags) {
            let mut flags = before.0;
            let count = count as u8;
            let result = match SIZE {
                2 => {
                    let mut result = a as u16;
                    // SAFETY: register arithmetic; all modified registers are declared.
                    unsafe {
                        asm!("add al, 127", "sahf", concat!($instruction, " {a:x}, {b:x}, cl"), "seto al", "lahf",
                            a = inout(reg) result, b = in(reg) b as u16, in("cl") count, inout("eax") flags,
                            options(nomem, nostack));
                    }
                    u64::from(result)
                }
                4 => {
                    let mut result = a as u32;
                    // SAFETY: the assembly only uses registers, and declares all that it modifies.
                    unsafe {
                        asm!("add al, 127", "sahf", concat!($instruction, " {a:e}, {b:e}, cl"), "seto al", "lahf",
                            a = inout(reg) result, b = in(reg) b as u32, in("cl") count, inout("eax") flags,
                            options(nomem, nostack));
                    }
                    u64::from(result)
                }
                _ => {
                    let mut result = a;
                    // SAFETY: the assembly only uses registers, and declares all that it modifies.
                    unsafe {
                        asm!("add al, 127", "sahf", concat!($instruction, " {a}, {b}, cl"), "seto al", "lahf",
                            a = inout(reg) result, b = in(reg) b, in("cl") count, inout("eax") flags, options(nomem, nostack));
                    }
                    result
                }
            };
            (result, Flags(flags))
        }
    )* };
}

double_shifts! { shld "shld" shrd "shrd" }

/// Defines widening multiplications, which return the low half, the high half and the flags.
macro_rules! widening {
    ($($name:ident $instruction:literal)*) => { $(
        pub(crate) fn $name<const SIZE: u8>(a: u64, b: u64) -> (u64, u64, Flags) {
            let flags: u32;
            let (mut low, high): (u64, u64);
            match SIZE {
                1 => {
                    // The product is in AX, and is copied out before the flags are stored in AX.
                    // SAFETY: the assembly only uses registers, and declares all that it modifies.
                    unsafe {
                        asm!(concat!($instruction, " {b}"), "mov {low:x}, ax", "seto al", "lahf",
                            b = in(reg_byte) b as u8, low = out(reg) low, inout("eax") a as u32 => flags,
                            options(nomem, nostack));
                    }
                    low &= 0xFFFF;
                    high = 0;
                }
                2 => {
                    // SAFETY: the assembly only uses registers, and declares all that it modifies.
                    unsafe {
                        asm!(concat!($instruction, " {b:x}"), "movzx {low:e}, ax", "movzx edx, dx", "seto al", "lahf",
                            b = in(reg) b, low = out(reg) low, inout("eax") a as u32 => flags, out("rdx") high,
                            options(nomem, nostack));
                    }
                }
                4 => {
                    // SAFETY: the assembly only uses registers, and declares all that it modifies.
                    unsafe {
                        asm!(concat!($instruction, " {b:e}"), "mov {low:e}, eax", "seto al", "lahf",
                            b = in(reg) b, low = out(reg) low, inout("eax") a as u32 => flags, out("rdx") high,
                            options(nomem, nostack));
                    }
                }
                _ => {
                    let after: u64;
                    // SAFETY: the assembly only uses registers, and declares all that it modifies.
                    unsafe {
                        asm!(concat!($instruction, " {b}"), "mov {low}, rax", "seto al", "lahf",
                            b = in(reg) b, low = out(reg) low, inout("rax") a => after, out("rdx") high,
                            options(nomem, nostack));
                    }
                    flags = after as u32;
                }
            }
            (low, high, Flags(flags & 0xFFFF))
        }
    )* };
}

widening! { mul_wide "mul" imul_wide "imul" }

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_match_rflags() {
        for rflags in [0, 1, 4, 0x10, 0x40, 0x80, 0x800, 0x8D5] {
            assert_eq!(Flags::from_rflags(rflags).to_rflags(), rflags);
        }
        let (sum, flags) = add::<1>(0x7F, 1);
        assert_eq!((sum, flags.to_rflags()), (0x80, 0x890)); // OF, SF, AF
        let (difference, flags) = sub::<8>(0, 1);
        assert_eq!((difference, flags.to_rflags()), (u64::MAX, 0x95)); // CF, PF, AF, SF
    }

    #[test]
    fn unaffected_flags_are_preserved() {
        let all = Flags::from_rflags(0x8D5);
        assert_eq!(shl::<4>(1, 0, all), (1, all));
        assert!(inc::<8>(1, all).1.carry());
        assert_eq!(rol::<8>(1, 1, all).1.to_rflags(), 0xD4);
    }

    #[test]
    fn widening_multiply_returns_the_full_product() {
        assert_eq!(mul_wide::<8>(u64::MAX, u64::MAX).0, 1);
        assert_eq!(mul_wide::<8>(u64::MAX, u64::MAX).1, u64::MAX - 1);
        assert_eq!(mul_wide::<1>(255, 255).0, 255 * 255);
        assert_eq!(imul_wide::<2>(0xFFFF, 2), (0xFFFE, 0xFFFF, imul_wide::<2>(0xFFFF, 2).2));
    }
}
