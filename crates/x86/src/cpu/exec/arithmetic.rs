//! Handlers for ADD, OR, ADC, SBB, AND, SUB, XOR, CMP, TEST, INC, DEC, NEG, NOT, multiplication and division, including their
//! LOCK forms.

use iced_x86::{Instruction, Mnemonic, OpKind};

use super::compare::Comparison;
use super::{MI, MR, RI, RM, RR, by_kind, by_size, get, rare};
use crate::cpu::decode::{Decoded, Operands};
use crate::cpu::{Cpu, Event, Exception};
use crate::sys::alu::{self, Flags};
use crate::sys::code::{At, Handler, Op};
use crate::sys::memory::Place;
use crate::sys::regs::Reg;

/// ALU operations, numbered as in the opcodes, plus TEST.
const ADD: u8 = 0;
const OR: u8 = 1;
const ADC: u8 = 2;
const SBB: u8 = 3;
const AND: u8 = 4;
const SUB: u8 = 5;
const XOR: u8 = 6;
pub(crate) const CMP: u8 = 7;
pub(crate) const TEST: u8 = 8;

/// The `detail` of an XADD or a compare-and-exchange that must be atomic.
const HAS_LOCK_PREFIX: u8 = 1;

#[inline(always)]
pub(crate) fn compute<const OP: u8, const SIZE: u8>(a: u64, b: u64, flags: Flags) -> (u64, Flags) {
    match OP {
        ADD => alu::add::<SIZE>(a, b),
        OR => alu::or::<SIZE>(a, b),
        ADC => alu::adc::<SIZE>(a, b, flags),
        SBB => alu::sbb::<SIZE>(a, b, flags),
        AND | TEST => alu::and::<SIZE>(a, b),
        XOR => alu::xor::<SIZE>(a, b),
        _ => alu::sub::<SIZE>(a, b),
    }
}

pub(crate) fn arithmetic<const OP: u8, const SIZE: u8, const KIND: u8>(cpu: &mut Cpu, op: At) {
    let b = if KIND == RM { get!(cpu, op, cpu.load::<SIZE>(cpu.address(op))) } else { cpu.source_of::<SIZE>(op) };
    if KIND == MR {
        let at = cpu.address(op);
        if OP == CMP || OP == TEST {
            let a = get!(cpu, op, cpu.load::<SIZE>(at));
            cpu.flags = compute::<OP, SIZE>(a, b, cpu.flags).1;
        } else if let Some(place) = cpu.tlb.find::<SIZE, true>(at) {
            let (result, flags) = compute::<OP, SIZE>(place.read::<SIZE>(), b, cpu.flags);
            place.write::<SIZE>(result);
            cpu.flags = flags;
        } else {
            let a = get!(cpu, op, cpu.load_to_store(at, SIZE));
            let (result, flags) = compute::<OP, SIZE>(a, b, cpu.flags);
            get!(cpu, op, cpu.store_slowly(op, at, result, SIZE));
            cpu.flags = flags;
        }
    } else {
        let (result, flags) = compute::<OP, SIZE>(cpu.regs.get::<SIZE>(op.to), b, cpu.flags);
        if OP != CMP && OP != TEST {
            cpu.regs.set::<SIZE>(op.to, result);
        }
        cpu.flags = flags;
    }
    op.next().run(cpu);
}

impl Cpu {
    /// Read-modify-write of memory, atomic if `LOCKED`. Returns the old value and the extra result of `change`.
    #[inline(always)]
    pub(crate) fn change<const SIZE: u8, const LOCKED: bool, T>(
        &mut self,
        op: At,
        at: u64,
        change: impl Fn(u64) -> (u64, T),
    ) -> Option<(u64, T)> {
        match self.tlb.find::<SIZE, true>(at) {
            Some(place) => Some(change_at::<SIZE, LOCKED, T>(place, change)),
            None => self.change_slowly::<SIZE, LOCKED, T>(op, at, change),
        }
    }

