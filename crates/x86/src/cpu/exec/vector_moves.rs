//! Moves to, from and between XMM registers.

use iced_x86::{Instruction, Mnemonic, OpKind, Register};

use super::vector::{computation, operands, register};
use super::{MR, RM, RR, get, rare};
use crate::cpu::decode::Decoded;
use crate::cpu::{Cpu, Event, Exception};
use crate::sys::code::{At, Handler, Op};
use crate::sys::float::Fx;
use crate::sys::regs::Reg;
use crate::sys::vector::{signs, vector, words};

computation! {
    fn whole<const KIND: u8, const ALIGNED: bool>(cpu, op) if false; {
        if KIND == MR {
            let at = cpu.address(op);
            if ALIGNED && at & 15 != 0 {
                return if QUICK { None } else { cpu.misaligned() };
            }
            return cpu.write_vector::<QUICK>(op, at, cpu.fx.vector(op.from));
        }
        let value = match KIND {
            RR => cpu.fx.vector(op.from),
            _ if ALIGNED => cpu.read_aligned::<QUICK>(cpu.address(op))?,
            _ => cpu.read_vector::<QUICK>(cpu.address(op))?,
        };
        cpu.fx.set_vector(op.to, value);
        Some(())
    }
    /// MOVD, MOVQ, MOVSS and MOVSD from memory: loads the low part and zeroes the rest.
    fn low_from_memory<const SIZE: u8>(cpu, op) if false; {
        let value = cpu.read::<SIZE, QUICK>(cpu.address(op))?;
        cpu.fx.set_vector(op.to, vector([value, 0]));
        Some(())
    }
    fn part_from_memory<const TO: usize>(cpu, op) if false; {
        let value = cpu.read::<8, QUICK>(cpu.address(op))?;
        cpu.fx.set_part::<TO, 8>(op.to, value);
        Some(())
    }
    fn part_to_memory<const FROM: usize, const SIZE: u8>(cpu, op) if false; {
        cpu.write::<SIZE, QUICK>(op, cpu.address(op), cpu.fx.part::<FROM>(op.from))
    }
}

fn low_from_general<const SIZE: u8>(cpu: &mut Cpu, op: At) {
    let value = cpu.regs.get::<SIZE>(op.from);
    cpu.fx.set_vector(op.to, vector([value, 0]));
    op.next().run(cpu);
}

fn low_to_general<const SIZE: u8>(cpu: &mut Cpu, op: At) {
    let value = cpu.fx.part::<0>(op.from);
    cpu.regs.set::<SIZE>(op.to, value);
    op.next().run(cpu);
}

/// MOVQ between registers.
fn low_alone(cpu: &mut Cpu, op: At) {
    let value = cpu.fx.part::<0>(op.from);
    cpu.fx.set_vector(op.to, vector([value, 0]));
    op.next().run(cpu);
}

/// Copies part of one register into another and preserves the rest.
fn part<const TO: usize, const FROM: usize, const SIZE: u8>(cpu: &mut Cpu, op: At) {
    let value = cpu.fx.part::<FROM>(op.from);
    cpu.fx.set_part::<TO, SIZE>(op.to, value);
    op.next().run(cpu);
}

fn move_signs<const SIZE: u8>(cpu: &mut Cpu, op: At) {
    let mask = signs::<SIZE>(cpu.fx.vector(op.from));
    cpu.regs.set::<8>(op.to, mask);
    op.next().run(cpu);
}

/// PEXTRB to PEXTRQ and EXTRACTPS. `value` is the element's bit offset.
fn extract<const SIZE: u8, const MEMORY: bool>(cpu: &mut Cpu, op: At) {
    let bits = op.value.get() as u32;
    let half = if bits & 64 == 0 { cpu.fx.part::<0>(op.from) } else { cpu.fx.part::<8>(op.from) };
    let value = half >> (bits & 63) & (u64::MAX >> (64 - 8 * u32::from(SIZE)));
    if MEMORY {
        let at = cpu.address(op);
        get!(cpu, op, cpu.store::<SIZE>(op, at, value));
    } else {
        cpu.regs.set::<8>(op.to, value);
    }
    op.next().run(cpu);
}

