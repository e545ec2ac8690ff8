//! Copies instructions with their registers renamed to their [homes](super::homes).

use iced_x86::{Code, Instruction, MemoryOperand, Mnemonic, OpKind, Register};

use super::allow::{Form, general_operands, has_high_byte};
use super::assembler::Assembler;
use super::graph::Node;
use super::homes::{Home, POINTER, RegisterSet, TEMPORARY, at, home_of, in_context, indexed, part_of, slot_of};
use crate::instructions::{has_memory, has_narrow_address};
use crate::layout::{Slot, context};

/// Registers that can hold a spilled operand for one instruction, since no copied instruction with such an operand uses them
/// implicitly.
const BORROWED: [Register; 5] = [Register::R15, Register::R14, Register::R13, Register::R12, Register::R8];

/// Returns a host register with the value of a guest register. A spilled one is loaded into `temporary`.
pub(super) fn read(assembler: &mut Assembler, register: Register, temporary: Register) -> Register {
    match home_of(register) {
        Home::Host(host) => host,
        Home::Spilled(place) => {
            assembler.load(temporary, place);
            temporary
        }
    }
}

/// Copies the value of a guest register to a host register.
pub(super) fn read_into(assembler: &mut Assembler, register: Register, to: Register) {
    let from = read(assembler, register, to);
    assembler.sum(to, from, 0);
}

/// Sets all 64 bits of a guest register from a host register.
pub(super) fn write(assembler: &mut Assembler, register: Register, from: Register) {
    match home_of(register) {
        Home::Host(host) => assembler.sum(host, from, 0),
        Home::Spilled(place) => assembler.store(place, from),
    }
}

/// Returns the host's operand for the effective address of a guest instruction, plus `extra`. Spilled registers and the page's
/// address are loaded into `first` and then `second`.
pub(super) fn effective_address(
    assembler: &mut Assembler,
    instruction: &Instruction,
    slot: Slot,
    extra: i64,
    [first, second]: [Register; 2],
) -> MemoryOperand {
    let size = if has_narrow_address(instruction) { 4 } else { 8 };
    let base = match instruction.memory_base() {
        Register::None => Register::None,
        Register::RIP => {
            assembler.load(first, slot_of(slot));
            first
        }
        base => part_of(read(assembler, base, first), size),
    };
    let index = match instruction.memory_index() {
        Register::None => Register::None,
        index => part_of(read(assembler, index, if base.full_register() == first { second } else { first }), size),
    };

    // The displacement of a 32-bit address is not sign-extended yet.
    let displacement = i64::from(instruction.memory_displacement32().cast_signed()) + extra;
    indexed(base, index, instruction.memory_index_scale(), displacement)
}

/// Whether the code for a node overwrites [`POINTER`], apart from its planned lookups.
pub(super) fn overwrites_pointer(node: &Node) -> bool {
    let instruction = &node.instruction;
    let is_spilled = |register: Register| register.is_gpr() && matches!(home_of(register), Home::Spilled(_));

    match node.form {
        Form::Divide | Form::BitString | Form::Repeat => true,
        Form::Lea => is_spilled(instruction.memory_base()) && is_spilled(instruction.memory_index()),
        Form::Copy if has_memory(instruction) => false,
        Form::Copy => {
            let operands = RegisterSet::of_operands(instruction);
            operands.spilled_count() > 1 || operands.contains(Register::RSI) && has_high_byte(instruction)
        }
        _ => false,
    }
}

/// A guest register that is in another host register during one instruction.
#[derive(Clone, Copy, Debug)]
struct Relocated {
    guest: Register,
    host: Register,
}