    /// Like [`Self::change`], atomic if the operation's `detail` is [`HAS_LOCK_PREFIX`]. Linux has no prefix on per-CPU data, and
    /// removes it from its spinlocks when it has one CPU.
    #[inline(always)]
    fn change_as_prefixed<const SIZE: u8, T>(&mut self, op: At, change: impl Fn(u64) -> (u64, T)) -> Option<(u64, T)> {
        let at = self.address(op);
        match self.tlb.find::<SIZE, true>(at) {
            Some(place) if op.detail == HAS_LOCK_PREFIX => Some(change_at::<SIZE, true, T>(place, change)),
            Some(place) => Some(change_at::<SIZE, false, T>(place, change)),
            None => self.change_slowly::<SIZE, true, T>(op, at, change),
        }
    }

    #[inline(always)]
    fn change_slowly<const SIZE: u8, const LOCKED: bool, T>(
        &mut self,
        op: At,
        at: u64,
        change: impl Fn(u64) -> (u64, T),
    ) -> Option<(u64, T)> {
        if LOCKED && let Some((place, physical)) = self.place_to_lock(at, SIZE)? {
            let changed = change_at::<SIZE, LOCKED, T>(place, change);
            self.wrote_to_code(op, physical, SIZE.into());
            return Some(changed);
        }
        if LOCKED && let Some(changed) = self.change_across_pages(op, at, SIZE, &change)? {
            return Some(changed);
        }

        // A locked access gets here only if it is MMIO.
        let old = self.load_to_store(at, SIZE)?;
        let (new, more) = change(old);
        self.store_slowly(op, at, new, SIZE)?;
        Some((old, more))
    }
}

#[inline(always)]
fn change_at<const SIZE: u8, const LOCKED: bool, T>(place: Place, change: impl Fn(u64) -> (u64, T)) -> (u64, T) {
    let mut old = place.read::<SIZE>();
    loop {
        let (new, more) = change(old);
        if !LOCKED {
            place.write::<SIZE>(new);
            return (old, more);
        }
        let found = place.exchange_if::<SIZE>(old, new);
        if found == old {
            return (old, more);
        }
        old = found;
    }
}

fn locked<const OP: u8, const SIZE: u8>(cpu: &mut Cpu, op: At) {
    let b = cpu.source_of::<SIZE>(op);
    let before = cpu.flags;
    let at = cpu.address(op);
    let (_, flags) = get!(cpu, op, cpu.change::<SIZE, true, _>(op, at, |a| compute::<OP, SIZE>(a, b, before)));
    cpu.flags = flags;
    op.next().run(cpu);
}

const INC: u8 = 0;
const DEC: u8 = 1;
const NEG: u8 = 2;
const NOT: u8 = 3;

#[inline(always)]
fn compute_one<const OP: u8, const SIZE: u8>(a: u64, flags: Flags) -> (u64, Flags) {
    match OP {
        INC => alu::inc::<SIZE>(a, flags),
        DEC => alu::dec::<SIZE>(a, flags),
        NEG => alu::neg::<SIZE>(a, flags),
        _ => (!a, flags),
    }
}

fn one_register<const OP: u8, const SIZE: u8>(cpu: &mut Cpu, op: At) {
    let (result, flags) = compute_one::<OP, SIZE>(cpu.regs.get::<SIZE>(op.to), cpu.flags);
    cpu.regs.set::<SIZE>(op.to, result);
    cpu.flags = flags;
    op.next().run(cpu);
}

fn one_in_memory<const OP: u8, const SIZE: u8, const LOCKED: bool>(cpu: &mut Cpu, op: At) {
    let before = cpu.flags;
    let at = cpu.address(op);
    let (_, flags) = get!(cpu, op, cpu.change::<SIZE, LOCKED, _>(op, at, |a| compute_one::<OP, SIZE>(a, before)));
    cpu.flags = flags;
    op.next().run(cpu);
}

/// Executes IMUL with two or three operands, and stores the truncated product in register `to`.
fn multiply<const SIZE: u8, const KIND: u8>(cpu: &mut Cpu, op: At) {
    let (a, b) = match KIND {
        RR => (cpu.regs.get::<SIZE>(op.to), cpu.regs.get::<SIZE>(op.from)),
        RI => (cpu.regs.get::<SIZE>(op.from), op.value.get()),
        RM => (get!(cpu, op, cpu.load::<SIZE>(cpu.address(op))), cpu.regs.get::<SIZE>(op.to)),
        _ => (get!(cpu, op, cpu.load::<SIZE>(cpu.address(op))), op.value.get()),
    };
    let (result, flags) = alu::imul::<SIZE>(a, b, cpu.flags);
    cpu.regs.set::<SIZE>(op.to, result);
    cpu.flags = flags;
    op.next().run(cpu);
}

