//! MMX instructions: 8-byte vectors in the x87 registers.

use iced_x86::{Instruction, Mnemonic, OpKind};

use super::vector::{REGISTER, operands, placed, second};
use super::vector_moves::{selected_address, selected_operands, store_bytes};
use super::{MR, RM, RR, rare};
use crate::cpu::Cpu;
use crate::cpu::decode::Decoded;
use crate::sys::code::{At, Handler, Op};
use crate::sys::imm8::{self, apply};
use crate::sys::mmx::{self, MmxOp, halves};
use crate::sys::vector::{self, Pair, signs, vector, words};

/// Reads the second operand: a register, or `SOURCE` bytes of memory.
fn read_source<const SOURCE: u8>(cpu: &mut Cpu, op: At) -> Option<u64> {
    if SOURCE == REGISTER { Some(cpu.fx.mmx(op.from.0)) } else { cpu.load::<SOURCE>(cpu.address(op)) }
}

/// Enters MMX mode and writes the destination register.
fn write_result(cpu: &mut Cpu, op: At, value: u64) -> Option<()> {
    cpu.fx.enter_mmx();
    cpu.fx.set_mmx(op.to.0, value);
    Some(())
}

/// Executes a two-operand MMX instruction. Not defined with the `rare!` macro, which does not support type parameters.
fn pair<I: MmxOp, const SOURCE: u8>(cpu: &mut Cpu, op: At) {
    #[inline(never)]
    fn body<I: MmxOp, const SOURCE: u8>(cpu: &mut Cpu, op: At) -> Option<()> {
        cpu.check_mmx()?;
        let b = read_source::<SOURCE>(cpu, op)?;
        write_result(cpu, op, I::apply(cpu.fx.mmx(op.to.0), b))
    }
    if body::<I, SOURCE>(cpu, op).is_none() {
        return cpu.leave_at(op);
    }
    op.next().run(cpu);
}

fn shift<I: MmxOp>(cpu: &mut Cpu, op: At) {
    #[inline(never)]
    fn body<I: MmxOp>(cpu: &mut Cpu, op: At) -> Option<()> {
        cpu.check_mmx()?;
        write_result(cpu, op, I::apply(cpu.fx.mmx(op.to.0), op.value.get()))
    }
    if body::<I>(cpu, op).is_none() {
        return cpu.leave_at(op);
    }
    op.next().run(cpu);
}

/// Conversion modes of `to_integers`.
const ROUND_SINGLES: u8 = 0;
const TRUNCATE_SINGLES: u8 = 1;
const ROUND_DOUBLES: u8 = 2;

