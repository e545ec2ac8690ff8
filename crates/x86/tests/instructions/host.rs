//! Differential tests of the interpreter against the host CPU, with random instructions and registers.

use std::collections::BTreeMap;

use crate::amd;
use crate::generate::{Generator, is_integer, is_integer_of_v3};
use crate::interpreted::{Interpreted, dead_flags};
use crate::machine::Engine;
use crate::machine::native::{BATCH, CODE, CODE_BYTES, Case, Native, Outcome, Page, READABLE};
use fastrand::Rng;
use iced_x86::{Code, Instruction, Mnemonic, RflagsBits};

/// Matches instructions that the host and the interpreter must execute identically in ring 3. The rest have scenario tests
/// (`main.rs`).
pub(crate) fn is_comparable(instruction: &Instruction) -> bool {
    use Mnemonic::{
        Cpuid, Int, Int1, Iret, Iretd, Iretq, Lar, Lfs, Lgs, Lsl, Lss, Rdtsc, Rdtscp, Retf, Sgdt, Sidt, Sldt, Smsw, Str,
        Syscall, Sysenter, Verr, Verw,
    };
    let loads_segment = instruction.op_count() > 0
        && instruction.op0_kind() == iced_x86::OpKind::Register
        && instruction.op0_register().is_segment_register()
        && instruction.mnemonic() != Mnemonic::Push;
    let is_far = instruction.op_count() > 0 && (instruction.is_jmp_far_indirect() || instruction.is_call_far_indirect());
    // A newer host executes BSF and BSR with this prefix as TZCNT and LZCNT.
    let is_newer = instruction.has_rep_prefix() && matches!(instruction.mnemonic(), Mnemonic::Bsf | Mnemonic::Bsr);
    let is_other = matches!(
        instruction.mnemonic(),
        // Results that depend on the host or on its descriptor tables.
        Cpuid | Rdtsc | Rdtscp | Sgdt | Sidt | Sldt | Smsw | Str | Lar | Lsl | Verr | Verw | Lfs | Lgs | Lss
            | Iret | Iretd | Iretq | Retf
            // These would enter the host kernel.
            | Syscall | Sysenter | Int1
    );
    let is_linux_syscall = instruction.mnemonic() == Int && instruction.immediate8() == 0x80;
    !(is_other || is_linux_syscall || loads_segment || is_far || is_newer)
}

pub(crate) fn count(quick: u64, full: u64) -> u64 {
    if std::env::var("FARFORK_COUNT").is_ok_and(|count| count == "full") { full } else { quick }
}

pub(crate) fn seed() -> u64 {
    let seed =
        std::env::var("FARFORK_SEED").map_or_else(|_| u64::from(fastrand::u32(..)), |seed| seed.parse().expect("a number"));
    println!("FARFORK_SEED={seed}");
    seed
}

#[test]
fn integer_instructions_match_the_host_cpu() {
    compare(&mut Rng::with_seed(seed()), count(100_000, 1_000_000), 0);
}

#[test]
fn translated_integer_instructions_match_the_host_cpu() {
    Engine::EAGER.run(|| compare(&mut Rng::with_seed(seed()), count(50_000, 1_000_000), 0));
}

#[test]
fn integer_instructions_of_v3_match_the_host_cpu() {
    let rng = &mut Rng::with_seed(seed());
    for engine in [Engine::INTERPRETER, Engine::EAGER].into_iter().filter_map(Engine::with_v3) {
        engine.run(|| compare_kind(rng, count(10_000, 200_000), 0, is_integer_of_v3));
    }
}

#[test]
fn integer_alignment_checks_match_the_host_cpu() {
    compare(&mut Rng::with_seed(seed()), count(50_000, 500_000), 1 << 18);
}

