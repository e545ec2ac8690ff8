//! Data movement: MOV, LEA, PUSH, POP, XCHG, CMOVcc, SETcc, and sign and zero extension.

use iced_x86::{Code, Instruction, Mnemonic, OpKind, Register};

use super::arithmetic::sign_extend;
use super::steps::{Load, Store, Sum};
use super::{MI, MR, RI, RM, RR, by_condition, by_kind, by_size, get, rare};
use crate::cpu::decode::{Decoded, Operands, bare, condition_of, place_of, segment_of};
use crate::cpu::{Cpu, Event, Exception};
use crate::instructions::{has_narrow_address, is_conditional_move};
use crate::sys::alu::Flags;
use crate::sys::code::{At, Handler, Op};
use crate::sys::regs::Reg;

/// The MOV forms that are not implemented as [steps](super::steps).
fn mov<const SIZE: u8, const KIND: u8>(cpu: &mut Cpu, op: At) {
    let value = if KIND == RM { get!(cpu, op, cpu.load::<SIZE>(cpu.address(op))) } else { cpu.source_of::<SIZE>(op) };
    if KIND == MR {
        let at = cpu.address(op);
        get!(cpu, op, cpu.store::<SIZE>(op, at, value));
    } else {
        cpu.regs.set::<SIZE>(op.to, value);
    }
    op.next().run(cpu);
}

/// MOVZX, MOVSX and MOVSXD.
fn extend<const TO: u8, const FROM: u8, const SIGNED: bool, const MEMORY: bool>(cpu: &mut Cpu, op: At) {
    let value = if MEMORY { get!(cpu, op, cpu.load::<FROM>(cpu.address(op))) } else { cpu.regs.get::<FROM>(op.from) };
    cpu.regs.set::<TO>(op.to, if SIGNED { sign_extend::<FROM>(value) as u64 } else { value });
    op.next().run(cpu);
}

fn narrow_lea(cpu: &mut Cpu, op: At) {
    let address = cpu.address(op);
    cpu.regs.set::<2>(op.to, address);
    op.next().run(cpu);
}

fn exchange<const SIZE: u8, const KIND: u8>(cpu: &mut Cpu, op: At) {
    let new = cpu.regs.get::<SIZE>(op.from);
    let old = if KIND == MR {
        // XCHG with memory is always locked.
        let at = cpu.address(op);
        get!(cpu, op, cpu.change::<SIZE, true, _>(op, at, |_| (new, ()))).0
    } else {
        let old = cpu.regs.get::<SIZE>(op.to);
        cpu.regs.set::<SIZE>(op.to, new);
        old
    };
    cpu.regs.set::<SIZE>(op.from, old);
    op.next().run(cpu);
}

fn push<const SIZE: u8, const MEMORY: bool>(cpu: &mut Cpu, op: At) {
    let value = if MEMORY { get!(cpu, op, cpu.load::<SIZE>(cpu.address(op))) } else { cpu.source_of::<SIZE>(op) };
    let at = cpu.regs.get::<8>(Reg::RSP).wrapping_sub(u64::from(SIZE));
    let stored = cpu.store::<SIZE>(op, at, value);
    get!(cpu, op, cpu.on_stack(stored));
    cpu.regs.set::<8>(Reg::RSP, at);
    op.next().run(cpu);
}

/// 16-bit POP and LEAVE. The value is read from the address in `base`.
fn narrow_pop(cpu: &mut Cpu, op: At) {
    let at = cpu.regs.get::<8>(op.base);
    let value = get!(cpu, op, cpu.load::<2>(at));
    cpu.regs.set::<8>(Reg::RSP, at.wrapping_add(2));
    cpu.regs.set::<2>(op.to, value);
    op.next().run(cpu);
}

rare! {
    /// POP to memory. The operation's `value` is added to the destination address.
    fn pop_to_memory<const SIZE: u8>(cpu, op) {
        let stack = cpu.regs.get::<8>(Reg::RSP);
        let value = cpu.load::<SIZE>(stack);
        let value = cpu.on_stack(value)?;
        let after = stack.wrapping_add(u64::from(SIZE));
        let at = cpu.address(op).wrapping_add(op.value.get());
        cpu.store::<SIZE>(op, at, value)?;
        cpu.regs.set::<8>(Reg::RSP, after);
        Some(())
    }
}

