//! Sums, loads and stores. Each stands for many instructions and has no branch to tell them apart, so that there are few
//! [runs](super::runs) of them.

use super::get;
use crate::cpu::Cpu;
use crate::sys::code::{At, Op};
use crate::sys::regs::Reg;

/// An operation that changes no flags, and nearly always needs no call.
pub(crate) trait Step: 'static {
    /// Carries it out, or does nothing and says so.
    fn attempt(cpu: &mut Cpu, op: At) -> bool;

    /// Carries it out in any case, and what follows it.
    fn insist(cpu: &mut Cpu, op: At);
}

/// The handler of a step by itself.
pub(crate) fn alone<S: Step>(cpu: &mut Cpu, op: At) {
    if S::attempt(cpu, op) { op.next().run(cpu) } else { S::insist(cpu, op) }
}

/// The low `size` bytes.
fn mask(size: u8) -> u64 {
    u64::MAX >> (64 - 8 * u32::from(size))
}

/// `to` becomes the address, with only the bits of `value`: LEA, MOV and MOVZX of a register, MOV of a number, NOP.
pub(crate) struct Sum;

impl Sum {
    /// The low `size` bytes of the operation's address.
    pub(crate) fn of_address(op: Op, size: u8) -> Op {
        Self::masked(op, mask(size))
    }

    /// The low `size` bytes of `from`.
    pub(crate) fn of_register(op: Op, size: u8) -> Op {
        Self::of_address(Op { base: op.from, ..op }, size)
    }

    /// The low `size` bytes of `value`.
    pub(crate) fn of_number(op: Op, size: u8) -> Op {
        let number = op.value.get() & mask(size);
        Self::masked(Op { displacement: -1, ..op }, number)
    }

    /// Without any effect.
    pub(crate) fn of_nothing(op: Op) -> Op {
        Self::masked(Op { to: Reg::NOWHERE, ..op }, 0)
    }

    fn masked(op: Op, mask: u64) -> Op {
        Op { value: mask.into(), ..op.with(alone::<Self>) }
    }
}

impl Step for Sum {
    #[inline(always)]
    fn attempt(cpu: &mut Cpu, op: At) -> bool {
        let sum = cpu.address(op) & op.value.get();
        cpu.regs.set::<8>(op.to, sum);
        true
    }

    fn insist(cpu: &mut Cpu, op: At) {
        Self::attempt(cpu, op);
        op.next().run(cpu);
    }
}

/// `to` becomes the `detail` bytes at the address, which `value` has the bits of, and `from` the address behind a word there: MOV,
/// MOVZX, POP and LEAVE.
pub(crate) struct Load;

impl Load {
    /// Of `size` bytes at the operation's address.
    pub(crate) fn of(op: Op, size: u8) -> Op {
        Op { value: mask(size).into(), detail: size, from: Reg::NOWHERE, ..op.with(alone::<Self>) }
    }

    /// Of the word at `base`, behind which the stack then begins.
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
    fn attempt(cpu: &mut Cpu, op: At) -> bool {
        let at = cpu.address(op);
        // A whole word of RAM within one page: nobody can tell that more was read than was asked for.
        let Some(place) = cpu.tlb.find::<8, false>(at) else { return false };
        Self::complete(cpu, op, at, place.read::<8>() & op.value.get());
        true
    }

    #[inline(never)]
    fn insist(cpu: &mut Cpu, op: At) {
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

/// The word at the address becomes the [source](Cpu::source_of), and `to` that address: MOV and PUSH.
pub(crate) struct Store;

impl Store {
    /// At the operation's address.
    pub(crate) fn of(op: Op) -> Op {
        Op { to: Reg::NOWHERE, ..op.with(alone::<Self>) }
    }

    /// Below the top of the stack, which then begins there.
    pub(crate) fn on_stack(op: Op) -> Op {
        Op { to: Reg::RSP, base: Reg::RSP, displacement: -8, ..Self::of(op) }
    }
}

impl Step for Store {
    #[inline(always)]
    fn attempt(cpu: &mut Cpu, op: At) -> bool {
        let at = cpu.address(op);
        let Some(place) = cpu.tlb.find::<8, true>(at) else { return false };
        place.write::<8>(cpu.source_of::<8>(op));
        cpu.regs.set::<8>(op.to, at);
        true
    }

    #[inline(never)]
    fn insist(cpu: &mut Cpu, op: At) {
        let (at, value) = (cpu.address(op), cpu.source_of::<8>(op));
        get!(cpu, op, cpu.store_slowly(op, at, value, 8));
        cpu.regs.set::<8>(op.to, at);
        op.next().run(cpu);
    }
}