#[test]
fn read_only_pages_of_the_host_are_present_in_the_first_case() {
    for address in [CODE + 0x1000, READABLE] {
        // mov [rax], al
        let mut code = [0xCC; CODE_BYTES];
        code[..2].copy_from_slice(&[0x88, 0x00]);
        let mut fx = [0; 512];
        fx[24..26].copy_from_slice(&0x1F80u16.to_le_bytes());
        let case = Case {
            general: [address; 16],
            rip: CODE,
            rflags: 0x202,
            code,
            repeats: false,
            traps: false,
            fx,
            ymm_high: [0; 256],
        };
        let mut native = Native::new(&[0; 4096]);
        let outcome = &native.run(&[[0; 4096]; 3], &[case])[0];
        assert_eq!((outcome.vector, outcome.cr2, outcome.error_code), (14, address, 7));
    }
}

/// Compares `cases` random instructions, with `flags` set in addition to the random RFLAGS.
pub(crate) fn compare(rng: &mut Rng, cases: u64, flags: u64) {
    compare_kind(rng, cases, flags, |instruction| is_integer(instruction) && is_comparable(instruction));
}

pub(crate) fn compare_kind(rng: &mut Rng, cases: u64, flags: u64, wanted: fn(&Instruction) -> bool) {
    let generator = Generator::new(wanted);
    let page = |rng: &mut Rng| -> Page { std::array::from_fn(|_| rng.u8(..)) };
    let readable = page(rng);
    let (mut native, mut interpreted) = (Native::new(&readable), Interpreted::new(&readable));
    let mut compared: BTreeMap<u32, u64> = generator.codes().map(|code| (code as u32, 0)).collect();
    let mut differences: BTreeMap<String, (u64, String)> = BTreeMap::new();
    for _ in 0..cases.div_ceil(BATCH as u64) {
        let memory = [page(rng), page(rng), page(rng)];
        let mut batch: Vec<_> = (0..BATCH).map(|_| generator.next(rng, wanted)).collect();
        batch.iter_mut().for_each(|(_, case)| case.rflags |= flags);
        let plain: Vec<Case> = batch.iter().map(|(_, case)| case.clone()).collect();
        for ((instruction, case), expected) in batch.iter().zip(native.run(&memory, &plain)) {
            let traps = case.traps || Engine::current().tuning.is_none() && rng.bool();
            *compared.get_mut(&(instruction.code() as u32)).expect("the generator lists this code") += 1;
            let difference = match interpreted.run(&memory, case, traps, rng.bool()) {
                Ok(found) => difference(instruction, case, expected, &found),
                Err(exit) => Some(exit),
            };
            if let Some(difference) = difference {
                let key = format!("{:?}", instruction.code());
                let bytes = &case.code[..instruction.len()];
                let text = format!("{difference}; {bytes:02x?} traps {traps} {:x?}", case.general);
                differences.entry(key).or_insert((0, text)).0 += 1;
            }
        }
    }
    for (code, (times, first)) in &differences {
        println!("{code}: {times} times, first: {first}");
    }
    assert!(differences.is_empty(), "{} instructions differ", differences.len());
    let missed: Vec<Code> =
        compared.iter().filter(|(_, n)| **n == 0).map(|(code, _)| Code::try_from(*code as usize).unwrap()).collect();
    assert!(missed.is_empty(), "never compared: {missed:?}");
    println!("held: {cases} cases of {} instructions", compared.len());
}