/// PINSRB to PINSRQ.
fn insert<const SIZE: u8, const MEMORY: bool>(cpu: &mut Cpu, op: At) {
    let value = if MEMORY { get!(cpu, op, cpu.load::<SIZE>(cpu.address(op))) } else { cpu.regs.get::<SIZE>(op.from) };
    let bits = op.value.get() as u32;
    let mut halves = words(cpu.fx.vector(op.to));
    let half = &mut halves[(bits >> 6) as usize & 1];
    let mask = (u64::MAX >> (64 - 8 * u32::from(SIZE))) << (bits & 63);
    *half = *half & !mask | value << (bits & 63);
    cpu.fx.set_vector(op.to, vector(halves));
    op.next().run(cpu);
}

rare! {
    fn load_control(cpu, op) {
        let control = cpu.load::<4>(cpu.address(op))? as u32;
        if !Fx::is_known(control) {
            return cpu.stop(Event::Raise(Exception::General(0)));
        }
        cpu.fx.set_control(control);
        Some(())
    }
    fn store_control(cpu, op) {
        let (at, control) = (cpu.address(op), cpu.fx.control());
        cpu.store::<4>(op, at, u64::from(control))
    }
    /// MASKMOVDQU: stores the bytes whose sign bit is set in the mask operand.
    fn store_selected(cpu, op) {
        let at = selected_address(cpu, op);
        let selected = signs::<1>(cpu.fx.vector(op.from));
        let bytes = words(cpu.fx.vector(op.to));
        store_bytes(cpu, op, at, selected, bytes)
    }
}

/// Returns the destination of a masked move: RDI, or EDI if `detail` is set, plus the segment base in `index`.
pub(crate) fn selected_address(cpu: &Cpu, op: At) -> u64 {
    let at = if op.detail == 0 { cpu.regs.get::<8>(Reg::RDI) } else { cpu.regs.get::<4>(Reg::RDI) };
    at.wrapping_add(cpu.regs.get::<8>(op.index))
}

/// Fills in the operands of the masked stores MASKMOVDQU and MASKMOVQ.
pub(crate) fn selected_operands(instruction: &Instruction, op: Op) -> Op {
    let index = match instruction.segment_prefix() {
        Register::FS => Reg::FS,
        Register::GS => Reg::GS,
        _ => Reg::ZERO,
    };
    let (to, from) = (register(instruction.op1_register()), register(instruction.op2_register()));
    Op { to, from, index, detail: u8::from(instruction.op0_kind() == OpKind::MemorySegEDI), ..op }
}

/// Stores the bytes chosen by the mask `selected`. If any of them would fault, none is stored.
pub(crate) fn store_bytes(cpu: &mut Cpu, op: At, at: u64, selected: u64, bytes: [u64; 2]) -> Option<()> {
    let selected = || (0..16u64).filter(|index| selected >> index & 1 == 1);
    for edge in [selected().next(), selected().next_back()].into_iter().flatten() {
        cpu.check_writable(at.wrapping_add(edge), 1)?;
    }
    for index in selected() {
        let byte = bytes[(index >> 3) as usize] >> (8 * (index & 7)) & 0xFF;
        cpu.store::<1>(op, at.wrapping_add(index), byte)?;
    }
    Some(())
}