/// Appends a node of [`Form::Copy`], and returns the host's instruction. Its memory operand is at `offset` from [`POINTER`].
pub(super) fn copy(assembler: &mut Assembler, node: &Node, offset: Option<i64>) -> Instruction {
    if let Some(offset) = offset
        && copy_simple_move(assembler, &node.instruction, offset)
    {
        return node.instruction;
    }

    let mut instruction = normalized(&node.instruction, offset);
    let operands = RegisterSet::of_operands(&instruction);
    let has_high_byte = has_high_byte(&instruction);
    let needs_rax = uses_rax_implicitly(&instruction);

    if operands.spilled_count() == 0 && !has_high_byte && !needs_rax {
        rename(&mut instruction, &[]);
        assembler.encode(&instruction);
        return instruction;
    }
    if let Some(direct) = with_operand_in_context(&instruction, operands) {
        assembler.encode(&direct);
        return direct;
    }

    // An instruction with a high byte cannot use R8 to R15.
    let mut relocated = Vec::with_capacity(4);
    let pins_rax = needs_rax || has_high_byte && operands.contains(Register::RAX);
    if pins_rax {
        relocated.push(Relocated { guest: Register::RAX, host: Register::RAX });
    }
    if has_high_byte && operands.contains(Register::RSI) {
        relocated.push(Relocated { guest: Register::RSI, host: Register::RSI });
    }

    let temporaries = [(!pins_rax).then_some(TEMPORARY), overwrites_pointer(node).then_some(POINTER)];
    let mut free = temporaries.into_iter().flatten().chain(BORROWED.into_iter().filter(|host| !operands.contains(*host)));
    for guest in [Register::R9, Register::R10, Register::R11].into_iter().filter(|guest| operands.contains(*guest)) {
        relocated.push(Relocated { guest, host: free.next().expect("an instruction has at most three register operands") });
    }

    let scratch = (0..context::SCRATCH_COUNT as i32).map(|number| in_context(context::SCRATCH + 8 * number));
    let borrowed = relocated.iter().map(|register| register.host).filter(|host| BORROWED.contains(host)).zip(scratch);
    for (host, place) in borrowed.clone() {
        assembler.store(place, host);
    }
    for Relocated { guest, host } in &relocated {
        if node.read_operands.contains(*guest) || *guest == Register::RAX && needs_rax {
            read_into(assembler, *guest, *host);
        }
    }

    rename(&mut instruction, &relocated);
    assembler.encode(&instruction);

    for Relocated { guest, host } in relocated.iter().filter(|register| node.written.contains(register.guest)) {
        write(assembler, *guest, *host);
    }
    for (host, place) in borrowed {
        assembler.load(host, place);
    }
    instruction
}

/// Appends a load or store of a 64-bit register that is not spilled, which needs no encoder. Returns whether it was one.
fn copy_simple_move(assembler: &mut Assembler, instruction: &Instruction, offset: i64) -> bool {
    let (is_load, register) = match instruction.code() {
        Code::Mov_r64_rm64 => (true, instruction.op0_register()),
        Code::Mov_rm64_r64 => (false, instruction.op1_register()),
        _ => return false,
    };
    let Home::Host(host) = home_of(register) else { return false };

    if is_load {
        assembler.load(host, at(POINTER, offset));
    } else {
        assembler.store(at(POINTER, offset), host);
    }
    true
}

/// Removes the prefixes that the guest's CPU ignores but the host might not, and the forms that name RAX in their opcode.
pub(super) fn normalized(guest: &Instruction, offset: Option<i64>) -> Instruction {
    let mut instruction = *guest;
    instruction.set_segment_prefix(Register::None);
    instruction.set_has_rep_prefix(false);
    instruction.set_has_repne_prefix(false);
    instruction.set_has_xacquire_prefix(false);
    instruction.set_has_xrelease_prefix(false);

    if let Some(offset) = offset {
        set_memory(&mut instruction, indexed(POINTER, Register::None, 1, offset));
    }

    let extension = |code, to, from| Instruction::with2(code, to, from).expect("the registers fit the instruction");
    match instruction.code() {
        Code::Cdqe => extension(Code::Movsxd_r64_rm32, Register::RAX, Register::EAX),
        Code::Cwde => extension(Code::Movsx_r32_rm16, Register::EAX, Register::AX),
        code => {
            instruction.set_code(without_accumulator(code));
            instruction
        }
    }
}

