//! The allow list: the instructions that are translated. All others are left to the interpreter.

use iced_x86::{Code, CpuidFeature, EncodingKind, Instruction, Mnemonic, OpKind, Register};

use crate::cpuid::Model;
use crate::instructions::{has_memory, has_narrow_address, is_conditional_move};
use crate::layout::Mode;

/// The way in which an instruction is translated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// The same instruction with other registers, and with a host address as its memory operand.
    Copy,
    /// No code: the instruction has no effect.
    Skip,
    Lea,
    Push,
    Pop,
    Leave,
    /// DIV or IDIV, after a check that it cannot fault.
    Divide,
    /// BT, BTS, BTR or BTC with a bit offset in a register, which may lie outside the memory operand.
    BitString,
    /// REP MOVS or REP STOS, if it stays within one page.
    Repeat,
    PushFlags,
    DisableInterrupts,
    EnableInterrupts,
    ClearDirection,
    SwapGs,
    JumpIf,
    Jump,
    Call,
    IndirectJump,
    IndirectCall,
    Return,
    Interpret,
}

impl Form {
    /// Whether the code for the next instruction follows without a check of its address.
    pub(super) fn falls_through(self) -> bool {
        !matches!(self, Self::Jump | Self::Call | Self::IndirectJump | Self::IndirectCall | Self::Return | Self::Interpret)
    }
}

pub(super) fn form_of(instruction: &Instruction, mode: Mode, model: Model) -> Form {
    if has_no_effect(instruction) {
        return Form::Skip;
    }
    if has_memory(instruction) && !has_plain_address(instruction) {
        return Form::Interpret;
    }

    let has_near_target = || fits_displacement(instruction.near_branch64());
    match instruction.code() {
        Code::Lea_r32_m | Code::Lea_r64_m => Form::Lea,
        Code::Push_r64 | Code::Push_rm64 | Code::Pushq_imm8 | Code::Pushq_imm32 => Form::Push,
        Code::Pop_r64 => Form::Pop,
        Code::Cld => Form::ClearDirection,
        Code::Leaveq => Form::Leave,
        Code::Div_rm32 | Code::Div_rm64 | Code::Idiv_rm32 | Code::Idiv_rm64 => Form::Divide,
        Code::Pushfq => Form::PushFlags,
        Code::Cli if mode == Mode::Kernel => Form::DisableInterrupts,
        Code::Sti if mode == Mode::Kernel => Form::EnableInterrupts,
        Code::Swapgs if mode == Mode::Kernel => Form::SwapGs,
        Code::Jmp_rel8_64 | Code::Jmp_rel32_64 if has_near_target() => Form::Jump,
        Code::Call_rel32_64 if has_near_target() => Form::Call,
        Code::Jmp_rm64 => Form::IndirectJump,
        Code::Call_rm64 => Form::IndirectCall,
        Code::Retnq => Form::Return,
        code if code.is_jcc_short_or_near() && has_near_target() => Form::JumpIf,
        _ if is_plain_repeat(instruction) => Form::Repeat,
        _ if is_bit_string(instruction) => match instruction.memory_size().size() {
            4 | 8 if !has_narrow_address(instruction) => Form::BitString,
            _ => Form::Interpret,
        },
        _ if is_copied(instruction, mode, model) && !needs_rex_beside_high_byte(instruction) => Form::Copy,
        _ => Form::Interpret,
    }
}

/// Whether the host may execute an instruction with any register operands, and a memory operand that has been looked up. Such an
/// instruction cannot fault, branch or access other memory, and changes no state that the host's code relies on.
pub(super) fn is_copied(instruction: &Instruction, mode: Mode, model: Model) -> bool {
    let mut uses_vectors = false;
    for operand in 0..instruction.op_count() {
        match instruction.op_kind(operand) {
            OpKind::Register => {
                let register = instruction.op_register(operand);
                if register.is_xmm() || register.is_ymm() {
                    uses_vectors = true;
                } else if !register.is_gpr() {
                    return false;
                }
            }
            OpKind::Memory
            | OpKind::Immediate8
            | OpKind::Immediate16
            | OpKind::Immediate32
            | OpKind::Immediate64
            | OpKind::Immediate8to16
            | OpKind::Immediate8to32
            | OpKind::Immediate8to64
            | OpKind::Immediate32to64 => {}
            _ => return false,
        }
    }

    // Kernels rarely use vector registers, so their code is entered without loading them.
    let is_vector =
        uses_vectors || matches!(instruction.mnemonic(), Mnemonic::Vzeroupper | Mnemonic::Stmxcsr | Mnemonic::Vstmxcsr);
    if is_vector { mode == Mode::User && is_copied_vector(instruction, model) } else { is_copied_integer(instruction, model) }
}