pub(crate) fn decode(decoded: &mut Decoded, instruction: &Instruction) -> Option<()> {
    let is_register = |n| instruction.op_count() > n && instruction.op_kind(n) == OpKind::Register;
    let is_vector = |n| is_register(n) && instruction.op_register(n).is_xmm();
    let kind = match (is_register(0), is_register(1)) {
        (true, true) => RR,
        (true, false) => RM,
        _ => MR,
    };
    let handler: Handler = match instruction.mnemonic() {
        Mnemonic::Movaps
        | Mnemonic::Movapd
        | Mnemonic::Movdqa
        | Mnemonic::Movntps
        | Mnemonic::Movntpd
        | Mnemonic::Movntdq
        | Mnemonic::Movntdqa => match kind {
            RR => whole::<RR, true>,
            RM => whole::<RM, true>,
            _ => whole::<MR, true>,
        },
        Mnemonic::Movups | Mnemonic::Movupd | Mnemonic::Movdqu | Mnemonic::Lddqu => match kind {
            RR => whole::<RR, false>,
            RM => whole::<RM, false>,
            _ => whole::<MR, false>,
        },
        Mnemonic::Movd => match kind {
            RR if is_vector(0) => low_from_general::<4>,
            RR => low_to_general::<4>,
            RM => low_from_memory::<4>,
            _ => part_to_memory::<0, 4>,
        },
        Mnemonic::Movq => match kind {
            RR if is_vector(0) && is_vector(1) => low_alone,
            RR if is_vector(0) => low_from_general::<8>,
            RR => low_to_general::<8>,
            RM => low_from_memory::<8>,
            _ => part_to_memory::<0, 8>,
        },
        Mnemonic::Movss => match kind {
            RR => part::<0, 0, 4>,
            RM => low_from_memory::<4>,
            _ => part_to_memory::<0, 4>,
        },
        // Match the SSE MOVSD, not the string instruction of the same name.
        Mnemonic::Movsd if is_vector(0) || is_vector(1) => match kind {
            RR => part::<0, 0, 8>,
            RM => low_from_memory::<8>,
            _ => part_to_memory::<0, 8>,
        },
        Mnemonic::Movlps | Mnemonic::Movlpd => match kind {
            RM => part_from_memory::<0>,
            _ => part_to_memory::<0, 8>,
        },
        Mnemonic::Movhps | Mnemonic::Movhpd => match kind {
            RM => part_from_memory::<8>,
            _ => part_to_memory::<8, 8>,
        },
        Mnemonic::Movhlps => part::<0, 8, 8>,
        Mnemonic::Movlhps => part::<8, 0, 8>,
        Mnemonic::Pmovmskb => move_signs::<1>,
        Mnemonic::Movmskps => move_signs::<4>,
        Mnemonic::Movmskpd => move_signs::<8>,
        Mnemonic::Ldmxcsr => load_control,
        Mnemonic::Stmxcsr => store_control,
        Mnemonic::Maskmovdqu => {
            let op = operands(decoded, instruction, store_selected);
            decoded.push(selected_operands(instruction, op));
            return Some(());
        }
        _ => return element(decoded, instruction),
    };
    let op = operands(decoded, instruction, handler);
    decoded.push(op);
    Some(())
}

/// Decodes the instructions that extract or insert one vector element: PEXTRx and PINSRx.
fn element(decoded: &mut Decoded, instruction: &Instruction) -> Option<()> {
    let in_memory = instruction.op_count() == 3 && (0..2).any(|n| instruction.op_kind(n) == OpKind::Memory);
    let (size, handler): (u8, Handler) = match (instruction.mnemonic(), in_memory) {
        (Mnemonic::Pextrb, false) => (1, extract::<1, false>),
        (Mnemonic::Pextrb, true) => (1, extract::<1, true>),
        (Mnemonic::Pextrw, false) => (2, extract::<2, false>),
        (Mnemonic::Pextrw, true) => (2, extract::<2, true>),
        (Mnemonic::Pextrd | Mnemonic::Extractps, false) => (4, extract::<4, false>),
        (Mnemonic::Pextrd | Mnemonic::Extractps, true) => (4, extract::<4, true>),
        (Mnemonic::Pextrq, false) => (8, extract::<8, false>),
        (Mnemonic::Pextrq, true) => (8, extract::<8, true>),
        (Mnemonic::Pinsrb, false) => (1, insert::<1, false>),
        (Mnemonic::Pinsrb, true) => (1, insert::<1, true>),
        (Mnemonic::Pinsrw, false) => (2, insert::<2, false>),
        (Mnemonic::Pinsrw, true) => (2, insert::<2, true>),
        (Mnemonic::Pinsrd, false) => (4, insert::<4, false>),
        (Mnemonic::Pinsrd, true) => (4, insert::<4, true>),
        (Mnemonic::Pinsrq, false) => (8, insert::<8, false>),
        (Mnemonic::Pinsrq, true) => (8, insert::<8, true>),
        _ => return None,
    };
    let op = operands(decoded, instruction, handler);
    op.value.set(u64::from((instruction.immediate8() & (16 / size - 1)) * size * 8));
    decoded.push(op);
    Some(())
}