fn set_memory(instruction: &mut Instruction, operand: MemoryOperand) {
    instruction.set_memory_base(operand.base);
    instruction.set_memory_index(Register::None);
    instruction.set_memory_index_scale(1);
    instruction.set_memory_displacement64(operand.displacement.cast_unsigned());
    instruction.set_memory_displ_size(operand.displ_size);
}

fn rename(instruction: &mut Instruction, relocated: &[Relocated]) {
    for operand in 0..instruction.op_count() {
        let register = instruction.op_register(operand);
        if instruction.op_kind(operand) != OpKind::Register || !register.is_gpr() {
            continue;
        }

        let full = register.full_register();
        let host = match (relocated.iter().find(|other| other.guest == full), home_of(full)) {
            (Some(relocated), _) => relocated.host,
            (None, Home::Host(host)) => host,
            (None, Home::Spilled(_)) => unreachable!("every spilled operand is relocated"),
        };
        if host != full {
            instruction.set_op_register(operand, part_of(host, register.size()));
        }
    }
}

/// Returns a common instruction with its only spilled operand as a memory operand, if it has such a form.
fn with_operand_in_context(instruction: &Instruction, operands: RegisterSet) -> Option<Instruction> {
    if operands.spilled_count() != 1 || has_memory(instruction) || instruction.op_count() != 2 {
        return None;
    }

    let mut spilled = general_operands(instruction).filter_map(|(operand, register)| match home_of(register) {
        Home::Spilled(place) => Some((operand, register, place)),
        Home::Host(_) => None,
    });
    let (operand, register, place) = spilled.next()?;
    // A 32-bit write to memory would not clear the upper half.
    let is_written = operand == 0 && !matches!(instruction.mnemonic(), Mnemonic::Cmp | Mnemonic::Test);
    if spilled.next().is_some() || is_written && register.size() != 8 {
        return None;
    }

    let mut direct = *instruction;
    direct.set_code(with_memory_as(instruction.code(), operand)?);
    direct.set_op_kind(operand, OpKind::Memory);
    set_memory(&mut direct, place);
    rename(&mut direct, &[]);
    Some(direct)
}

/// Returns the form of a two-operand instruction that takes memory as operand 0 or 1.
fn with_memory_as(code: Code, operand: u32) -> Option<Code> {
    use Code as C;

    let forms = match code {
        C::Mov_rm64_r64 | C::Mov_r64_rm64 => [C::Mov_rm64_r64, C::Mov_r64_rm64],
        C::Mov_rm32_r32 | C::Mov_r32_rm32 => [C::Mov_rm32_r32, C::Mov_r32_rm32],
        C::Add_rm64_r64 | C::Add_r64_rm64 => [C::Add_rm64_r64, C::Add_r64_rm64],
        C::Add_rm32_r32 | C::Add_r32_rm32 => [C::Add_rm32_r32, C::Add_r32_rm32],
        C::Sub_rm64_r64 | C::Sub_r64_rm64 => [C::Sub_rm64_r64, C::Sub_r64_rm64],
        C::Sub_rm32_r32 | C::Sub_r32_rm32 => [C::Sub_rm32_r32, C::Sub_r32_rm32],
        C::Cmp_rm64_r64 | C::Cmp_r64_rm64 => [C::Cmp_rm64_r64, C::Cmp_r64_rm64],
        C::Cmp_rm32_r32 | C::Cmp_r32_rm32 => [C::Cmp_rm32_r32, C::Cmp_r32_rm32],
        C::And_rm64_r64 | C::And_r64_rm64 => [C::And_rm64_r64, C::And_r64_rm64],
        C::And_rm32_r32 | C::And_r32_rm32 => [C::And_rm32_r32, C::And_r32_rm32],
        C::Or_rm64_r64 | C::Or_r64_rm64 => [C::Or_rm64_r64, C::Or_r64_rm64],
        C::Or_rm32_r32 | C::Or_r32_rm32 => [C::Or_rm32_r32, C::Or_r32_rm32],
        C::Xor_rm64_r64 | C::Xor_r64_rm64 => [C::Xor_rm64_r64, C::Xor_r64_rm64],
        C::Xor_rm32_r32 | C::Xor_r32_rm32 => [C::Xor_rm32_r32, C::Xor_r32_rm32],
        C::Add_rm64_imm8 | C::Sub_rm64_imm8 | C::Cmp_rm64_imm8 | C::Cmp_rm32_imm8 | C::Cmp_rm32_imm32 => [code; 2],
        C::Movzx_r32_rm8 | C::Movzx_r32_rm16 | C::Movsxd_r64_rm32 | C::Imul_r64_rm64 | C::Imul_r32_rm32 if operand == 1 => {
            [code; 2]
        }
        _ => return None,
    };
    Some(forms[operand as usize])
}