fn operand<const SIZE: u8, const MEMORY: bool>(cpu: &mut Cpu, op: At) -> Option<u64> {
    if MEMORY { cpu.load::<SIZE>(cpu.address(op)) } else { Some(cpu.regs.get::<SIZE>(op.from)) }
}

/// MUL and IMUL with one operand.
fn multiply_wide<const SIGNED: bool, const SIZE: u8, const MEMORY: bool>(cpu: &mut Cpu, op: At) {
    let b = get!(cpu, op, operand::<SIZE, MEMORY>(cpu, op));
    let a = cpu.regs.get::<SIZE>(Reg::RAX);
    let (low, high, flags) = if SIGNED { alu::imul_wide::<SIZE>(a, b) } else { alu::mul_wide::<SIZE>(a, b) };
    if SIZE == 1 {
        cpu.regs.set::<2>(Reg::RAX, low);
    } else {
        cpu.regs.set::<SIZE>(Reg::RAX, low);
        cpu.regs.set::<SIZE>(Reg::RDX, high);
    }
    cpu.flags = flags;
    op.next().run(cpu);
}

/// DIV and IDIV. The flags are architecturally undefined afterwards, and are left unchanged.
fn divide<const SIGNED: bool, const SIZE: u8, const MEMORY: bool>(cpu: &mut Cpu, op: At) {
    let b = get!(cpu, op, operand::<SIZE, MEMORY>(cpu, op));
    let (low, high) = if SIZE == 1 {
        (cpu.regs.get::<1>(Reg::RAX), cpu.regs.get::<2>(Reg::RAX) >> 8)
    } else {
        (cpu.regs.get::<SIZE>(Reg::RAX), cpu.regs.get::<SIZE>(Reg::RDX))
    };
    let divided = if SIGNED { signed_division::<SIZE>(low, high, b) } else { unsigned_division::<SIZE>(low, high, b) };
    let Some((quotient, remainder)) = divided else {
        cpu.event = Event::Raise(Exception::Divide);
        return cpu.leave_at(op);
    };
    if SIZE == 1 {
        cpu.regs.set::<2>(Reg::RAX, quotient & 0xFF | (remainder & 0xFF) << 8);
    } else {
        cpu.regs.set::<SIZE>(Reg::RAX, quotient);
        cpu.regs.set::<SIZE>(Reg::RDX, remainder);
    }
    op.next().run(cpu);
}

#[inline(always)]
fn unsigned_division<const SIZE: u8>(low: u64, high: u64, b: u64) -> Option<(u64, u64)> {
    if high >= b {
        // The quotient overflows, or `b` is 0.
        return None;
    }
    if SIZE == 8 && high != 0 {
        let a = u128::from(high) << 64 | u128::from(low);
        return Some(((a / u128::from(b)) as u64, (a % u128::from(b)) as u64));
    }
    let a = if SIZE == 8 { low } else { high << (8 * u32::from(SIZE)) | low };
    Some((a / b, a % b))
}

#[inline(always)]
fn signed_division<const SIZE: u8>(low: u64, high: u64, b: u64) -> Option<(u64, u64)> {
    let b = sign_extend::<SIZE>(b);
    if b == 0 {
        return None;
    }
    if SIZE == 8 {
        if high == ((low as i64) >> 63) as u64 {
            return Some(((low as i64).checked_div(b)? as u64, (low as i64).wrapping_rem(b) as u64));
        }
        let a = (u128::from(high) << 64 | u128::from(low)) as i128;
        let quotient = a.checked_div(i128::from(b))?;
        return Some((i64::try_from(quotient).ok()? as u64, (a % i128::from(b)) as u64));
    }
    let bits = 8 * u32::from(SIZE);
    let a = match SIZE {
        4 => (high << 32 | low) as i64,
        2 => i64::from((high << 16 | low) as u32 as i32),
        _ => i64::from((high << 8 | low) as u16 as i16),
    };
    let (quotient, remainder) = (a.checked_div(b)?, a.wrapping_rem(b));
    let limit = 1i64 << (bits - 1);
    (-limit..limit).contains(&quotient).then_some((quotient as u64, remainder as u64))
}