rare! {
    /// MOVQ, MOVD and MOVDQ2Q to an MMX register.
    fn load<const SOURCE: u8>(cpu, op) {
        cpu.check_mmx()?;
        let value = read_source::<SOURCE>(cpu, op)?;
        write_result(cpu, op, value)
    }
    fn from_general<const SIZE: u8>(cpu, op) {
        cpu.check_mmx()?;
        let value = cpu.regs.get::<SIZE>(op.from);
        write_result(cpu, op, value)
    }
    fn from_vector(cpu, op) {
        cpu.check_mmx()?;
        let value = cpu.fx.part::<0>(op.from);
        write_result(cpu, op, value)
    }
    fn to_general<const SIZE: u8>(cpu, op) {
        cpu.check_mmx()?;
        let value = cpu.fx.mmx(op.from.0);
        cpu.fx.enter_mmx();
        cpu.regs.set::<SIZE>(op.to, value);
        Some(())
    }
    fn to_vector(cpu, op) {
        cpu.check_mmx()?;
        let value = cpu.fx.mmx(op.from.0);
        cpu.fx.enter_mmx();
        cpu.fx.set_vector(op.to, vector([value, 0]));
        Some(())
    }
    fn store<const SIZE: u8>(cpu, op) {
        cpu.check_mmx()?;
        let (at, value) = (cpu.address(op), cpu.fx.mmx(op.from.0));
        cpu.store::<SIZE>(op, at, value)?;
        cpu.fx.enter_mmx();
        Some(())
    }
    fn store_selected(cpu, op) {
        cpu.check_mmx()?;
        let at = selected_address(cpu, op);
        let selected = signs::<1>(vector([cpu.fx.mmx(op.from.0), 0]));
        store_bytes(cpu, op, at, selected, [cpu.fx.mmx(op.to.0), 0])?;
        cpu.fx.enter_mmx();
        Some(())
    }
    fn move_signs(cpu, op) {
        cpu.check_mmx()?;
        let mask = signs::<1>(vector([cpu.fx.mmx(op.from.0), 0]));
        cpu.fx.enter_mmx();
        cpu.regs.set::<8>(op.to, mask);
        Some(())
    }
    fn align<const SOURCE: u8>(cpu, op) {
        cpu.check_mmx()?;
        let b = read_source::<SOURCE>(cpu, op)?;
        let both = u128::from(cpu.fx.mmx(op.to.0)) << 64 | u128::from(b);
        write_result(cpu, op, both.checked_shr(8 * u32::from(op.detail)).unwrap_or(0) as u64)
    }
    fn shuffle<const SOURCE: u8>(cpu, op) {
        cpu.check_mmx()?;
        let b = vector([read_source::<SOURCE>(cpu, op)?, 0]);
        write_result(cpu, op, words(apply::<imm8::Pshuflw>(b, b, op.detail))[0])
    }
    /// Executes PEXTRW, which extracts a 16-bit word from an MMX register. The next handler executes its inverse, PINSRW.
    fn extract(cpu, op) {
        cpu.check_mmx()?;
        let value = cpu.fx.mmx(op.from.0) >> (16 * (op.detail & 3)) & 0xFFFF;
        cpu.fx.enter_mmx();
        cpu.regs.set::<8>(op.to, value);
        Some(())
    }
    fn insert<const MEMORY: bool>(cpu, op) {
        cpu.check_mmx()?;
        let value = if MEMORY { cpu.load::<2>(cpu.address(op))? } else { cpu.regs.get::<2>(op.from) };
        let shift = 16 * (op.detail & 3);
        write_result(cpu, op, cpu.fx.mmx(op.to.0) & !(0xFFFF << shift) | value << shift)
    }
    /// CVTPS2PI, CVTTPS2PI, CVTPD2PI and CVTTPD2PI.
    fn to_integers<const HOW: u8, const SOURCE: u8>(cpu, op) {
        cpu.check_mmx()?;
        let b = second::<SOURCE, false>(cpu, op)?;
        let low = vector([words(b)[0], 0]);
        let result = match HOW {
            ROUND_SINGLES => vector::Cvtps2dq::apply(low, low),
            TRUNCATE_SINGLES => vector::Cvttps2dq::apply(low, low),
            ROUND_DOUBLES => vector::Cvtpd2dq::apply(b, b),
            _ => vector::Cvttpd2dq::apply(b, b),
        };
        if cpu.fx.has_unmasked_exceptions() {
            cpu.collect_exceptions()?;
        }
        write_result(cpu, op, words(result)[0])
    }
    /// CVTPI2PS and CVTPI2PD. They enter MMX mode only if the source is an MMX register.
    fn from_integers<const DOUBLES: bool, const SOURCE: u8>(cpu, op) {
        if SOURCE == REGISTER {
            cpu.check_mmx()?;
        }
        let b = vector([read_source::<SOURCE>(cpu, op)?, 0]);
        let result = if DOUBLES {
            vector::Cvtdq2pd::apply(b, b)
        } else {
            vector([words(vector::Cvtdq2ps::apply(b, b))[0], cpu.fx.part::<8>(op.to)])
        };
        if cpu.fx.has_unmasked_exceptions() {
            cpu.collect_exceptions()?;
        }
        if SOURCE == REGISTER {
            cpu.fx.enter_mmx();
        }
        cpu.fx.set_vector(op.to, result);
        Some(())
    }
}

macro_rules! pick {
    ($($size:literal { $($name:ident)* })*) => {
        fn pair_of(mnemonic: Mnemonic, in_memory: bool) -> Option<Handler> {
            Some(match (mnemonic, in_memory) {
                $($(
                    (Mnemonic::$name, false) => pair::<mmx::$name, REGISTER>,
                    (Mnemonic::$name, true) => pair::<mmx::$name, $size>,
                )*)*
                _ => return None,
            })
        }
    };
}
halves!(pick);

