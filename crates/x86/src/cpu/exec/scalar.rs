//! SSE instructions that involve an immediate, a general-purpose register or RFLAGS.

use iced_x86::{Code, Instruction, Mnemonic, OpKind};

use super::rare;
use super::vector::{REGISTER, computation, operands, second};
use crate::cpu::decode::Decoded;
use crate::sys::code::Handler;
use crate::sys::imm8::{self, WithImmediate, apply, compare_strings, imm8};
use crate::sys::regs::Reg;
use crate::sys::scalar;

/// Identifiers of the comparison instructions that write RFLAGS.
const UCOMISS: u8 = 0;
const UCOMISD: u8 = 1;
const COMISS: u8 = 2;
const COMISD: u8 = 3;
const PTEST: u8 = 4;

computation! {
    fn with_immediate<[I: WithImmediate] const SOURCE: u8>(cpu, op) if I::FLOATS; {
        let b = second::<SOURCE, QUICK>(cpu, op)?;
        let result = apply::<I>(cpu.fx.vector(op.to), b, op.detail);
        cpu.fx.set_vector(op.to, result);
        Some(())
    }
    fn compare<const OP: u8, const SOURCE: u8>(cpu, op) if OP != PTEST; {
        let b = second::<SOURCE, QUICK>(cpu, op)?;
        let a = cpu.fx.vector(op.to);
        cpu.flags = match OP {
            UCOMISS => scalar::ucomiss(a, b),
            UCOMISD => scalar::ucomisd(a, b),
            COMISS => scalar::comiss(a, b),
            COMISD => scalar::comisd(a, b),
            _ => scalar::ptest(a, b),
        };
        Some(())
    }
    /// PBLENDVB, BLENDVPS and BLENDVPD, whose mask is in XMM0.
    fn blend<const SIZE: u8, const SOURCE: u8>(cpu, op) if false; {
        let b = second::<SOURCE, QUICK>(cpu, op)?;
        let result = scalar::blend::<SIZE>(cpu.fx.vector(op.to), b, cpu.fx.vector(Reg(0)));
        cpu.fx.set_vector(op.to, result);
        Some(())
    }
    /// CVTSS2SI, CVTSD2SI and their truncating forms. `FROM` and `TO` are the sizes in bytes of the float and the integer, and
    /// `SOURCE` selects a register or memory source.
    fn to_integer<const FROM: u8, const TO: u8, const TRUNCATES: bool, const SOURCE: u8>(cpu, op) if true; {
        let b = second::<SOURCE, QUICK>(cpu, op)?;
        let result = match (FROM, TO, TRUNCATES) {
            (4, 4, false) => scalar::cvtss2si_4(b),
            (4, 4, true) => scalar::cvttss2si_4(b),
            (4, _, false) => scalar::cvtss2si_8(b),
            (4, _, true) => scalar::cvttss2si_8(b),
            (_, 4, false) => scalar::cvtsd2si_4(b),
            (_, 4, true) => scalar::cvttsd2si_4(b),
            (_, _, false) => scalar::cvtsd2si_8(b),
            (_, _, true) => scalar::cvttsd2si_8(b),
        };
        cpu.regs.set::<TO>(op.to, result);
        Some(())
    }
    /// Converts an integer to a float or double: CVTSI2SS and CVTSI2SD.
    fn from_integer<const TO: u8, const FROM: u8, const MEMORY: bool>(cpu, op) if true; {
        let b = if MEMORY { cpu.read::<FROM, QUICK>(cpu.address(op))? } else { cpu.regs.get::<FROM>(op.from) };
        let a = cpu.fx.vector(op.to);
        let result = match (TO, FROM) {
            (4, 4) => scalar::cvtsi2ss_4(a, b),
            (4, _) => scalar::cvtsi2ss_8(a, b),
            (_, 4) => scalar::cvtsi2sd_4(a, b),
            _ => scalar::cvtsi2sd_8(a, b),
        };
        cpu.fx.set_vector(op.to, result);
        Some(())
    }
}

/// Flags in the `value` field of a PCMPxSTRx operation. The low 8 bits of `value` hold the opcode byte.
const IN_MEMORY: u64 = 1 << 8;
const LONG: u64 = 1 << 9;

rare! {
    /// PCMPESTRI, PCMPESTRM, PCMPISTRI and PCMPISTRM. The memory operand need not be aligned.
    fn string_compare(cpu, op) {
        let what = op.value.get();
        let b = if what & IN_MEMORY != 0 { cpu.read_vector::<false>(cpu.address(op))? } else { cpu.fx.vector(op.from) };
        let length = |reg| if what & LONG != 0 {
            // The instruction treats string lengths beyond 16 as 16, so clamp the register's signed value to fit an `i32`.
            cpu.regs.get::<8>(reg).cast_signed().clamp(-16, 16) as i32
        } else {
            cpu.regs.get::<4>(reg) as i32
        };
        let lengths = [length(Reg::RAX), length(Reg::RDX)];
        let compared = compare_strings(what as u8, [cpu.fx.vector(op.to), b], lengths, op.detail);
        if what & 1 == 1 {
            cpu.regs.set::<8>(Reg::RCX, compared.index);
        } else {
            cpu.fx.set_vector(Reg(0), compared.mask);
        }
        cpu.flags = compared.flags;
        Some(())
    }
}

