//! Instructions that a [routine](crate::sys::vex) of the host computes. One handler serves them all.

use iced_x86::{
    EncodingKind, Instruction, InstructionInfoFactory, InstructionInfoOptions, Mnemonic, OpAccess, OpKind, Register,
};

use crate::cpu::Cpu;
use crate::cpu::decode::Decoded;
use crate::cpu::exec::rare;
use crate::instructions::{has_memory, required_alignment};
use crate::sys::code::{At, Op};
use crate::sys::regs::Reg;
use crate::sys::vex::{Buffers, Encoding, Operands, REGISTERS, Routine};

/// Flags in an operation's `detail`.
const LOADS: u8 = 1;
const STORES: u8 = 1 << 1;
const IS_ALIGNED: u8 = 1 << 2;
/// The instruction has vector operands and a VEX prefix, so it needs AVX.
const IS_AVX: u8 = 1 << 3;
/// It has vector operands and no VEX prefix, so it needs SSE and keeps the upper half of its destination.
const IS_SSE: u8 = 1 << 4;
/// It is a string comparison, whose result is in ECX.
const SETS_ECX: u8 = 1 << 5;

/// The content of an operation's `value`. Operands are numbered in the order of [`REGISTERS`].
#[derive(Clone, Copy, Debug)]
struct Call {
    routine: Routine,
    /// The number of the guest's register for each operand.
    registers: [u8; 4],
    /// Bitmaps of the operands that are written to vector and to general-purpose registers.
    vector_results: u8,
    general_results: u8,
    /// Size of the memory operand in bytes.
    size: u8,
}

impl Call {
    fn to_bits(self) -> u64 {
        let registers = self.registers.iter().rev().fold(0, |all, number| all << 4 | u64::from(*number));
        let results = u64::from(self.general_results << 4 | self.vector_results);
        u64::from(self.size) << 56 | results << 48 | registers << 32 | u64::from(self.routine.to_bits())
    }

    #[inline(always)]
    fn from_bits(bits: u64) -> Self {
        Self {
            routine: Routine::from_bits(bits as u32),
            registers: [32, 36, 40, 44].map(|shift| (bits >> shift) as u8 & 15),
            vector_results: (bits >> 48) as u8 & 15,
            general_results: (bits >> 52) as u8 & 15,
            size: (bits >> 56) as u8,
        }
    }
}

rare! {
    fn execute(cpu, op) {
        let call = Call::from_bits(op.value.get());
        if op.detail & IS_AVX != 0 {
            cpu.check_avx()?;
        } else if op.detail & IS_SSE != 0 {
            cpu.check_vectors()?;
        }

        let mut operands = Operands {
            buffers: Buffers { memory: [0; 32], vectors: call.registers.map(|number| cpu.fx.ymm(number)) },
            general: call.registers.map(|number| cpu.regs.get::<8>(Reg::general(number))),
            rdx: cpu.regs.get::<8>(Reg::RDX),
        };
        let at = cpu.address(op);
        let size = usize::from(call.size);
        if op.detail & IS_ALIGNED != 0 && !at.is_multiple_of(call.size.into()) {
            return cpu.misaligned();
        }
        if size > 8 {
            // Vector accesses are exempt from alignment checks (#AC), as on Intel CPUs.
            cpu.watch.alignment = Some(1);
            cpu.check_address(at.wrapping_add(u64::from(call.size) - 1))?;
        }
        if op.detail & LOADS != 0 {
            cpu.load_bytes(at, &mut operands.buffers.memory[..size])?;
        }

        let flags = call.routine.run(&mut operands, cpu.flags);
        if cpu.fx.has_unmasked_exceptions() {
            cpu.collect_exceptions()?;
        }

        if op.detail & STORES != 0 {
            cpu.store_bytes(op, at, &operands.buffers.memory[..size])?;
        }
        write_results(cpu, op, call, &mut operands);
        cpu.flags = flags;
        Some(())
    }
}

