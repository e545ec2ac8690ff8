//! Shifts, rotates, bit tests and scans, POPCNT, CRC32.

use iced_x86::{Instruction, Mnemonic, OpKind};

use super::arithmetic::sign_extend;
use super::{MI, MR, RI, RM, RR, by_kind, get, rare};
use crate::cpu::Cpu;
use crate::cpu::decode::{Decoded, Operands, segment_of};
use crate::instructions::has_narrow_address;
use crate::sys::alu::{self, Flags};
use crate::sys::code::{At, Handler, Op};
use crate::sys::regs::Reg;

/// Shift and rotate operations, numbered as in the opcodes.
const ROL: u8 = 0;
const ROR: u8 = 1;
const RCL: u8 = 2;
const RCR: u8 = 3;
const SHL: u8 = 4;
const SHR: u8 = 5;
const SAR: u8 = 7;

#[inline(always)]
fn compute<const OP: u8, const SIZE: u8>(a: u64, count: u64, flags: Flags) -> (u64, Flags) {
    match OP {
        ROL => alu::rol::<SIZE>(a, count, flags),
        ROR => alu::ror::<SIZE>(a, count, flags),
        RCL => alu::rcl::<SIZE>(a, count, flags),
        RCR => alu::rcr::<SIZE>(a, count, flags),
        SHL => alu::shl::<SIZE>(a, count, flags),
        SHR => alu::shr::<SIZE>(a, count, flags),
        _ => alu::sar::<SIZE>(a, count, flags),
    }
}

/// Returns the shift count: the immediate in `value` for the operand forms RI and MI, or register CL for RR and MR.
#[inline(always)]
fn count<const KIND: u8>(cpu: &Cpu, op: At) -> u64 {
    if KIND == RI || KIND == MI { op.value.get() } else { cpu.regs.get::<1>(Reg::RCX) }
}

fn shift<const OP: u8, const SIZE: u8, const KIND: u8>(cpu: &mut Cpu, op: At) {
    let count = count::<KIND>(cpu, op);
    let before = cpu.flags;
    if KIND == MR || KIND == MI {
        let at = cpu.address(op);
        cpu.flags = get!(cpu, op, cpu.change::<SIZE, false, _>(op, at, |a| compute::<OP, SIZE>(a, count, before))).1;
    } else {
        let (result, flags) = compute::<OP, SIZE>(cpu.regs.get::<SIZE>(op.to), count, before);
        cpu.regs.set::<SIZE>(op.to, result);
        cpu.flags = flags;
    }
    op.next().run(cpu);
}

/// Executes the double-precision shift SHLD, or SHRD if `RIGHT`.
fn double_shift<const RIGHT: bool, const SIZE: u8, const KIND: u8>(cpu: &mut Cpu, op: At) {
    let count = count::<KIND>(cpu, op);
    let (before, more) = (cpu.flags, cpu.regs.get::<SIZE>(op.from));
    let compute = |a| {
        if RIGHT { alu::shrd::<SIZE>(a, more, count, before) } else { alu::shld::<SIZE>(a, more, count, before) }
    };
    if KIND == MR || KIND == MI {
        let at = cpu.address(op);
        cpu.flags = get!(cpu, op, cpu.change::<SIZE, false, _>(op, at, compute)).1;
    } else {
        let (result, flags) = compute(cpu.regs.get::<SIZE>(op.to));
        cpu.regs.set::<SIZE>(op.to, result);
        cpu.flags = flags;
    }
    op.next().run(cpu);
}

const BT: u8 = 0;
const BTS: u8 = 1;
const BTR: u8 = 2;