#[inline(always)]
pub(crate) fn sign_extend<const SIZE: u8>(value: u64) -> i64 {
    match SIZE {
        1 => i64::from(value as u8 as i8),
        2 => i64::from(value as u16 as i16),
        4 => i64::from(value as u32 as i32),
        _ => value as i64,
    }
}

/// XADD, with a register or memory destination.
fn exchange_and_add<const SIZE: u8, const KIND: u8>(cpu: &mut Cpu, op: At) {
    let b = cpu.regs.get::<SIZE>(op.from);
    let (old, flags) = if KIND == MR {
        get!(cpu, op, cpu.change_as_prefixed::<SIZE, _>(op, |a| alu::add::<SIZE>(a, b)))
    } else {
        let a = cpu.regs.get::<SIZE>(op.to);
        (a, alu::add::<SIZE>(a, b).1)
    };
    cpu.regs.set::<SIZE>(op.from, old);
    if KIND != MR {
        cpu.regs.set::<SIZE>(op.to, old.wrapping_add(b));
    }
    cpu.flags = flags;
    op.next().run(cpu);
}

/// CMPXCHG, with a register or memory destination.
fn compare_and_exchange<const SIZE: u8, const KIND: u8>(cpu: &mut Cpu, op: At) {
    let (expected, new) = (cpu.regs.get::<SIZE>(Reg::RAX), cpu.regs.get::<SIZE>(op.from));
    let found = if KIND == MR {
        get!(cpu, op, cpu.change_as_prefixed::<SIZE, _>(op, |a| (if a == expected { new } else { a }, ()))).0
    } else {
        cpu.regs.get::<SIZE>(op.to)
    };
    cpu.flags = alu::sub::<SIZE>(expected, found).1;
    if found != expected {
        cpu.regs.set::<SIZE>(Reg::RAX, found);
    } else if KIND != MR {
        cpu.regs.set::<SIZE>(op.to, new);
    }
    op.next().run(cpu);
}

rare! {
    /// CMPXCHG8B and CMPXCHG16B.
    fn compare_and_exchange_pair<const SIZE: u8>(cpu, op) {
        let at = cpu.address(op);
        let expected = [cpu.regs.get::<SIZE>(Reg::RAX), cpu.regs.get::<SIZE>(Reg::RDX)];
        let new = [cpu.regs.get::<SIZE>(Reg::RBX), cpu.regs.get::<SIZE>(Reg::RCX)];
        let found = if SIZE == 4 {
            let (expected, new) = (expected[0] | expected[1] << 32, new[0] | new[1] << 32);
            let found = cpu.change::<8, true, _>(op, at, |a| (if a == expected { new } else { a }, ()))?.0;
            [found & 0xFFFF_FFFF, found >> 32]
        } else {
            if at & 15 != 0 {
                return cpu.stop(Event::Raise(Exception::General(0)));
            }
            if let Some(place) = cpu.tlb.find::<16, true>(at) {
                if op.detail == HAS_LOCK_PREFIX {
                    place.exchange_if_wide(expected, new)
                } else {
                    let found = place.read_wide();
                    place.write_wide(if found == expected { new } else { found });
                    found
                }
            } else if let Some((place, physical)) = cpu.place_to_lock(at, 16)? {
                let found = place.exchange_if_wide(expected, new);
                cpu.wrote_to_code(op, physical, 16);
                found
            } else {
                let found = [cpu.load_to_store(at, 8)?, cpu.load_to_store(at + 8, 8)?];
                cpu.store_wide(op, at, if found == expected { new } else { found })?;
                found
            }
        };
        let same = found == expected;
        if !same {
            cpu.regs.set::<SIZE>(Reg::RAX, found[0]);
            cpu.regs.set::<SIZE>(Reg::RDX, found[1]);
        }
        cpu.flags = cpu.flags.with_zero(same);
        Some(())
    }
}