macro_rules! pick {
    ($($floats:literal $size:literal $name:ident [$($byte:literal),*])*) => {
        fn imm8_handler_of(mnemonic: Mnemonic, in_memory: bool) -> Option<Handler> {
            Some(match (mnemonic, in_memory) {
                $(
                    (Mnemonic::$name, false) => with_immediate::<imm8::$name, REGISTER>,
                    (Mnemonic::$name, true) => with_immediate::<imm8::$name, $size>,
                )*
                _ => return None,
            })
        }
    };
}
imm8!(pick);

fn conversion_of(code: Code, in_memory: bool) -> Option<Handler> {
    macro_rules! to {
        ($from:literal, $to:literal, $truncates:literal) => {
            if in_memory { to_integer::<$from, $to, $truncates, $from> } else { to_integer::<$from, $to, $truncates, REGISTER> }
        };
    }
    macro_rules! from {
        ($to:literal, $from:literal) => {
            if in_memory { from_integer::<$to, $from, true> } else { from_integer::<$to, $from, false> }
        };
    }
    Some(match code {
        Code::Cvtss2si_r32_xmmm32 => to!(4, 4, false),
        Code::Cvtss2si_r64_xmmm32 => to!(4, 8, false),
        Code::Cvttss2si_r32_xmmm32 => to!(4, 4, true),
        Code::Cvttss2si_r64_xmmm32 => to!(4, 8, true),
        Code::Cvtsd2si_r32_xmmm64 => to!(8, 4, false),
        Code::Cvtsd2si_r64_xmmm64 => to!(8, 8, false),
        Code::Cvttsd2si_r32_xmmm64 => to!(8, 4, true),
        Code::Cvttsd2si_r64_xmmm64 => to!(8, 8, true),
        Code::Cvtsi2ss_xmm_rm32 => from!(4, 4),
        Code::Cvtsi2ss_xmm_rm64 => from!(4, 8),
        Code::Cvtsi2sd_xmm_rm32 => from!(8, 4),
        Code::Cvtsi2sd_xmm_rm64 => from!(8, 8),
        _ => return None,
    })
}

fn other_of(mnemonic: Mnemonic, in_memory: bool) -> Option<Handler> {
    macro_rules! either {
        ($handler:ident, $op:expr, $size:literal) => {
            if in_memory { $handler::<$op, $size> } else { $handler::<$op, REGISTER> }
        };
    }
    Some(match mnemonic {
        Mnemonic::Ucomiss => either!(compare, UCOMISS, 4),
        Mnemonic::Ucomisd => either!(compare, UCOMISD, 8),
        Mnemonic::Comiss => either!(compare, COMISS, 4),
        Mnemonic::Comisd => either!(compare, COMISD, 8),
        Mnemonic::Ptest => either!(compare, PTEST, 16),
        Mnemonic::Pblendvb => either!(blend, 1, 16),
        Mnemonic::Blendvps => either!(blend, 4, 16),
        Mnemonic::Blendvpd => either!(blend, 8, 16),
        _ => return None,
    })
}

/// Decodes the SSE instructions of this module. The MMX decoder must run first, since some mnemonics also have MMX forms.
pub(crate) fn decode(decoded: &mut Decoded, instruction: &Instruction) -> Option<()> {
    let mnemonic = instruction.mnemonic();
    let in_memory = instruction.op_count() > 1 && instruction.op1_kind() == OpKind::Memory;
    let has_immediate = instruction.op_count() == 3 && instruction.op2_kind() == OpKind::Immediate8;
    let number = if has_immediate { instruction.immediate8() } else { 0 };
    let handler = conversion_of(instruction.code(), in_memory).or_else(|| other_of(mnemonic, in_memory));
    let (handler, number, value): (Handler, u8, u64) = match (handler, mnemonic) {
        (Some(handler), _) => (handler, number, 0),
        (_, Mnemonic::Pcmpestrm) => (string_compare, number, 0x60),
        (_, Mnemonic::Pcmpestrm64) => (string_compare, number, 0x60 | LONG),
        (_, Mnemonic::Pcmpestri) => (string_compare, number, 0x61),
        (_, Mnemonic::Pcmpestri64) => (string_compare, number, 0x61 | LONG),
        (_, Mnemonic::Pcmpistrm) => (string_compare, number, 0x62),
        (_, Mnemonic::Pcmpistri) => (string_compare, number, 0x63),
        // A memory source has only one element, so clear the source index.
        (_, Mnemonic::Insertps) if in_memory => (imm8_handler_of(mnemonic, in_memory)?, number & 0x3F, 0),
        _ if has_immediate => (imm8_handler_of(mnemonic, in_memory)?, number, 0),
        _ => return None,
    };
    let op = operands(decoded, instruction, handler);
    op.value.set(value | if in_memory { IN_MEMORY } else { 0 });
    decoded.push(crate::sys::code::Op { detail: number, ..op });
    Some(())
}