rare! {
    /// ENTER with its two immediates: bytes to reserve in `value`, nesting level in `detail`.
    fn enter<const SIZE: u8>(cpu, op) {
        let (level, size) = (u64::from(op.detail & 31), u64::from(SIZE));
        let stack = cpu.regs.get::<8>(Reg::RSP);
        let base = cpu.regs.get::<8>(Reg::RBP);
        let frame = stack.wrapping_sub(size);
        cpu.store::<SIZE>(op, frame, base)?;
        for index in 1..level {
            let outer = cpu.load::<SIZE>(base.wrapping_sub(size * index))?;
            cpu.store::<SIZE>(op, frame.wrapping_sub(size * index), outer)?;
        }
        if level > 0 {
            cpu.store::<SIZE>(op, frame.wrapping_sub(size * level), frame)?;
        }
        let top = frame.wrapping_sub(size * level).wrapping_sub(op.value.get());
        // Fault if the new top of the stack is not writable.
        cpu.check_writable(top, size)?;
        cpu.regs.set::<SIZE>(Reg::RBP, frame);
        cpu.regs.set::<8>(Reg::RSP, top);
        Some(())
    }
}

fn conditional_move<const CONDITION: u8, const MEMORY: bool>(cpu: &mut Cpu, op: At) {
    let holds = cpu.flags.is::<CONDITION>();
    // The source is read, and a 32-bit destination is zero-extended, even if the condition is false.
    match op.detail {
        2 => {
            let value = if MEMORY { get!(cpu, op, cpu.load::<2>(cpu.address(op))) } else { cpu.regs.get::<2>(op.from) };
            if holds {
                cpu.regs.set::<2>(op.to, value);
            }
        }
        4 => {
            let value = if MEMORY { get!(cpu, op, cpu.load::<4>(cpu.address(op))) } else { cpu.regs.get::<4>(op.from) };
            let value = if holds { value } else { cpu.regs.get::<4>(op.to) };
            cpu.regs.set::<4>(op.to, value);
        }
        _ => {
            let value = if MEMORY { get!(cpu, op, cpu.load::<8>(cpu.address(op))) } else { cpu.regs.get::<8>(op.from) };
            if holds {
                cpu.regs.set::<8>(op.to, value);
            }
        }
    }
    op.next().run(cpu);
}

fn set_if<const CONDITION: u8, const MEMORY: bool>(cpu: &mut Cpu, op: At) {
    let value = u64::from(cpu.flags.is::<CONDITION>());
    if MEMORY {
        let at = cpu.address(op);
        get!(cpu, op, cpu.store::<1>(op, at, value));
    } else {
        cpu.regs.set::<1>(op.to, value);
    }
    op.next().run(cpu);
}

/// Sign-extends the accumulator in place: CBW, CWDE or CDQE.
fn extend_accumulator<const TO: u8>(cpu: &mut Cpu, op: At) {
    let value = match TO {
        2 => sign_extend::<1>(cpu.regs.get::<1>(Reg::RAX)),
        4 => sign_extend::<2>(cpu.regs.get::<2>(Reg::RAX)),
        _ => sign_extend::<4>(cpu.regs.get::<4>(Reg::RAX)),
    };
    cpu.regs.set::<TO>(Reg::RAX, value as u64);
    op.next().run(cpu);
}

/// Fills DX, EDX or RDX with the sign bit of the accumulator: CWD, CDQ or CQO.
fn sign_of_accumulator<const SIZE: u8>(cpu: &mut Cpu, op: At) {
    let value = sign_extend::<SIZE>(cpu.regs.get::<SIZE>(Reg::RAX));
    cpu.regs.set::<SIZE>(Reg::RDX, (value >> 63) as u64);
    op.next().run(cpu);
}

