//! Known differences between AMD and Intel CPUs. The interpreter reports itself as Intel and behaves like it. Both behaviors
//! are architecturally valid, so these cases are not compared on an AMD host.

use std::sync::LazyLock;

use iced_x86::{Code, Instruction, Mnemonic, OpKind, Register};

use crate::machine::native::{Case, Outcome};

static IS_AMD_HOST: LazyLock<bool> =
    LazyLock::new(|| std::fs::read_to_string("/proc/cpuinfo").is_ok_and(|text| text.contains("AuthenticAMD")));

/// #DB, the single-step trap: the only vector that means the instruction completed.
const STEP: u64 = 1;
const UNDEFINED: u64 = 6;
const STACK: u64 = 12;
const PROTECTION: u64 = 13;
const PAGE: u64 = 14;
const ALIGNMENT: u64 = 17;

/// Returns whether the host is AMD and this case is a known difference.
pub(crate) fn differs(instruction: &Instruction, case: &Case, expected: &Outcome, found: &Outcome) -> bool {
    use Mnemonic::{Fxrstor, Fxrstor64, Fxsave, Fxsave64, Ldmxcsr, Loope, Loopne, Movsxd, Pause, Ud0, Ud1, Vldmxcsr};
    let vectors = [expected.vector, found.vector];
    let bytes = &case.code[..instruction.len()];
    let stores = instruction.op_count() > 0 && instruction.op0_kind() == OpKind::Memory;
    let has_base = matches!(instruction.memory_segment(), Register::FS | Register::GS);
    *IS_AMD_HOST
        && match instruction.mnemonic() {
            // AMD rejects a non-canonical offset even if adding the segment base makes it canonical.
            _ if has_base && vectors == [PROTECTION, PAGE] => true,
            // On AMD, a REPE or REPNE prefix overrides the condition of LOOPE and LOOPNE.
            Loope if prefixes(bytes).contains(&0xF2) => true,
            Loopne if prefixes(bytes).contains(&0xF3) => true,
            // AMD honors the operand size prefix and truncates the target to 16 bits.
            _ if is_near_branch(instruction) => prefixes(bytes).contains(&0x66),
            // With REX.B, AMD executes this encoding as XCHG.
            Pause => true,
            // AMD reads four bytes even for a 16-bit operand.
            Movsxd => instruction.code() == Code::Movsxd_r16_rm16 && matches!(vectors, [PAGE | ALIGNMENT, STEP]),
            // AMD raises #UD before fetching the operand bytes.
            Ud0 | Ud1 => vectors == [UNDEFINED, PAGE],
            // AMD has an extra MXCSR bit, which also shows in MXCSR_MASK.
            Ldmxcsr | Vldmxcsr | Fxrstor | Fxrstor64 => vectors == [STEP, PROTECTION],
            Fxsave | Fxsave64 => vectors == [STEP, STEP],
            // With a 32-bit address, AMD wraps the elements of a masked move around at 4 GiB.
            Mnemonic::Vmaskmovps | Mnemonic::Vmaskmovpd | Mnemonic::Vpmaskmovd | Mnemonic::Vpmaskmovq => {
                vectors == [PAGE, PAGE] && prefixes(bytes).contains(&0x67) && found.cr2.wrapping_sub(expected.cr2) == 1 << 32
            }
            // If both operands of CMPS fault, Zen 5 reports the fault at RSI, and Intel the one at RDI.
            _ if is_string_comparison(instruction) => have_different_faults(expected, found),
            _ if is_prefetch_of_register(instruction) => vectors == [UNDEFINED, STEP],
            // For an operand that extends into non-canonical space, AMD faults on the first part before checking the rest.
            _ if is_x87(instruction) && matches!(vectors, [PAGE, STACK | PROTECTION]) => {
                (1..instruction.memory_size().size() as u64).contains(&(1u64 << 47).wrapping_sub(expected.cr2))
            }
            // AMD checks the destination even if an exception suppresses the store.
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

fn is_string_comparison(instruction: &Instruction) -> bool {
    matches!(instruction.code(), Code::Cmpsb_m8_m8 | Code::Cmpsw_m16_m16 | Code::Cmpsd_m32_m32 | Code::Cmpsq_m64_m64)
}

/// Returns whether both CPUs have stopped at the same instruction, but with different faults of a memory access.
fn have_different_faults(expected: &Outcome, found: &Outcome) -> bool {
    let have_faulted = [expected, found].iter().all(|outcome| matches!(outcome.vector, STACK | PROTECTION | PAGE));
    let is_same_fault = expected.vector == found.vector && (expected.vector != PAGE || expected.cr2 == found.cr2);

    have_faulted && !is_same_fault && expected.rip == found.rip
}

/// Returns an instruction's prefix bytes.
fn prefixes(bytes: &[u8]) -> &[u8] {
    let is_prefix = |byte: &u8| matches!(byte, 0x26 | 0x2E | 0x36 | 0x3E | 0x40..=0x4F | 0x64..=0x67 | 0xF0 | 0xF2 | 0xF3);
    &bytes[..bytes.iter().position(|byte| !is_prefix(byte)).unwrap_or(bytes.len())]
}

/// Matches PREFETCH with a register operand, which is a no-op on Intel, and raises #UD on AMD.
pub(crate) fn is_prefetch_of_register(instruction: &Instruction) -> bool {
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