/// BT, BTS, BTR and BTC. A bit offset in a register can address memory outside the operand.
fn bit<const OP: u8, const SIZE: u8, const KIND: u8>(cpu: &mut Cpu, op: At) {
    let number = if KIND == RI || KIND == MI { op.value.get() } else { cpu.regs.get::<SIZE>(op.from) };
    let before = cpu.flags;
    let compute = |a| match OP {
        BT => alu::bt::<SIZE>(a, number, before),
        BTS => alu::bts::<SIZE>(a, number, before),
        BTR => alu::btr::<SIZE>(a, number, before),
        _ => alu::btc::<SIZE>(a, number, before),
    };
    if KIND == MR || KIND == MI {
        let bits = 8 * i64::from(SIZE);
        let beyond = if KIND == MR { sign_extend::<SIZE>(number).div_euclid(bits) * i64::from(SIZE) } else { 0 };
        let mut at = cpu.address(op).wrapping_add(beyond as u64);
        if KIND == MR && op.detail & NARROW != 0 {
            let segment = cpu.regs.get::<8>(op.to);
            at = segment.wrapping_add(at.wrapping_sub(segment) & 0xFFFF_FFFF);
        }
        cpu.flags = if OP == BT {
            let a = get!(cpu, op, cpu.load::<SIZE>(at));
            compute(a).1
        } else if op.detail & LOCKED != 0 {
            get!(cpu, op, cpu.change::<SIZE, true, _>(op, at, compute)).1
        } else {
            get!(cpu, op, cpu.change::<SIZE, false, _>(op, at, compute)).1
        };
    } else {
        let (result, flags) = compute(cpu.regs.get::<SIZE>(op.to));
        if OP != BT {
            cpu.regs.set::<SIZE>(op.to, result);
        }
        cpu.flags = flags;
    }
    op.next().run(cpu);
}

/// Flags in `detail` of a bit test: LOCK prefix, and 32-bit addressing (`to` then holds the segment base).
const LOCKED: u8 = 1;
const NARROW: u8 = 2;

/// BSF and BSR. If the source is 0, the destination is unchanged, including its upper half.
fn scan<const REVERSE: bool, const SIZE: u8, const KIND: u8>(cpu: &mut Cpu, op: At) {
    let b = if KIND == RM { get!(cpu, op, cpu.load::<SIZE>(cpu.address(op))) } else { cpu.regs.get::<SIZE>(op.from) };
    let (a, before) = (cpu.regs.get::<SIZE>(op.to), cpu.flags);
    let (result, flags) = if REVERSE { alu::bsr::<SIZE>(a, b, before) } else { alu::bsf::<SIZE>(a, b, before) };
    if !flags.zero() {
        cpu.regs.set::<SIZE>(op.to, result);
    }
    cpu.flags = flags;
    op.next().run(cpu);
}

fn count_ones<const SIZE: u8, const KIND: u8>(cpu: &mut Cpu, op: At) {
    let value = if KIND == RM { get!(cpu, op, cpu.load::<SIZE>(cpu.address(op))) } else { cpu.regs.get::<SIZE>(op.from) };
    cpu.regs.set::<SIZE>(op.to, u64::from(value.count_ones()));
    cpu.flags = Flags::only(false, value == 0, false);
    op.next().run(cpu);
}

rare! {
    /// SSE4.2 CRC32. `detail` is the source size, and `value` is 1 if the source is in memory.
    fn checksum(cpu, op) {
        let size = op.detail;
        let data = match (op.value.get(), size) {
            (0, 1) => cpu.regs.get::<1>(op.from),
            (0, 2) => cpu.regs.get::<2>(op.from),
            (0, 4) => cpu.regs.get::<4>(op.from),
            (0, _) => cpu.regs.get::<8>(op.from),
            (_, 1) => cpu.load::<1>(cpu.address(op))?,
            (_, 2) => cpu.load::<2>(cpu.address(op))?,
            (_, 4) => cpu.load::<4>(cpu.address(op))?,
            _ => cpu.load::<8>(cpu.address(op))?,
        };
        let mut crc = cpu.regs.get::<4>(op.to) as u32;
        for byte in &data.to_le_bytes()[..usize::from(size)] {
            crc ^= u32::from(*byte);
            for _ in 0..8 {
                crc = crc >> 1 ^ if crc & 1 == 1 { CASTAGNOLI } else { 0 };
            }
        }
        cpu.regs.set::<8>(op.to, u64::from(crc));
        Some(())
    }
}