fn is_copied_integer(instruction: &Instruction, model: Model) -> bool {
    use Mnemonic as M;

    match instruction.mnemonic() {
        // The forms with a 64-bit address have no other addressing modes.
        M::Mov => !is_absolute_move(instruction.code()),
        M::Bt | M::Bts | M::Btr | M::Btc => !is_bit_string(instruction),
        // The result is undefined for 16 bits.
        M::Bswap => instruction.code() != Code::Bswap_r16,
        // AMD's CPUs read 4 bytes for the 16-bit form, which is more than its lookup would cover.
        M::Movsxd => instruction.code() != Code::Movsxd_r16_rm16,
        M::Movzx | M::Movsx | M::Movnti | M::Xchg | M::Xadd | M::Cmpxchg | M::Cmpxchg8b | M::Cmpxchg16b => true,
        M::Add | M::Adc | M::Sub | M::Sbb | M::Cmp | M::Inc | M::Dec | M::Neg | M::Mul | M::Imul => true,
        M::And | M::Or | M::Xor | M::Not | M::Test | M::Bsf | M::Bsr | M::Popcnt | M::Crc32 => true,
        M::Shl | M::Sal | M::Shr | M::Sar | M::Rol | M::Ror | M::Rcl | M::Rcr | M::Shld | M::Shrd => true,
        M::Cbw | M::Cwde | M::Cdqe | M::Cwd | M::Cdq | M::Cqo | M::Lahf | M::Sahf | M::Clc | M::Stc | M::Cmc => true,
        M::Lfence | M::Mfence | M::Sfence => true,
        M::Seta | M::Setae | M::Setb | M::Setbe | M::Sete | M::Setne | M::Setg | M::Setge => true,
        M::Setl | M::Setle | M::Seto | M::Setno | M::Setp | M::Setnp | M::Sets | M::Setns => true,
        M::Andn | M::Bextr | M::Blsi | M::Blsmsk | M::Blsr | M::Bzhi | M::Pdep | M::Pext | M::Mulx | M::Rorx => {
            model == Model::V3 && instruction.encoding() == EncodingKind::VEX
        }
        M::Sarx | M::Shlx | M::Shrx | M::Lzcnt | M::Tzcnt | M::Movbe => model == Model::V3,
        _ => is_conditional_move(instruction),
    }
}

fn is_copied_vector(instruction: &Instruction, model: Model) -> bool {
    use CpuidFeature as F;

    let is_listed = |feature: &CpuidFeature| match feature {
        F::SSE | F::SSE2 | F::SSE3 | F::SSSE3 | F::SSE4_1 | F::SSE4_2 => true,
        F::AVX | F::AVX2 | F::FMA | F::F16C | F::AES | F::PCLMULQDQ => model == Model::V3,
        _ => false,
    };
    // These belong to MMX even if they have no MMX operand.
    let is_mmx = matches!(instruction.mnemonic(), Mnemonic::Cvtpi2ps | Mnemonic::Cvtpi2pd);
    instruction.cpuid_features().iter().all(is_listed) && !is_mmx && !instruction.is_vsib()
}

fn has_no_effect(instruction: &Instruction) -> bool {
    use Mnemonic as M;

    let is_prefetch =
        matches!(instruction.mnemonic(), M::Prefetchnta | M::Prefetcht0 | M::Prefetcht1 | M::Prefetcht2 | M::Prefetchw);
    is_prefetch || matches!(instruction.mnemonic(), M::Nop | M::Reservednop | M::Endbr64 | M::Rdsspd | M::Rdsspq)
}

/// Whether an offset still fits in 32 bits after a shared lookup has widened it.
fn fits_displacement(offset: u64) -> bool {
    const LIMIT: i64 = i32::MAX as i64 - 0x2000;
    (-LIMIT..=LIMIT).contains(&offset.cast_signed())
}

/// Whether LEA can compute the memory operand's address. RIP counts from the start of the page.
fn has_plain_address(instruction: &Instruction) -> bool {
    if has_narrow_address(instruction) {
        return instruction.memory_base().is_gpr()
            || instruction.memory_base() == Register::None && instruction.memory_index().is_gpr();
    }
    // No lookup widens the displacement of LEA.
    instruction.mnemonic() == Mnemonic::Lea && instruction.memory_base() != Register::RIP
        || fits_displacement(instruction.memory_displacement64())
}

fn is_absolute_move(code: Code) -> bool {
    let loads = [Code::Mov_AL_moffs8, Code::Mov_AX_moffs16, Code::Mov_EAX_moffs32, Code::Mov_RAX_moffs64];
    let stores = [Code::Mov_moffs8_AL, Code::Mov_moffs16_AX, Code::Mov_moffs32_EAX, Code::Mov_moffs64_RAX];
    loads.contains(&code) || stores.contains(&code)
}

fn is_bit_string(instruction: &Instruction) -> bool {
    matches!(instruction.mnemonic(), Mnemonic::Bt | Mnemonic::Bts | Mnemonic::Btr | Mnemonic::Btc)
        && instruction.op0_kind() == OpKind::Memory
        && instruction.op1_kind() == OpKind::Register
}

fn is_plain_repeat(instruction: &Instruction) -> bool {
    let is_move = matches!(instruction.code(), Code::Movsb_m8_m8 | Code::Movsd_m32_m32 | Code::Movsq_m64_m64);
    let is_store = matches!(instruction.code(), Code::Stosb_m8_AL | Code::Stosd_m32_EAX | Code::Stosq_m64_RAX);

    (is_move || is_store)
        && instruction.has_rep_prefix()
        && instruction.op0_kind() == OpKind::MemoryESRDI
        && instruction.segment_prefix() == Register::None
}

/// Whether the instruction has AH, CH, DH or BH as an operand. It then cannot have a REX prefix.
pub(super) fn has_high_byte(instruction: &Instruction) -> bool {
    general_operands(instruction).any(|(_, register)| (Register::AH..=Register::BH).contains(&register))
}

/// The guest's RSP is in a register that needs a REX prefix, and has no temporary that does not.
fn needs_rex_beside_high_byte(instruction: &Instruction) -> bool {
    has_high_byte(instruction) && general_operands(instruction).any(|(_, register)| register.full_register() == Register::RSP)
}

/// Returns the operands that are general-purpose registers, with their positions.
pub(super) fn general_operands(instruction: &Instruction) -> impl Iterator<Item = (u32, Register)> {
    (0..instruction.op_count())
        .filter(|operand| instruction.op_kind(*operand) == OpKind::Register)
        .map(|operand| (operand, instruction.op_register(operand)))
        .filter(|(_, register)| register.is_gpr())
}
