//! CMP and TEST that a conditional jump follows: both in one operation, without the way from one to the other.
//!
//! The jump stays behind it in its block, as it would be without: its handler is all that is left out.

use super::arithmetic::{CMP, TEST, arithmetic, compute};
use super::{MR, RM, RR, by_condition};
use crate::cpu::Cpu;
use crate::sys::code::{At, Handler};

/// Of the instruction that was decoded last.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Comparison {
    /// [`CMP`] or [`TEST`].
    pub(crate) op: u8,
    pub(crate) size: u8,
    /// [`RR`], [`RM`] or [`MR`].
    pub(crate) kind: u8,
}

fn compare_and_jump<const CONDITION: u8, const OP: u8, const SIZE: u8, const KIND: u8>(cpu: &mut Cpu, op: At) {
    let (a, b) = if KIND == RR {
        (cpu.regs.get::<SIZE>(op.to), cpu.source_of::<SIZE>(op))
    } else {
        let Some(place) = cpu.tlb.find::<SIZE, false>(cpu.address(op)) else { return arithmetic::<OP, SIZE, KIND>(cpu, op) };
        let read = place.read::<SIZE>();
        if KIND == RM { (cpu.regs.get::<SIZE>(op.to), read) } else { (read, cpu.source_of::<SIZE>(op)) }
    };
    cpu.flags = compute::<OP, SIZE>(a, b, cpu.flags).1;
    // By the operands: the host then knows sooner whether it has guessed this jump wrongly.
    let holds = if OP == TEST { holds::<CONDITION, SIZE>(a & b, 0) } else { holds::<CONDITION, SIZE>(a, b) };
    cpu.branch(op.next(), holds);
}

/// Whether a condition holds after CMP of these.
#[inline(always)]
fn holds<const CONDITION: u8, const SIZE: u8>(a: u64, b: u64) -> bool {
    // Without what they have beyond their size.
    let [a, b] = [a, b].map(|operand| operand << (64 - 8 * SIZE));
    let holds = match CONDITION >> 1 {
        0 => (a as i64).overflowing_sub(b as i64).1,
        1 => a < b,
        2 => a == b,
        3 => a <= b,
        4 => (a.wrapping_sub(b) as i64) < 0,
        5 => ((a.wrapping_sub(b) >> (64 - 8 * SIZE)) as u8).count_ones().is_multiple_of(2),
        6 => (a as i64) < b as i64,
        _ => a as i64 <= b as i64,
    };
    holds != (CONDITION & 1 == 1)
}

impl Comparison {
    /// What does both, where it is worth a handler of its own.
    pub(crate) fn and_jump(self, condition: u8) -> Option<Handler> {
        macro_rules! among {
            ($(($op:ident, $size:literal, $kind:ident))*) => {
                match (self.op, self.size, self.kind) {
                    $(($op, $size, $kind) => Some(by_condition!(condition, compare_and_jump, $op, $size, $kind)),)*
                    _ => None,
                }
            };
        }
        among! {
            (CMP, 1, RR) (CMP, 4, RR) (CMP, 8, RR)
            (CMP, 1, MR) (CMP, 4, MR) (CMP, 8, MR) (CMP, 4, RM) (CMP, 8, RM)
            (TEST, 1, RR) (TEST, 4, RR) (TEST, 8, RR) (TEST, 1, MR)
        }
    }
}