fn swap_bytes<const SIZE: u8>(cpu: &mut Cpu, op: At) {
    let value = cpu.regs.get::<SIZE>(op.to);
    let swapped = match SIZE {
        8 => value.swap_bytes(),
        4 => u64::from((value as u32).swap_bytes()),
        // The result of a 16-bit BSWAP is undefined; real CPUs give 0.
        _ => 0,
    };
    cpu.regs.set::<SIZE>(op.to, swapped);
    op.next().run(cpu);
}

rare! {
    fn flags_to_ah(cpu, _op) {
        cpu.regs.set::<1>(AH, cpu.flags.to_rflags() & 0xD5 | 2);
        Some(())
    }
    fn ah_to_flags(cpu, _op) {
        let overflow = cpu.flags.to_rflags() & 0x800;
        cpu.flags = Flags::from_rflags(cpu.regs.get::<1>(AH) | overflow);
        Some(())
    }
    fn look_up(cpu, op) {
        let mut at = cpu.address(op).wrapping_add(cpu.regs.get::<1>(Reg::RAX));
        if op.detail != 0 {
            // Truncate the sum to 32 bits before adding the segment base.
            let segment = cpu.regs.get::<8>(op.to);
            at = segment.wrapping_add(at.wrapping_sub(segment) & 0xFFFF_FFFF);
        }
        let value = cpu.load::<1>(at)?;
        cpu.regs.set::<1>(Reg::RAX, value);
        Some(())
    }
}

const AH: Reg = Reg(1);

/// Builds a no-op, for hints and other instructions without effect.
fn nothing(instruction: &Instruction) -> Op {
    Sum::of_nothing(bare(instruction, undefined))
}

/// Number of PAUSE instructions after which a CPU offers its host CPU to other threads: about 10 microseconds of spinning.
const PAUSES_PER_YIELD: u32 = 128;

rare! {
    /// PAUSE marks a spin loop. The CPU that the guest waits for may need this host CPU to run.
    fn pause(cpu, _op) {
        cpu.pauses = cpu.pauses.wrapping_add(1);
        if cpu.pauses.is_multiple_of(PAUSES_PER_YIELD) && cpu.memory.code().is_multiprocessor() {
            std::thread::yield_now();
        }
        std::hint::spin_loop();
        Some(())
    }
    /// Guest fences map to a host fence.
    fn fence(_cpu, _op) {
        std::sync::atomic::fence(std::sync::atomic::Ordering::SeqCst);
        Some(())
    }
    fn undefined(cpu, _op) {
        cpu.stop(Event::Raise(Exception::Undefined))
    }
}