/// The CRC-32C polynomial, bit-reflected.
const CASTAGNOLI: u32 = 0x82F6_3B78;

pub(crate) fn decode(decoded: &mut Decoded, instruction: &Instruction) -> Option<()> {
    let op = match instruction.mnemonic() {
        Mnemonic::Rol => decode_shift::<ROL>(decoded, instruction),
        Mnemonic::Ror => decode_shift::<ROR>(decoded, instruction),
        Mnemonic::Rcl => decode_shift::<RCL>(decoded, instruction),
        Mnemonic::Rcr => decode_shift::<RCR>(decoded, instruction),
        Mnemonic::Shl | Mnemonic::Sal => decode_shift::<SHL>(decoded, instruction),
        Mnemonic::Shr => decode_shift::<SHR>(decoded, instruction),
        Mnemonic::Sar => decode_shift::<SAR>(decoded, instruction),
        Mnemonic::Shld => decode_double_shift::<false>(decoded, instruction),
        Mnemonic::Shrd => decode_double_shift::<true>(decoded, instruction),
        Mnemonic::Bt => decode_bit_test::<BT>(decoded, instruction),
        Mnemonic::Bts => decode_bit_test::<BTS>(decoded, instruction),
        Mnemonic::Btr => decode_bit_test::<BTR>(decoded, instruction),
        Mnemonic::Btc => decode_bit_test::<3>(decoded, instruction),
        Mnemonic::Bsf => {
            let (op, Operands { size, kind }) = decoded.operands(instruction);
            Op { handler: by_kind!(kind, size, scan, false).into(), ..op }
        }
        Mnemonic::Bsr => {
            let (op, Operands { size, kind }) = decoded.operands(instruction);
            Op { handler: by_kind!(kind, size, scan, true).into(), ..op }
        }
        Mnemonic::Popcnt => {
            let (op, Operands { size, kind }) = decoded.operands(instruction);
            Op { handler: by_kind!(kind, size, count_ones).into(), ..op }
        }
        Mnemonic::Crc32 => {
            let (op, Operands { kind, .. }) = decoded.operands(instruction);
            op.value.set(u64::from(kind == RM));
            let size = if kind == RM { instruction.memory_size().size() } else { instruction.op1_register().size() };
            Op { handler: (checksum as Handler).into(), detail: size as u8, ..op }
        }
        _ => return None,
    };
    decoded.push(op);
    Some(())
}

fn decode_shift<const OP: u8>(decoded: &mut Decoded, instruction: &Instruction) -> Op {
    let (op, Operands { size, kind }) = decoded.operands(instruction);
    Op { handler: by_kind!(kind, size, shift, OP).into(), ..op }
}

fn decode_double_shift<const RIGHT: bool>(decoded: &mut Decoded, instruction: &Instruction) -> Op {
    let (op, Operands { size, kind }) = decoded.operands(instruction);
    let is_immediate = instruction.op2_kind() != OpKind::Register;
    if is_immediate {
        op.value.set(u64::from(instruction.immediate8()));
    }
    let kind = match (kind, is_immediate) {
        (RR, true) => RI,
        (MR, true) => MI,
        (kind, _) => kind,
    };
    Op { handler: by_kind!(kind, size, double_shift, RIGHT).into(), ..op }
}

fn decode_bit_test<const OP: u8>(decoded: &mut Decoded, instruction: &Instruction) -> Op {
    let (op, Operands { size, kind }) = decoded.operands(instruction);
    let is_narrow = kind == MR && has_narrow_address(instruction);
    let detail = if instruction.has_lock_prefix() { LOCKED } else { 0 } | if is_narrow { NARROW } else { 0 };
    let to = if is_narrow { segment_of(instruction) } else { op.to };
    Op { handler: by_kind!(kind, size, bit, OP).into(), detail, to, ..op }
}