pub(crate) fn decode(decoded: &mut Decoded, instruction: &Instruction) -> Option<()> {
    let detail = if instruction.has_lock_prefix() { HAS_LOCK_PREFIX } else { 0 };
    let op = match instruction.mnemonic() {
        Mnemonic::Add => two::<ADD>(decoded, instruction),
        Mnemonic::Or => two::<OR>(decoded, instruction),
        Mnemonic::Adc => two::<ADC>(decoded, instruction),
        Mnemonic::Sbb => two::<SBB>(decoded, instruction),
        Mnemonic::And => two::<AND>(decoded, instruction),
        Mnemonic::Sub => two::<SUB>(decoded, instruction),
        Mnemonic::Xor => two::<XOR>(decoded, instruction),
        Mnemonic::Cmp => two::<CMP>(decoded, instruction),
        Mnemonic::Test => two::<TEST>(decoded, instruction),
        Mnemonic::Inc => one::<INC>(decoded, instruction),
        Mnemonic::Dec => one::<DEC>(decoded, instruction),
        Mnemonic::Neg => one::<NEG>(decoded, instruction),
        Mnemonic::Not => one::<NOT>(decoded, instruction),
        Mnemonic::Imul if instruction.op_count() > 1 => {
            let (op, operands) = decoded.operands(instruction);
            // In the three-operand form, the factors are the source (register `from` or memory) and the immediate.
            let kind = match (operands.kind, instruction.op_count()) {
                (RM, 3) => MI,
                (RR, 3) => RI,
                (kind, _) => kind,
            };
            let value = if instruction.op_count() == 3 { instruction.immediate(2) } else { 0 };
            op.value.set(value);
            Op { handler: by_kind!(kind, operands.size, multiply).into(), ..op }
        }
        Mnemonic::Mul => wide::<false, true>(decoded, instruction),
        Mnemonic::Imul => wide::<true, true>(decoded, instruction),
        Mnemonic::Div => wide::<false, false>(decoded, instruction),
        Mnemonic::Idiv => wide::<true, false>(decoded, instruction),
        Mnemonic::Xadd => {
            let (op, operands) = decoded.operands(instruction);
            Op { handler: by_kind!(operands.kind, operands.size, exchange_and_add).into(), detail, ..op }
        }
        Mnemonic::Cmpxchg => {
            let (op, operands) = decoded.operands(instruction);
            Op { handler: by_kind!(operands.kind, operands.size, compare_and_exchange).into(), detail, ..op }
        }
        Mnemonic::Cmpxchg8b => decoded.op(instruction, compare_and_exchange_pair::<4>),
        Mnemonic::Cmpxchg16b => Op { detail, ..decoded.op(instruction, compare_and_exchange_pair::<8>) },
        _ => return None,
    };
    decoded.push(op);
    Some(())
}

fn two<const OP: u8>(decoded: &mut Decoded, instruction: &Instruction) -> Op {
    let (op, Operands { size, kind }) = decoded.operands(instruction);
    let (kind, handler) = match kind {
        RR | RI => (RR, by_size!(size, arithmetic, OP; RR)),
        RM => (RM, by_size!(size, arithmetic, OP; RM)),
        _ if instruction.has_lock_prefix() => (MR, by_size!(size, locked, OP;)),
        _ => (MR, by_size!(size, arithmetic, OP; MR)),
    };
    if OP == CMP || OP == TEST {
        decoded.comparison = Some(Comparison { op: OP, size, kind });
    }
    Op { handler: handler.into(), ..op }
}

fn one<const OP: u8>(decoded: &mut Decoded, instruction: &Instruction) -> Op {
    let (op, operands) = decoded.operands(instruction);
    let handler = match (instruction.op0_kind(), instruction.has_lock_prefix()) {
        (OpKind::Memory, true) => by_size!(operands.size, one_in_memory, OP; true),
        (OpKind::Memory, false) => by_size!(operands.size, one_in_memory, OP; false),
        _ => by_size!(operands.size, one_register, OP;),
    };
    Op { handler: handler.into(), ..op }
}

fn wide<const SIGNED: bool, const MULTIPLY: bool>(decoded: &mut Decoded, instruction: &Instruction) -> Op {
    let (op, operands) = decoded.operands(instruction);
    let handler: Handler = match (instruction.op0_kind() == OpKind::Memory, MULTIPLY) {
        (true, true) => by_size!(operands.size, multiply_wide, SIGNED; true),
        (false, true) => by_size!(operands.size, multiply_wide, SIGNED; false),
        (true, false) => by_size!(operands.size, divide, SIGNED; true),
        (false, false) => by_size!(operands.size, divide, SIGNED; false),
    };
    Op { handler: handler.into(), from: op.to, ..op }
}
