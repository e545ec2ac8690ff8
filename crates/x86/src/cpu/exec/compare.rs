//! Fuses CMP or TEST with the following conditional jump, which saves one dispatch.
//!
//! The jump's operation stays in the block unchanged. Only its handler is skipped.

use super::arithmetic::{CMP, TEST, arithmetic, compute};
use super::{MR, RM, RR, by_condition};
use crate::cpu::Cpu;
use crate::sys::code::{At, Handler};

/// The most recently decoded CMP or TEST, kept so that it can be fused with a following conditional jump.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Comparison {
    /// The comparison instruction: [`CMP`] or [`TEST`].
    pub(crate) op: u8,
    pub(crate) size: u8,
    /// The operand form: [`RR`], [`RM`] or [`MR`], where R is a register and M is memory.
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
    // Evaluate from the operands rather than the flags, so that the host resolves a branch misprediction sooner.
    let holds = if OP == TEST { holds::<CONDITION, SIZE>(a & b, 0) } else { holds::<CONDITION, SIZE>(a, b) };
    cpu.branch(op.next(), holds);
}

/// Returns whether `CONDITION` holds after `CMP a, b`.
#[inline(always)]
fn holds<const CONDITION: u8, const SIZE: u8>(a: u64, b: u64) -> bool {
    // Shift out the bits beyond the operand size.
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
    /// Returns a handler that executes both this comparison and the conditional jump. Only common combinations have one.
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