fn shift_of(mnemonic: Mnemonic) -> Option<Handler> {
    Some(match mnemonic {
        Mnemonic::Psllw => shift::<mmx::Psllw>,
        Mnemonic::Pslld => shift::<mmx::Pslld>,
        Mnemonic::Psllq => shift::<mmx::Psllq>,
        Mnemonic::Psrlw => shift::<mmx::Psrlw>,
        Mnemonic::Psrld => shift::<mmx::Psrld>,
        Mnemonic::Psrlq => shift::<mmx::Psrlq>,
        Mnemonic::Psraw => shift::<mmx::Psraw>,
        Mnemonic::Psrad => shift::<mmx::Psrad>,
        _ => return None,
    })
}

/// Decodes instructions with an MMX register operand, and the memory forms of CVTPI2PS and CVTPI2PD.
pub(crate) fn decode(decoded: &mut Decoded, instruction: &Instruction) -> Option<()> {
    let is_register = |n| instruction.op_count() > n && instruction.op_kind(n) == OpKind::Register;
    let is_mm = |n| is_register(n) && instruction.op_register(n).is_mm();
    let is_xmm = |n| is_register(n) && instruction.op_register(n).is_xmm();
    let mnemonic = instruction.mnemonic();
    let kind = match (is_register(0), is_register(1)) {
        (true, true) => RR,
        (true, false) => RM,
        _ => MR,
    };
    macro_rules! either {
        ($size:literal, $handler:ident $(, $before:expr)*) => {
            if kind == RM { $handler::<$($before,)* $size> } else { $handler::<$($before,)* REGISTER> }
        };
    }
    let handler: Handler = match mnemonic {
        Mnemonic::Cvtpi2ps => either!(8, from_integers, false),
        Mnemonic::Cvtpi2pd => either!(8, from_integers, true),
        _ if !(0..instruction.op_count()).any(is_mm) => return None,
        Mnemonic::Cvtps2pi => either!(8, to_integers, ROUND_SINGLES),
        Mnemonic::Cvttps2pi => either!(8, to_integers, TRUNCATE_SINGLES),
        Mnemonic::Cvtpd2pi => either!(16, to_integers, ROUND_DOUBLES),
        Mnemonic::Cvttpd2pi => either!(16, to_integers, 3),
        Mnemonic::Movdq2q => from_vector,
        Mnemonic::Movq2dq => to_vector,
        Mnemonic::Movq | Mnemonic::Movntq => match kind {
            RR if is_mm(0) && is_mm(1) => load::<REGISTER>,
            RR if is_mm(0) => from_general::<8>,
            RR => to_general::<8>,
            RM => load::<8>,
            _ => store::<8>,
        },
        Mnemonic::Movd => match kind {
            RR if is_mm(0) => from_general::<4>,
            RR => to_general::<4>,
            RM => load::<4>,
            _ => store::<4>,
        },
        Mnemonic::Maskmovq => store_selected,
        Mnemonic::Pmovmskb => move_signs,
        Mnemonic::Palignr => either!(8, align),
        Mnemonic::Pshufw => either!(8, shuffle),
        Mnemonic::Pextrw => extract,
        Mnemonic::Pinsrw if kind == RM => insert::<true>,
        Mnemonic::Pinsrw => insert::<false>,
        _ if is_register(1) || kind == RM && instruction.op1_kind() == OpKind::Memory => pair_of(mnemonic, kind == RM)?,
        _ => shift_of(mnemonic)?,
    };
    let has_xmm = (0..instruction.op_count()).any(is_xmm);
    let op = if has_xmm { operands(decoded, instruction, handler) } else { placed(decoded, instruction, handler) };
    let last = instruction.op_count() - 1;
    let number = if instruction.op_kind(last) == OpKind::Immediate8 { instruction.immediate8() } else { 0 };
    op.value.set(u64::from(number));
    let op = Op { detail: number, ..op };
    decoded.push(if mnemonic == Mnemonic::Maskmovq { selected_operands(instruction, op) } else { op });
    Some(())
}