fn uses_rax_implicitly(instruction: &Instruction) -> bool {
    use Mnemonic as M;

    match instruction.mnemonic() {
        M::Imul => instruction.op_count() == 1,
        M::Mul | M::Cmpxchg | M::Cmpxchg8b | M::Cmpxchg16b | M::Cbw | M::Cwd | M::Cdq | M::Cqo | M::Lahf | M::Sahf => true,
        M::Pcmpestri | M::Pcmpestrm | M::Pcmpestri64 | M::Pcmpestrm64 => true,
        M::Vpcmpestri | M::Vpcmpestrm | M::Vpcmpestri64 | M::Vpcmpestrm64 => true,
        _ => false,
    }
}

/// Returns the general form of an instruction that has a short form for RAX.
fn without_accumulator(code: Code) -> Code {
    macro_rules! forms {
        ($($short:ident $general:ident)*) => {
            match code {
                $(Code::$short => Code::$general,)*
                _ => code,
            }
        };
    }

    forms! {
        Add_AL_imm8 Add_rm8_imm8  Add_AX_imm16 Add_rm16_imm16  Add_EAX_imm32 Add_rm32_imm32  Add_RAX_imm32 Add_rm64_imm32
        Adc_AL_imm8 Adc_rm8_imm8  Adc_AX_imm16 Adc_rm16_imm16  Adc_EAX_imm32 Adc_rm32_imm32  Adc_RAX_imm32 Adc_rm64_imm32
        Sub_AL_imm8 Sub_rm8_imm8  Sub_AX_imm16 Sub_rm16_imm16  Sub_EAX_imm32 Sub_rm32_imm32  Sub_RAX_imm32 Sub_rm64_imm32
        Sbb_AL_imm8 Sbb_rm8_imm8  Sbb_AX_imm16 Sbb_rm16_imm16  Sbb_EAX_imm32 Sbb_rm32_imm32  Sbb_RAX_imm32 Sbb_rm64_imm32
        Cmp_AL_imm8 Cmp_rm8_imm8  Cmp_AX_imm16 Cmp_rm16_imm16  Cmp_EAX_imm32 Cmp_rm32_imm32  Cmp_RAX_imm32 Cmp_rm64_imm32
        And_AL_imm8 And_rm8_imm8  And_AX_imm16 And_rm16_imm16  And_EAX_imm32 And_rm32_imm32  And_RAX_imm32 And_rm64_imm32
        Or_AL_imm8 Or_rm8_imm8  Or_AX_imm16 Or_rm16_imm16  Or_EAX_imm32 Or_rm32_imm32  Or_RAX_imm32 Or_rm64_imm32
        Xor_AL_imm8 Xor_rm8_imm8  Xor_AX_imm16 Xor_rm16_imm16  Xor_EAX_imm32 Xor_rm32_imm32  Xor_RAX_imm32 Xor_rm64_imm32
        Test_AL_imm8 Test_rm8_imm8  Test_AX_imm16 Test_rm16_imm16  Test_EAX_imm32 Test_rm32_imm32  Test_RAX_imm32 Test_rm64_imm32
        Xchg_r16_AX Xchg_rm16_r16  Xchg_r32_EAX Xchg_rm32_r32  Xchg_r64_RAX Xchg_rm64_r64
    }
}