pub(crate) fn decode(decoded: &mut Decoded, instruction: &Instruction) -> Option<()> {
    if let Some(op) = by_condition_code(decoded, instruction) {
        decoded.push(op);
        return Some(());
    }
    let op = match instruction.mnemonic() {
        Mnemonic::Mov | Mnemonic::Movnti if is_general(instruction) => general_move(decoded, instruction),
        Mnemonic::Movzx => extension::<false>(decoded, instruction)?,
        Mnemonic::Movsx | Mnemonic::Movsxd => extension::<true>(decoded, instruction)?,
        Mnemonic::Lea => {
            let (op, operands) = decoded.lea(instruction);
            if operands.size == 2 { op.with(narrow_lea) } else { Sum::of_address(op, operands.size) }
        }
        Mnemonic::Xchg => {
            let (op, operands) = decoded.operands(instruction);
            // `xchg rax, [m]` is the same as `xchg [m], rax`.
            let (kind, from) = if operands.kind == RM { (MR, op.to) } else { (operands.kind, op.from) };
            Op { handler: by_kind!(kind, operands.size, exchange).into(), from, ..op }
        }
        Mnemonic::Push if instruction.op0_kind() != OpKind::Register || instruction.op0_register().is_gpr() => {
            let (op, operands) = decoded.operands(instruction);
            let size = instruction.stack_pointer_increment().unsigned_abs();
            let op = Op { from: op.to, ..op };
            if operands.kind == RI {
                op.value.set(instruction.immediate(0));
            }
            match (size, operands.kind) {
                (2, MR) => op.with(push::<2, true>),
                (2, _) => op.with(push::<2, false>),
                (_, MR) => op.with(push::<8, true>),
                _ => Store::on_stack(op),
            }
        }
        Mnemonic::Pop if instruction.op0_kind() != OpKind::Register || instruction.op0_register().is_gpr() => {
            let (moved, later) = after_pop(instruction);
            let (op, operands) = decoded.operands(&moved);
            op.value.set(later);
            match (instruction.stack_pointer_increment(), operands.kind) {
                (2, MR) => op.with(pop_to_memory::<2>),
                (_, MR) => op.with(pop_to_memory::<8>),
                (2, _) => op.with(narrow_pop),
                _ => Load::off_stack(op),
            }
        }
        Mnemonic::Leave => {
            let op = Op { base: Reg::RBP, to: Reg::RBP, ..decoded.op(instruction, narrow_pop) };
            if instruction.code() == Code::Leavew { op } else { Load::off_stack(op) }
        }
        Mnemonic::Enter => {
            let is_narrow = instruction.code() == Code::Enterw_imm16_imm8;
            let op = decoded.op(instruction, if is_narrow { enter::<2> } else { enter::<8> });
            op.value.set(u64::from(instruction.immediate16()));
            Op { detail: instruction.immediate8_2nd(), ..op }
        }
        Mnemonic::Cbw => decoded.op(instruction, extend_accumulator::<2>),
        Mnemonic::Cwde => decoded.op(instruction, extend_accumulator::<4>),
        Mnemonic::Cdqe => decoded.op(instruction, extend_accumulator::<8>),
        Mnemonic::Cwd => decoded.op(instruction, sign_of_accumulator::<2>),
        Mnemonic::Cdq => decoded.op(instruction, sign_of_accumulator::<4>),
        Mnemonic::Cqo => decoded.op(instruction, sign_of_accumulator::<8>),
        Mnemonic::Bswap => {
            let (op, operands) = decoded.operands(instruction);
            Op { handler: by_size!(operands.size, swap_bytes;).into(), ..op }
        }
        Mnemonic::Lahf => decoded.op(instruction, flags_to_ah),
        Mnemonic::Sahf => decoded.op(instruction, ah_to_flags),
        Mnemonic::Xlatb => {
            let detail = u8::from(has_narrow_address(instruction));
            Op { detail, to: segment_of(instruction), ..decoded.op(instruction, look_up) }
        }
        Mnemonic::Nop | Mnemonic::Endbr64 | Mnemonic::Endbr32 => nothing(instruction),
        Mnemonic::Prefetchnta
        | Mnemonic::Prefetcht0
        | Mnemonic::Prefetcht1
        | Mnemonic::Prefetcht2
        | Mnemonic::Prefetchw
        | Mnemonic::Prefetch
        | Mnemonic::Prefetchwt1
        // Newer CPUs have given these meanings to NOPs.
        | Mnemonic::Prefetchit0
        | Mnemonic::Prefetchit1
        | Mnemonic::Cldemote
        | Mnemonic::Reservednop
        | Mnemonic::Rdsspd
        | Mnemonic::Rdsspq => nothing(instruction),
        Mnemonic::Pause => decoded.op(instruction, pause),
        Mnemonic::Lfence | Mnemonic::Mfence | Mnemonic::Sfence => decoded.op(instruction, fence),
        Mnemonic::Ud0 | Mnemonic::Ud1 | Mnemonic::Ud2 | Mnemonic::INVALID => decoded.op(instruction, undefined),
        _ => return None,
    };
    decoded.push(op);
    Some(())
}

/// Returns whether all register operands are general-purpose registers.
fn is_general(instruction: &Instruction) -> bool {
    (0..instruction.op_count()).all(|n| instruction.op_kind(n) != OpKind::Register || instruction.op_register(n).is_gpr())
}

