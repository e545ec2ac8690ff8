//! Jumps, calls, returns, and the end of a block.

use iced_x86::{Instruction, Mnemonic, OpKind};

use super::{RM, RR, by_condition, get};
use crate::cpu::decode::{Decoded, condition_of};
use crate::cpu::{Cpu, Event, Exception};
use crate::sys::code::{At, Handler, Op};
use crate::sys::regs::Reg;

impl Cpu {
    /// Subtracts `count` from the instructions allowed until the next timer check. Returns whether execution may go on to the
    /// next block without returning to the run loop.
    #[inline(always)]
    fn may_continue(&mut self, count: u8) -> bool {
        self.budget -= i32::from(count);
        self.budget >= self.chain_floor && self.attention.bits() & self.attention_mask == 0 && !self.depth.is_reached()
    }

    /// Ends the block of `op` and continues `displacement` bytes after its instruction. `link` caches the target block, if it
    /// is in the same page and has been reached before.
    #[inline(always)]
    fn follow_link(&mut self, op: At, link: At, displacement: i32) {
        match link.link() {
            Some(next) if self.may_continue(op.count) => next.run(self),
            Some(_) => self.rip = self.after(op).wrapping_add_signed(displacement.into()),
            None => self.resolve_link(op, link, displacement),
        }
    }

    #[inline(never)]
    fn resolve_link(&mut self, op: At, link: At, displacement: i32) {
        let rip = self.after(op).wrapping_add_signed(displacement.into());
        if (rip ^ self.regs.get::<8>(Reg::PAGE)) > 0xFFF {
            return self.continue_at(op.count, rip);
        }
        if self.may_continue(op.count) {
            self.unlinked = Some((link, rip));
        }
        self.rip = rip;
    }

    /// Ends a block of `count` instructions and continues at `rip`, which may be in another page.
    #[inline(always)]
    pub(crate) fn continue_at(&mut self, count: u8, rip: u64) {
        if self.may_continue(count)
            && let Some(next) = self.jumps.find(rip)
        {
            self.regs.set::<8>(Reg::PAGE, rip & !0xFFF);
            return next.run(self);
        }
        self.rip = rip;
    }

    /// The linear address after the operation's instruction.
    #[inline(always)]
    pub(crate) fn after(&self, op: At) -> u64 {
        self.regs.get::<8>(Reg::PAGE).wrapping_add(u64::from(op.start) + u64::from(op.length))
    }

    #[inline(always)]
    fn jump(&mut self, op: At) {
        self.follow_link(op, op, op.displacement);
    }

    /// Completes a conditional jump: continues at its target if `is_taken`, otherwise at the next instruction.
    #[inline(always)]
    pub(crate) fn branch(&mut self, op: At, is_taken: bool) {
        if is_taken { self.jump(op) } else { self.fall_through(op) }
    }

    /// Continues after a jump that is not taken. The link to the next block is cached in the spare operation after the jump.
    #[inline(always)]
    fn fall_through(&mut self, op: At) {
        self.follow_link(op, op.next(), 0);
    }
}

fn jump(cpu: &mut Cpu, op: At) {
    cpu.jump(op);
}

fn jump_if<const CONDITION: u8>(cpu: &mut Cpu, op: At) {
    cpu.branch(op, cpu.flags.is::<CONDITION>());
}

fn call(cpu: &mut Cpu, op: At) {
    let back = cpu.after(op);
    cpu.jumps.prefetch(back);
    let at = cpu.regs.get::<8>(Reg::RSP).wrapping_sub(8);
    get!(cpu, op, cpu.store::<8>(op, at, back));
    cpu.regs.set::<8>(Reg::RSP, at);
    cpu.jump(op);
}

fn call_to<const KIND: u8>(cpu: &mut Cpu, op: At) {
    let rip = if KIND == RM { get!(cpu, op, cpu.load::<8>(cpu.address(op))) } else { cpu.regs.get::<8>(op.to) };
    let back = cpu.after(op);
    cpu.jumps.prefetch(back);
    let at = cpu.regs.get::<8>(Reg::RSP).wrapping_sub(8);
    let stored = cpu.store::<8>(op, at, back);
    get!(cpu, op, cpu.on_stack(stored));
    get!(cpu, op, cpu.check_target(rip));
    cpu.regs.set::<8>(Reg::RSP, at);
    cpu.continue_at(op.count, rip);
}

fn jump_to<const KIND: u8>(cpu: &mut Cpu, op: At) {
    let rip = if KIND == RM { get!(cpu, op, cpu.load::<8>(cpu.address(op))) } else { cpu.regs.get::<8>(op.to) };
    get!(cpu, op, cpu.check_target(rip));
    cpu.continue_at(op.count, rip);
}

fn ret(cpu: &mut Cpu, op: At) {
    let at = cpu.regs.get::<8>(Reg::RSP);
    let rip = get!(cpu, op, cpu.load::<8>(at));
    get!(cpu, op, cpu.check_target(rip));
    cpu.regs.set::<8>(Reg::RSP, at.wrapping_add(8).wrapping_add(op.value.get()));
    cpu.continue_at(op.count, rip);
}