/// Writes the operands in ascending order, so that MULX leaves the upper half of the product if both are the same register.
#[inline(always)]
fn write_results(cpu: &mut Cpu, op: At, call: Call, operands: &mut Operands) {
    for (operand, number) in call.registers.into_iter().enumerate() {
        if call.vector_results >> operand & 1 != 0 {
            let value = &mut operands.buffers.vectors[operand];
            if op.detail & IS_SSE != 0 {
                value[16..].copy_from_slice(&cpu.fx.ymm(number)[16..]);
            }
            cpu.fx.set_ymm(number, value);
        }
        if call.general_results >> operand & 1 != 0 {
            cpu.regs.set::<8>(Reg::general(number), operands.general[operand]);
        }
    }

    if op.detail & SETS_ECX != 0 {
        cpu.regs.set::<8>(Reg::RCX, operands.general[1]);
    }
}

pub(super) fn decode(decoded: &mut Decoded, instruction: &Instruction, code: &[u8]) -> Option<()> {
    let is_legacy = instruction.encoding() == EncodingKind::Legacy;
    let (routine, host) = Routine::find(encoding_of(instruction, code)?)?;
    let mut call = Call { routine, registers: [0; 4], vector_results: 0, general_results: 0, size: 0 };
    let mut detail = 0;

    let mut factory = InstructionInfoFactory::new();
    let info = factory.info_options(&host, InstructionInfoOptions::NO_MEMORY_USAGE | InstructionInfoOptions::NO_REGISTER_USAGE);
    for operand in 0..host.op_count() {
        let is_written = !matches!(info.op_access(operand), OpAccess::Read | OpAccess::CondRead);
        // A legacy instruction with fewer operands uses its destination as the first source.
        let is_shifted = host.op_count() > instruction.op_count() && operand > 0;
        let guest = instruction.op_register(operand - u32::from(is_shifted));

        match host.op_kind(operand) {
            OpKind::Memory => detail |= if is_written { STORES } else { LOADS },
            OpKind::Register => {
                call.add_register(host.op_register(operand), guest, is_written)?;
                if !guest.is_gpr() {
                    detail |= if is_legacy { IS_SSE } else { IS_AVX };
                }
            }
            _ => {}
        }
    }

    match host.mnemonic() {
        Mnemonic::Vpcmpestrm | Mnemonic::Vpcmpestrm64 | Mnemonic::Vpcmpistrm => call.vector_results = 1,
        Mnemonic::Vpcmpestri | Mnemonic::Vpcmpestri64 | Mnemonic::Vpcmpistri => detail |= SETS_ECX,
        _ => {}
    }
    if has_memory(instruction) {
        call.size = instruction.memory_size().size() as u8;
        detail |= if required_alignment(instruction) > 1 { IS_ALIGNED } else { 0 };
    }

    let op = decoded.op(instruction, execute);
    op.value.set(call.to_bits());
    decoded.push(Op { detail, ..op });
    Some(())
}

impl Call {
    fn add_register(&mut self, host: Register, guest: Register, is_written: bool) -> Option<()> {
        let operand = REGISTERS.iter().position(|number| *number == host.number())?;
        self.registers[operand] = guest.number() as u8;

        let results = if host.is_gpr() { &mut self.general_results } else { &mut self.vector_results };
        *results |= u8::from(is_written) << operand;
        Some(())
    }
}

/// Reads the fields of a valid instruction from its bytes. A legacy instruction gets those of its 128-bit VEX form.
fn encoding_of(instruction: &Instruction, code: &[u8]) -> Option<Encoding> {
    let is_prefix = |byte: &u8| matches!(byte, 0x26 | 0x2E | 0x36 | 0x3E | 0x40..=0x4F | 0x64..=0x67 | 0xF2 | 0xF3);
    let start = code.iter().position(|byte| !is_prefix(byte))?;
    let (map, fields, opcode, modrm) = match code[start..] {
        [0xC5, fields, opcode, modrm, ..] => (1, fields & 0x7F, opcode, modrm),
        [0xC4, map, fields, opcode, modrm, ..] => (map & 0x1F, fields, opcode, modrm),
        [0x0F, 0x38, opcode, modrm, ..] => (2, 1, opcode, modrm),
        [0x0F, 0x3A, opcode, modrm, ..] => (3, 1, opcode, modrm),
        _ => return None,
    };

    // A fourth register is encoded in the immediate.
    let immediate = match instruction.op_kinds().last()? {
        OpKind::Immediate8 => Some(instruction.immediate8()),
        _ if instruction.op_count() == 4 => Some(0x30),
        _ => None,
    };
    Some(Encoding { map, w: fields >> 7, l: fields >> 2 & 1, pp: fields & 3, opcode, modrm, immediate })
}