pub(crate) fn difference(instruction: &Instruction, case: &Case, expected: &Outcome, found: &Outcome) -> Option<String> {
    if amd::differs(instruction, case, expected, found) {
        return None;
    }
    let prefixes = || case.code.iter().take_while(|byte| **byte != 0x0F);
    let has_null_segment = prefixes().any(|byte| matches!(byte, 0x26 | 0x2E | 0x36 | 0x3E));
    let is_wide_movbe = matches!(instruction.code(), Code::Movbe_r64_m64 | Code::Movbe_m64_r64);
    if is_wide_movbe && has_null_segment && prefixes().any(|byte| *byte == 0x66) {
        // With both 66 and REX.W, Skylake obeys the segment prefixes that 64-bit mode ignores.
        return None;
    }
    if matches!([expected.vector, found.vector], [17, 12..=14] | [12..=14, 17]) {
        // The priority between #AC and other faults is implementation-specific.
        return None;
    }
    if [expected.vector, found.vector].contains(&17) && instruction.mnemonic() == Mnemonic::Enter {
        // Whether ENTER checks the alignment of the new stack top is implementation-specific.
        return None;
    }
    if (expected.vector, expected.rip) != (found.vector, found.rip) {
        let both = [expected, found].map(|outcome| (outcome.vector, outcome.rip, outcome.cr2));
        return Some(format!("vector, RIP, CR2 are {:x?}, not {:x?}", both[1], both[0]));
    }
    for (number, (expected, found)) in expected.general.iter().zip(found.general).enumerate() {
        // When a REP instruction with 32-bit addressing faults, the host may already have truncated RCX, RSI and RDI to 32
        // bits.
        let is_cut = case.repeats && case.code.contains(&0x67) && matches!(number, 1 | 6 | 7);
        if *expected != found && !(is_cut && *expected == found & 0xFFFF_FFFF) {
            return Some(format!("register {number} is {found:#x}, not {expected:#x}"));
        }
    }
    // For a kernel address, Linux always sets the present bit of the page fault's error code, so ignore that bit.
    let is_kernels = expected.vector == 14 && expected.cr2 >= 0x7FFF_FFFF_F000;
    let known = if is_kernels { !1 } else { !0 };
    if expected.error_code & known != found.error_code & known {
        return Some(format!("error code is {:#x}, not {:#x}", found.error_code, expected.error_code));
    }
    if expected.vector == 14 && expected.cr2 != found.cr2 {
        return Some(format!("CR2 is {:#x}, not {:#x}", found.cr2, expected.cr2));
    }
    // In the middle of a REP comparison, the flags may still have their initial values.
    let is_between = case.repeats && expected.vector != 1;
    let flags = flags_of(instruction, expected.vector != 1) & if is_between { !0x8D5 } else { !0 };
    if (expected.rflags ^ found.rflags) & flags != 0 {
        let [expected, found, before] = [expected.rflags, found.rflags, case.rflags].map(|rflags| rflags & flags);
        return Some(format!("RFLAGS are {found:#x}, not {expected:#x}, before {before:#x}"));
    }
    if expected.vector == 13 && instruction.is_call_near_indirect() {
        // When an indirect CALL raises #GP, the CPU may or may not have pushed the return address, so skip the remaining
        // checks.
        return None;
    }
    if expected.vector == 14 && instruction.mnemonic() == Mnemonic::Movbe {
        // The host may store the part in the first page before it faults on the second.
        return None;
    }
    let differs = |(page, (a, b)): (usize, (&Page, &Page))| {
        let at = (0..4096).find(|at| a[*at] != b[*at])?;
        Some(format!("byte {at:#x} of page {page} is {:#x}, not {:#x}", b[at], a[at]))
    };
    if expected.memory == found.memory {
        return None;
    }
    expected.memory.iter().zip(&found.memory).enumerate().find_map(differs)
}

/// Returns the mask of RFLAGS bits that are defined afterwards. A fault preserves all flags.
fn flags_of(instruction: &Instruction, faults: bool) -> u64 {
    let all = 0x24_4CD5;
    all & !if faults { dead_flags(instruction) } else { to_rflags(undefined_flags(instruction)) }
}

/// Returns iced's bits for the flags that an instruction leaves undefined.
pub(crate) fn undefined_flags(instruction: &Instruction) -> u32 {
    // OF is defined only for a count of 1. iced first reduces the count of a rotation through CF modulo 9 or 17.
    let is_long_rotation = matches!(instruction.mnemonic(), Mnemonic::Rcl | Mnemonic::Rcr)
        && instruction.try_immediate(1).is_ok_and(|count| count & 0x1F > 1);
    instruction.rflags_undefined() | if is_long_rotation { RflagsBits::OF } else { 0 }
}

/// Converts iced's arithmetic flags to those of RFLAGS.
pub(crate) fn to_rflags(flags: u32) -> u64 {
    let bits = [
        (RflagsBits::OF, 0x800),
        (RflagsBits::SF, 0x80),
        (RflagsBits::ZF, 0x40),
        (RflagsBits::AF, 0x10),
        (RflagsBits::CF, 1),
        (RflagsBits::PF, 4),
    ];
    bits.into_iter().filter(|(bit, _)| flags & bit != 0).map(|(_, bit)| bit).sum()
}