impl Cpu {
    /// Raises #GP at the branch if its target is non-canonical.
    #[inline(always)]
    pub(crate) fn check_target(&mut self, rip: u64) -> Option<()> {
        if (rip as i64) << 16 >> 16 == rip as i64 { Some(()) } else { self.stop(Event::Raise(Exception::General(0))) }
    }
}

/// Final operation of a block that does not end with a branch.
pub(crate) fn end(cpu: &mut Cpu, op: At) {
    cpu.fall_through(op);
}

/// Handler that replaces an operation whose guest code was modified. Returns to the run loop, which decodes the code again.
pub(crate) fn stale(cpu: &mut Cpu, op: At) {
    cpu.rip = cpu.regs.get::<8>(Reg::PAGE).wrapping_add(u64::from(op.start));
    cpu.jumps.remove(cpu.rip);
}

/// Whether the operation is [`stale`].
pub(crate) fn is_stale(op: At) -> bool {
    std::ptr::fn_addr_eq(op.handler.get(), stale as Handler)
}

/// LOOP, LOOPE, LOOPNE or JRCXZ, selected by `MODE`. `SIZE` is the counter's size in bytes.
fn loop_while<const MODE: u8, const SIZE: u8>(cpu: &mut Cpu, op: At) {
    let mut count = cpu.regs.get::<SIZE>(Reg::RCX);
    if MODE != BY_ZERO {
        count = if SIZE == 4 { u64::from((count as u32).wrapping_sub(1)) } else { count.wrapping_sub(1) };
        cpu.regs.set::<SIZE>(Reg::RCX, count);
    }
    let taken = match MODE {
        BY_ZERO => count == 0,
        WHILE_EQUAL => count != 0 && cpu.flags.zero(),
        WHILE_UNEQUAL => count != 0 && !cpu.flags.zero(),
        _ => count != 0,
    };
    if taken { cpu.jump(op) } else { cpu.fall_through(op) }
}

const PLAIN: u8 = 0;
const WHILE_EQUAL: u8 = 1;
const WHILE_UNEQUAL: u8 = 2;
const BY_ZERO: u8 = 3;

/// Decodes a near branch and ends the block. Returns `None` for other instructions.
pub(crate) fn decode(decoded: &mut Decoded, instruction: &Instruction) -> Option<()> {
    let near = |op: Op| {
        let target = instruction.near_branch64();
        op.value.set(0);
        Op { displacement: target.wrapping_sub(instruction.next_ip()) as i32, ..op }
    };
    let code = instruction.code();
    let op = if code.is_jcc_short_or_near() {
        let condition = condition_of(instruction)?;
        decoded.join_comparison(condition);
        near(decoded.op(instruction, by_condition!(condition, jump_if)))
    } else if code.is_jmp_short_or_near() {
        near(decoded.op(instruction, jump))
    } else if code.is_call_near() {
        near(decoded.op(instruction, call))
    } else if code.is_jmp_near_indirect() || code.is_call_near_indirect() {
        let (op, _) = decoded.operands(instruction);
        let handler: Handler = match (instruction.op0_kind() == OpKind::Memory, code.is_call_near_indirect()) {
            (true, true) => call_to::<RM>,
            (false, true) => call_to::<RR>,
            (true, false) => jump_to::<RM>,
            (false, false) => jump_to::<RR>,
        };
        Op { handler: handler.into(), ..op }
    } else {
        match instruction.mnemonic() {
            Mnemonic::Ret => {
                let op = decoded.op(instruction, ret);
                op.value.set(if instruction.op_count() == 1 { u64::from(instruction.immediate16()) } else { 0 });
                op
            }
            Mnemonic::Loop => near(decoded.op(instruction, looping::<PLAIN>(instruction))),
            Mnemonic::Loope => near(decoded.op(instruction, looping::<WHILE_EQUAL>(instruction))),
            Mnemonic::Loopne => near(decoded.op(instruction, looping::<WHILE_UNEQUAL>(instruction))),
            Mnemonic::Jrcxz | Mnemonic::Jecxz => near(decoded.op(instruction, looping::<BY_ZERO>(instruction))),
            _ => return None,
        }
    };
    decoded.ends_with_direct_branch = instruction.op_count() == 1 && instruction.op0_kind() == OpKind::NearBranch64;
    decoded.end_with(op);
    Some(())
}

fn looping<const MODE: u8>(instruction: &Instruction) -> Handler {
    use iced_x86::Code;
    let is_narrow = matches!(
        instruction.code(),
        Code::Loop_rel8_64_ECX | Code::Loope_rel8_64_ECX | Code::Loopne_rel8_64_ECX | Code::Jecxz_rel8_64
    );
    if is_narrow { loop_while::<MODE, 4> } else { loop_while::<MODE, 8> }
}
