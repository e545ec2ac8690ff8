//! The three most common operations, called steps: sum, load and store. Each implements many instructions with the same code,
//! which keeps the number of fused [runs](super::runs) small.

use super::get;
use crate::cpu::Cpu;
use crate::sys::code::{At, Op};
use crate::sys::regs::Reg;

/// An operation that changes no flags and has a fast path without calls.
pub(crate) trait Step: 'static {
    /// Tries the fast path. Returns false, without side effects, if it does not apply.
    fn try_fast(cpu: &mut Cpu, op: At) -> bool;

    /// Takes the slow path, then continues with the next operation.
    fn run_slow(cpu: &mut Cpu, op: At);
}

/// Handler for a single step.
pub(crate) fn alone<S: Step>(cpu: &mut Cpu, op: At) {
    if S::try_fast(cpu, op) { op.next().run(cpu) } else { S::run_slow(cpu, op) }
}

/// Returns a mask of the low `size` bytes.
fn mask(size: u8) -> u64 {
    u64::MAX >> (64 - 8 * u32::from(size))
}

/// The step that computes `to = address & value`, where `address` is the effective address and `value` is a mask. Implements
/// LEA, MOV and MOVZX from a register, MOV of an immediate, and NOP.
pub(crate) struct Sum;

impl Sum {
    /// Builds a step that writes the low `size` bytes of the effective address to register `to`.
    pub(crate) fn of_address(op: Op, size: u8) -> Op {
        Self::masked(op, mask(size))
    }

    /// Builds a step that copies the low `size` bytes of register `from` to register `to`.
    pub(crate) fn of_register(op: Op, size: u8) -> Op {
        Self::of_address(Op { base: op.from, ..op }, size)
    }

    /// Builds a step that writes the low `size` bytes of the immediate in `value` to register `to`.
    pub(crate) fn of_immediate(op: Op, size: u8) -> Op {
        let number = op.value.get() & mask(size);
        Self::masked(Op { displacement: -1, ..op }, number)
    }

    /// Builds a no-op.
    pub(crate) fn of_nothing(op: Op) -> Op {
        Self::masked(Op { to: Reg::NOWHERE, ..op }, 0)
    }

    fn masked(op: Op, mask: u64) -> Op {
        Op { value: mask.into(), ..op.with(alone::<Self>) }
    }
}

impl Step for Sum {
    #[inline(always)]
    fn try_fast(cpu: &mut Cpu, op: At) -> bool {
        let sum = cpu.address(op) & op.value.get();
        cpu.regs.set::<8>(op.to, sum);
        true
    }

    fn run_slow(cpu: &mut Cpu, op: At) {
        Self::try_fast(cpu, op);
        op.next().run(cpu);
    }
}

/// Loads `detail` bytes (mask in `value`) into `to`, and sets `from` to the address plus 8. Implements MOV, MOVZX, POP and
/// LEAVE.
pub(crate) struct Load;

impl Load {
    /// Builds a step that loads `size` bytes from the effective address.
    pub(crate) fn of(op: Op, size: u8) -> Op {
        Op { value: mask(size).into(), detail: size, from: Reg::NOWHERE, ..op.with(alone::<Self>) }
    }

    /// Builds a step that pops: it loads 8 bytes from the address in `base`, and sets RSP to that address plus 8.
    pub(crate) fn off_stack(op: Op) -> Op {
        Op { from: Reg::RSP, ..Self::of(op, 8) }
    }

    #[inline(always)]
    fn complete(cpu: &mut Cpu, op: At, at: u64, value: u64) {
        let (from, to) = (op.from, op.to);
        cpu.regs.set::<8>(from, at.wrapping_add(8));
        cpu.regs.set::<8>(to, value);
    }
}

impl Step for Load {
    #[inline(always)]
    fn try_fast(cpu: &mut Cpu, op: At) -> bool {
        let at = cpu.address(op);
        // Always read 8 bytes, even for a smaller load. The guest cannot observe this, since all 8 are RAM within one page.
        let Some(place) = cpu.tlb.find::<8, false>(at) else { return false };
        Self::complete(cpu, op, at, place.read::<8>() & op.value.get());
        true
    }

    #[inline(never)]
    fn run_slow(cpu: &mut Cpu, op: At) {
        let at = cpu.address(op);
        let value = match op.detail {
            1 => cpu.load::<1>(at),
            2 => cpu.load::<2>(at),
            4 => cpu.load::<4>(at),
            _ => cpu.load::<8>(at),
        };
        let value = get!(cpu, op, value);
        Self::complete(cpu, op, at, value);
        op.next().run(cpu);
    }
}

/// Stores the 8-byte [source](Cpu::source_of) and sets `to` to the address. Implements MOV and PUSH.
pub(crate) struct Store;

impl Store {
    /// Builds a step that stores the source operand at the effective address.
    pub(crate) fn of(op: Op) -> Op {
        Op { to: Reg::NOWHERE, ..op.with(alone::<Self>) }
    }

    /// Builds a step that pushes the source operand onto the stack.
    pub(crate) fn on_stack(op: Op) -> Op {
        Op { to: Reg::RSP, base: Reg::RSP, displacement: -8, ..Self::of(op) }
    }
}

impl Step for Store {
    #[inline(always)]
    fn try_fast(cpu: &mut Cpu, op: At) -> bool {
        let at = cpu.address(op);
        let Some(place) = cpu.tlb.find::<8, true>(at) else { return false };
        place.write::<8>(cpu.source_of::<8>(op));
        cpu.regs.set::<8>(op.to, at);
        true
    }

    #[inline(never)]
    fn run_slow(cpu: &mut Cpu, op: At) {
        let (at, value) = (cpu.address(op), cpu.source_of::<8>(op));
        get!(cpu, op, cpu.store_slowly(op, at, value, 8));
        cpu.regs.set::<8>(op.to, at);
        op.next().run(cpu);
    }
}