/// Adjusts POP to memory, whose address uses the stack pointer as it is after the pop. For ESP the increment goes into the
/// displacement, before truncation to 32 bits. For RSP it is returned separately: a displacement that overflowed 32 bits would
/// need an extra address operation, and the fault would no longer be #SS.
fn after_pop(instruction: &Instruction) -> (Instruction, u64) {
    let by = u64::from(instruction.stack_pointer_increment().unsigned_abs());
    let mut moved = *instruction;
    if instruction.memory_base() == Register::ESP {
        moved.set_memory_displacement64(instruction.memory_displacement64().wrapping_add(by));
    }
    (moved, if instruction.memory_base() == Register::RSP { by } else { 0 })
}

fn general_move(decoded: &mut Decoded, instruction: &Instruction) -> Op {
    let (op, Operands { size, kind }) = decoded.operands(instruction);
    match (kind, size) {
        (RR, 4 | 8) => Sum::of_register(op, size),
        (RI, 4 | 8) => Sum::of_immediate(op, size),
        (RM, 4 | 8) => Load::of(op, size),
        (MR | MI, 8) => Store::of(op),
        (RR | RI, 1) => op.with(mov::<1, RR>),
        (RR | RI, _) => op.with(mov::<2, RR>),
        (RM, 1) => op.with(mov::<1, RM>),
        (RM, _) => op.with(mov::<2, RM>),
        (_, 1) => op.with(mov::<1, MR>),
        (_, 2) => op.with(mov::<2, MR>),
        _ => op.with(mov::<4, MR>),
    }
}

fn extension<const SIGNED: bool>(decoded: &mut Decoded, instruction: &Instruction) -> Option<Op> {
    let (op, operands) = decoded.operands(instruction);
    let in_memory = operands.kind == RM;
    let from = if in_memory { instruction.memory_size().size() } else { instruction.op1_register().size() };
    if !SIGNED && operands.size >= 4 {
        return Some(if in_memory { Load::of(op, from as u8) } else { Sum::of_register(op, from as u8) });
    }
    let handler: Handler = match (operands.size, from, in_memory) {
        (2, 1, false) => extend::<2, 1, SIGNED, false>,
        (2, 1, true) => extend::<2, 1, SIGNED, true>,
        (2, 2, false) => extend::<2, 2, SIGNED, false>,
        (2, 2, true) => extend::<2, 2, SIGNED, true>,
        (4, 1, false) => extend::<4, 1, true, false>,
        (4, 1, true) => extend::<4, 1, true, true>,
        (4, 2, false) => extend::<4, 2, true, false>,
        (4, 2, true) => extend::<4, 2, true, true>,
        (4, 4, false) => extend::<4, 4, true, false>,
        (4, 4, true) => extend::<4, 4, true, true>,
        (8, 1, false) => extend::<8, 1, true, false>,
        (8, 1, true) => extend::<8, 1, true, true>,
        (8, 2, false) => extend::<8, 2, true, false>,
        (8, 2, true) => extend::<8, 2, true, true>,
        (8, 4, false) => extend::<8, 4, true, false>,
        (8, 4, true) => extend::<8, 4, true, true>,
        _ => return None,
    };
    let from = if in_memory { op.from } else { place_of(instruction.op1_register()) };
    Some(Op { handler: handler.into(), from, ..op })
}

fn by_condition_code(decoded: &mut Decoded, instruction: &Instruction) -> Option<Op> {
    let condition = condition_of(instruction)?;
    if is_conditional_move(instruction) {
        let (op, operands) = decoded.operands(instruction);
        let handler = if operands.kind == RM {
            by_condition!(condition, conditional_move, true)
        } else {
            by_condition!(condition, conditional_move, false)
        };
        return Some(Op { handler: handler.into(), detail: operands.size, ..op });
    }
    // Of the instructions with a condition code, only SETcc reaches this point: Jcc is decoded earlier.
    let (op, operands) = decoded.operands(instruction);
    let handler =
        if operands.kind == MR { by_condition!(condition, set_if, true) } else { by_condition!(condition, set_if, false) };
    Some(Op { handler: handler.into(), ..op })
}
