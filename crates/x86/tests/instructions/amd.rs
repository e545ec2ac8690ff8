//! What AMD's CPUs do otherwise. The interpreter does as Intel's do, whose name its guests see; both are within the architecture, and
//! on a host of AMD's the cases below say nothing about it.

use std::sync::LazyLock;

use iced_x86::{Code, Instruction, Mnemonic, OpKind, Register};

use crate::machine::native::{Case, Outcome};

static IS_HERE: LazyLock<bool> =
    LazyLock::new(|| std::fs::read_to_string("/proc/cpuinfo").is_ok_and(|text| text.contains("AuthenticAMD")));

/// The one exception that says that an instruction was carried out: the trap after it.
const STEP: u64 = 1;
const UNDEFINED: u64 = 6;
const STACK: u64 = 12;
const PROTECTION: u64 = 13;
const PAGE: u64 = 14;
const ALIGNMENT: u64 = 17;

/// Whether the host's CPU is one of AMD's, and this is a case in which these differ.
pub(crate) fn differs(instruction: &Instruction, case: &Case, expected: &Outcome, found: &Outcome) -> bool {
    use Mnemonic::{Fxrstor, Fxrstor64, Fxsave, Fxsave64, Ldmxcsr, Loope, Loopne, Movsxd, Pause, Ud0, Ud1};
    let vectors = [expected.vector, found.vector];
    let bytes = &case.code[..instruction.len()];
    let stores = instruction.op_count() > 0 && instruction.op0_kind() == OpKind::Memory;
    let has_base = matches!(instruction.memory_segment(), Register::FS | Register::GS);
    *IS_HERE
        && match instruction.mnemonic() {
            // An offset that is no address is refused, though with its segment's base it is one.
            _ if has_base && vectors == [PROTECTION, PAGE] => true,
            // A prefix for repeated comparisons says which way the flag is looked at.
            Loope if prefixes(bytes).contains(&0xF2) => true,
            Loopne if prefixes(bytes).contains(&0xF3) => true,
            // Of the operands' size that the prefix says: the target is cut to 16 bits.
            _ if is_near_branch(instruction) => prefixes(bytes).contains(&0x66),
            // With a prefix for the other half of the registers it is the exchange that it looks like.
            Pause => true,
            // Reads four bytes, also if it takes two.
            Movsxd => instruction.code() == Code::Movsxd_r16_rm16 && matches!(vectors, [PAGE | ALIGNMENT, STEP]),
            // Refused before its operand is fetched.
            Ud0 | Ud1 => vectors == [UNDEFINED, PAGE],
            // There is a bit more in MXCSR, which its mask says as well.
            Ldmxcsr | Fxrstor | Fxrstor64 => vectors == [STEP, PROTECTION],
            Fxsave | Fxsave64 => vectors == [STEP, STEP],
            _ if is_prefetch_of_register(instruction) => vectors == [UNDEFINED, STEP],
            // An operand that begins at an address and ends where none is: its first part faults before the rest is looked at.
            _ if is_x87(instruction) && matches!(vectors, [PAGE, STACK | PROTECTION]) => {
                (1..instruction.memory_size().size() as u64).contains(&(1u64 << 47).wrapping_sub(expected.cr2))
            }
            // A number that is an exception is not stored, yet its place is looked at first.
            _ => stores && is_x87(instruction) && matches!(vectors, [STACK | PROTECTION | PAGE, STEP]),
        }
}

fn is_near_branch(instruction: &Instruction) -> bool {
    instruction.is_jcc_short_or_near()
        || instruction.is_jmp_short_or_near()
        || instruction.is_jmp_near_indirect()
        || instruction.is_call_near()
        || instruction.is_call_near_indirect()
        || instruction.is_jcx_short()
        || instruction.is_loop()
        || instruction.is_loopcc()
        || instruction.mnemonic() == Mnemonic::Ret
}

/// What stands before an instruction's opcode.
fn prefixes(bytes: &[u8]) -> &[u8] {
    let is_prefix = |byte: &u8| matches!(byte, 0x26 | 0x2E | 0x36 | 0x3E | 0x40..=0x4F | 0x64..=0x67 | 0xF0 | 0xF2 | 0xF3);
    &bytes[..bytes.iter().position(|byte| !is_prefix(byte)).unwrap_or(bytes.len())]
}

/// Does nothing on Intel's CPUs.
fn is_prefetch_of_register(instruction: &Instruction) -> bool {
    matches!(
        instruction.code(),
        Code::Reservednop_rm16_r16_0F0D | Code::Reservednop_rm32_r32_0F0D | Code::Reservednop_rm64_r64_0F0D
    )
}

fn is_x87(instruction: &Instruction) -> bool {
    instruction.cpuid_features().iter().any(|feature| {
        matches!(feature, iced_x86::CpuidFeature::FPU | iced_x86::CpuidFeature::FPU287 | iced_x86::CpuidFeature::FPU387)
    }) || matches!(instruction.code(), Code::Fisttp_m16int | Code::Fisttp_m32int | Code::Fisttp_m64int)
}
