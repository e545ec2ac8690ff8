//! The instructions that x86-64-v3 adds.
//!
//! | file | contents |
//! |---|---|
//! | [`routine`] | AVX, AVX2, FMA, F16C, BMI, AES-NI and PCLMULQDQ, computed by the host |
//! | [`masked`] | masked loads and stores, and gathers, whose elements can fault one by one |
//! | [`xsave`] | XSAVE, XRSTOR and XCR0 |

mod masked;
mod routine;
mod xsave;

use iced_x86::{EncodingKind, Instruction, Mnemonic};

use super::vector_moves::{load_control, selected_operands, store_control, store_selected};
use super::{MR, RM, rare};
use crate::cpu::decode::{Decoded, bare};
use crate::cpu::{Cpu, Event, Exception};
use crate::cpuid::Model;
use crate::sys::code::{Handler, Op};

impl Cpu {
    /// Raises #UD or #NM if AVX is unavailable.
    fn check_avx(&mut self) -> Option<()> {
        if self.system.has_avx() { self.check_switched() } else { self.stop(Event::Raise(Exception::Undefined)) }
    }

    /// Reads an operand of `detail` bytes: memory if `is_in_memory`, otherwise the register `from`.
    fn integer_operand(&mut self, op: crate::sys::code::At, is_in_memory: bool) -> Option<u64> {
        let mut bytes = [0; 8];
        let size = usize::from(op.detail);
        if is_in_memory {
            self.load_bytes(self.address(op), &mut bytes[..size])?;
        } else {
            bytes[..size].copy_from_slice(&self.regs.get::<8>(op.from).to_le_bytes()[..size]);
        }
        Some(u64::from_le_bytes(bytes))
    }

    /// Writes `detail` bytes to the register `to`.
    fn set_integer_result(&mut self, op: crate::sys::code::At, value: u64) {
        match op.detail {
            2 => self.regs.set::<2>(op.to, value),
            4 => self.regs.set::<4>(op.to, value),
            _ => self.regs.set::<8>(op.to, value),
        }
    }
}

/// Reverses the low `size` bytes.
fn reversed(value: u64, size: u8) -> u64 {
    value.swap_bytes() >> (64 - 8 * u32::from(size))
}

rare! {
    fn check(cpu, _op) {
        cpu.check_avx()
    }
    /// VZEROUPPER, or VZEROALL if `ALL`.
    fn zero<const ALL: bool>(cpu, _op) {
        cpu.check_avx()?;
        cpu.fx.set_high_halves(&[0; 256]);
        if ALL {
            for number in 0..16 {
                cpu.fx.set_ymm(number, &[0; 32]);
            }
        }
        Some(())
    }
    /// LZCNT if `LEADING`, otherwise TZCNT. The operand is in memory if `value` is set.
    fn count_zeros<const LEADING: bool>(cpu, op) {
        let bits = 8 * u32::from(op.detail);
        let value = cpu.integer_operand(op, op.value.get() != 0)?;
        let count = if LEADING { value.leading_zeros() - (64 - bits) } else { value.trailing_zeros().min(bits) };

        cpu.set_integer_result(op, count.into());
        cpu.flags = crate::sys::alu::Flags::only(value == 0, count == 0, false);
        Some(())
    }
    fn load_reversed(cpu, op) {
        let value = cpu.integer_operand(op, true)?;
        cpu.set_integer_result(op, reversed(value, op.detail));
        Some(())
    }
    fn store_reversed(cpu, op) {
        let bytes = reversed(cpu.regs.get::<8>(op.from), op.detail).to_le_bytes();
        cpu.store_bytes(op, cpu.address(op), &bytes[..usize::from(op.detail)])
    }
}

pub(crate) fn decode(decoded: &mut Decoded, instruction: &Instruction, code: &[u8]) -> Option<()> {
    if decoded.model != Model::V3 {
        return None;
    }

    match instruction.encoding() {
        EncodingKind::Legacy => decode_legacy(decoded, instruction, code),
        EncodingKind::VEX => decode_vex(decoded, instruction, code),
        _ => None,
    }
}

fn decode_legacy(decoded: &mut Decoded, instruction: &Instruction, code: &[u8]) -> Option<()> {
    use Mnemonic as M;

    let handler: Handler = match instruction.mnemonic() {
        M::Lzcnt => count_zeros::<true>,
        M::Tzcnt => count_zeros::<false>,
        M::Movbe => load_reversed,
        M::Aesenc | M::Aesenclast | M::Aesdec | M::Aesdeclast | M::Aesimc | M::Aeskeygenassist | M::Pclmulqdq => {
            return routine::decode(decoded, instruction, code);
        }
        _ => return xsave::decode(decoded, instruction),
    };

    let (op, operands) = decoded.operands(instruction);
    op.value.set(u64::from(operands.kind == RM));
    decoded.push(Op { detail: operands.size, ..op.with(if operands.kind == MR { store_reversed } else { handler }) });
    Some(())
}

fn decode_vex(decoded: &mut Decoded, instruction: &Instruction, code: &[u8]) -> Option<()> {
    let handler: Handler = match instruction.mnemonic() {
        Mnemonic::Vzeroupper => zero::<false>,
        Mnemonic::Vzeroall => zero::<true>,
        Mnemonic::Vldmxcsr => load_control,
        Mnemonic::Vstmxcsr => store_control,
        Mnemonic::Vmaskmovdqu => store_selected,
        _ => return masked::decode(decoded, instruction).or_else(|| routine::decode(decoded, instruction, code)),
    };

    // The handlers of SSE check nothing themselves.
    if instruction.op_count() > 0 {
        decoded.push(bare(instruction, check));
    }
    let op = decoded.op(instruction, handler);
    decoded.push(if instruction.mnemonic() == Mnemonic::Vmaskmovdqu { selected_operands(instruction, op) } else { op });
    Some(())
}
