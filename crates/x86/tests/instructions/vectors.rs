//! Differential tests of all advertised SIMD and x87 instructions against the host CPU, with all classes of numbers, all
//! rounding modes, and masked and unmasked exceptions.

use std::collections::BTreeMap;

use fastrand::Rng;
use iced_x86::{Code, CpuidFeature, Instruction, Mnemonic, OpKind};

use crate::amd;
use crate::generate::Generator;
use crate::host::{count, seed};
use crate::interpreted::{Interpreted, dead_flags};
use crate::machine::Engine;
use crate::machine::native::{BATCH, Case, Native, Outcome, Page};

/// The end of the lower half of the address space.
const CANONICAL_END: u64 = 1 << 47;

pub(crate) fn is_of_v2(instruction: &Instruction) -> bool {
    use CpuidFeature::{FPU, FPU287, FPU387, FXSR, MMX, SSE, SSE2, SSE3, SSE4_1, SSE4_2, SSSE3};
    let features = [FPU, FPU287, FPU387, FXSR, MMX, SSE, SSE2, SSE3, SSE4_1, SSE4_2, SSSE3];
    let others =
        instruction.cpuid_features().iter().any(|feature| !features.contains(feature) && *feature != CpuidFeature::X64);
    let is_ours = instruction.cpuid_features().iter().any(|feature| features.contains(feature));
    is_ours && !others && !instruction.is_invalid()
}

pub(crate) fn is_of_v3(instruction: &Instruction) -> bool {
    use CpuidFeature::{AES, AVX, AVX2, F16C, FMA, PCLMULQDQ};
    instruction.cpuid_features().iter().all(|feature| [AES, AVX, AVX2, F16C, FMA, PCLMULQDQ].contains(feature))
}

/// Returns eight random bytes, biased towards special floating-point values.
fn numbers(rng: &mut Rng) -> u64 {
    let double = |rng: &mut Rng| match rng.u8(..9) {
        0 => rng.u64(..1 << 52),
        1 => 0x7FF << 52,
        2 => 0x7FF << 52 | rng.u64(..1 << 52),
        3 | 4 => rng.u64(0x3F0..0x410) << 52 | rng.u64(..) & rng.u64(..1 << 52),
        5 => 0,
        6 => 0x7FE << 52 | rng.u64(..1 << 52),
        7 => rng.u64(1..0x40) << 52 | rng.u64(..) & rng.u64(..1 << 52),
        _ => rng.u64(..),
    };
    let single = |rng: &mut Rng| match rng.u8(..9) {
        0 => rng.u32(..1 << 23),
        1 => 0xFF << 23,
        2 => 0xFF << 23 | rng.u32(..1 << 23),
        3 | 4 => rng.u32(0x70..0x90) << 23 | rng.u32(..) & rng.u32(..1 << 23),
        5 => 0,
        6 => 0xFE << 23 | rng.u32(..1 << 23),
        7 => rng.u32(1..0x20) << 23 | rng.u32(..) & rng.u32(..1 << 23),
        _ => rng.u32(..),
    };
    match rng.u8(..6) {
        0 => rng.u64(..),
        1 => u64::from_le_bytes(std::array::from_fn(|_| rng.u8(..4) * rng.u8(..2))),
        2 | 3 => double(rng) | u64::from(rng.bool()) << 63,
        _ => u64::from(single(rng) | u32::from(rng.bool()) << 31) << 32 | u64::from(single(rng) | u32::from(rng.bool()) << 31),
    }
}

fn extended(rng: &mut Rng) -> [u8; 10] {
    let one = 1 << 63;
    let (exponent, mantissa) = match rng.u8(..14) {
        0 => (0, 0),
        1 => (0, rng.u64(..one)),
        2 => (0x7FFF, one),
        3 => (0x7FFF, rng.u64(..)),
        4 => (rng.u16(..0x8000), rng.u64(..)),
        5 => (rng.u16(..0x8000), rng.u64(one..)),
        6 => (0x3FFF, one),
        7 => (0x7FFE, rng.u64(one..)),
        8 => (rng.u16(1..0x40), rng.u64(one..)),
        9 => (rng.u16(0x3FFF..0x4040), one | rng.u64(..) << rng.u8(..64)),
        _ => (rng.u16(0x3FF0..0x4010), rng.u64(one..)),
    };
    let mut bytes = [0; 10];
    bytes[..8].copy_from_slice(&mantissa.to_le_bytes());
    bytes[8..].copy_from_slice(&(exponent | u16::from(rng.bool()) << 15).to_le_bytes());
    bytes
}

pub(crate) fn page(rng: &mut Rng) -> Page {
    let mut page = [0; 4096];
    for chunk in page.chunks_mut(8) {
        chunk.copy_from_slice(&numbers(rng).to_le_bytes());
    }
    page
}

/// Returns a random FXSAVE image.
fn registers(rng: &mut Rng) -> [u8; 512] {
    let mut fx = [0; 512];
    // Half of the time all exceptions are masked, as on Linux.
    let masks = if rng.bool() { 0x3F } else { rng.u16(..0x40) };
    let precision = [0, 2, 3][rng.usize(..3)];
    let control = 0x40 | masks | precision << 8 | rng.u16(..4) << 10;
    // In about one case in eight, allow unmasked exception flags to be set, which makes an x87 exception pending.
    let flags = if rng.u8(..8) == 0 { rng.u16(..0x40) } else { rng.u16(..0x40) & masks };
    let pending = if flags & !masks == 0 { 0 } else { 0x8080 };
    let status = flags | rng.u16(..) & 0x7F00 & !0x3800 | rng.u16(..8) << 11 | pending;
    fx[..2].copy_from_slice(&control.to_le_bytes());
    fx[2..4].copy_from_slice(&status.to_le_bytes());
    fx[4] = if rng.u8(..4) == 0 { rng.u8(..) } else { 0xFF };
    let masks = if rng.bool() { 0x3F } else { rng.u32(..0x40) };
    let control = masks << 7 | rng.u32(..) & 0xE07F;
    fx[24..28].copy_from_slice(&control.to_le_bytes());
    for register in fx[32..160].chunks_mut(16) {
        register[..10].copy_from_slice(&extended(rng));
    }
    for half in fx[160..416].chunks_mut(8) {
        half.copy_from_slice(&numbers(rng).to_le_bytes());
    }
    fx
}

/// Returns a case with random vector and x87 registers.
pub(crate) fn with_vectors(rng: &mut Rng, instruction: &Instruction, mut case: Case) -> Case {
    case.fx = registers(rng);
    if Engine::current().model == x86::cpuid::Model::V3 {
        for half in case.ymm_high.chunks_mut(8) {
            half.copy_from_slice(&numbers(rng).to_le_bytes());
        }
    }

    // Most indexes of a gather must be small to hit memory.
    if instruction.is_vsib() && rng.u8(..8) != 0 {
        let at = 16 * instruction.memory_index().number();
        let size = if instruction.is_vsib64() { 8 } else { 4 };
        for index in case.fx[160 + at..][..16].chunks_mut(size).chain(case.ymm_high[at..][..16].chunks_mut(size)) {
            index.copy_from_slice(&rng.i64(-20..20).to_le_bytes()[..size]);
        }
    }
    case
}

#[test]
fn simd_and_x87_match_the_host_cpu() {
    compare(&mut Rng::with_seed(seed()), count(200_000, 1_000_000), is_of_v2);
}

#[test]
fn translated_simd_matches_the_host_cpu() {
    Engine::EAGER.run(|| compare(&mut Rng::with_seed(seed()), count(50_000, 1_000_000), is_of_v2));
}

#[test]
fn avx_matches_the_host_cpu() {
    let rng = &mut Rng::with_seed(seed());
    for engine in [Engine::INTERPRETER, Engine::EAGER].into_iter().filter_map(Engine::with_v3) {
        engine.run(|| compare(rng, count(50_000, 1_000_000), is_of_v3));
    }
}

pub(crate) fn compare(rng: &mut Rng, cases: u64, is_wanted: fn(&Instruction) -> bool) {
    let generator = Generator::new(is_wanted);
    let readable = page(rng);
    let (mut native, mut interpreted) = (Native::new(&readable), Interpreted::new(&readable));
    let mut compared: BTreeMap<u32, u64> = generator.codes().map(|code| (code as u32, 0)).collect();
    let mut differences: BTreeMap<String, (u64, String)> = BTreeMap::new();
    for _ in 0..cases.div_ceil(BATCH as u64) {
        let memory = [page(rng), page(rng), page(rng)];
        let batch: Vec<_> = (0..BATCH)
            .map(|_| {
                let (instruction, case) = generator.next(rng, is_wanted);
                (instruction, with_vectors(rng, &instruction, case))
            })
            .collect();
        let plain: Vec<Case> = batch.iter().map(|(_, case)| case.clone()).collect();
        for ((instruction, case), expected) in batch.iter().zip(native.run(&memory, &plain)) {
            *compared.get_mut(&(instruction.code() as u32)).expect("the generator lists this code") += 1;
            let traps = case.traps || Engine::current().tuning.is_none() && rng.bool();
            let difference = match interpreted.run(&memory, case, traps, rng.bool()) {
                Ok(found) => difference(instruction, case, expected, &found),
                Err(exit) => Some(exit),
            };
            if let Some(difference) = difference {
                let text = format!("{difference}; {:02x?}", &case.code[..instruction.len()]);
                differences.entry(format!("{:?}", instruction.code())).or_insert((0, text)).0 += 1;
            }
        }
    }
    for (code, (times, first)) in &differences {
        println!("{code}: {times} of {}, first: {first}", compared.len());
    }
    assert!(differences.is_empty(), "{} instructions differ", differences.len());
    let missed: Vec<Code> =
        compared.iter().filter(|(_, n)| **n == 0).map(|(code, _)| Code::try_from(*code as usize).unwrap()).collect();
    assert!(missed.is_empty(), "never compared: {missed:?}");
    println!("held: {cases} cases of {} instructions", compared.len());
}

fn difference(instruction: &Instruction, case: &Case, expected: &Outcome, found: &Outcome) -> Option<String> {
    if amd::differs(instruction, case, expected, found) {
        return None;
    }
    let head = |fx: &[u8; 512]| {
        let word = |at: usize| u16::from_le_bytes([fx[at], fx[at + 1]]);
        format!("FCW {:x} FSW {:x} FTW {:x} MXCSR {:x}", word(0), word(2), fx[4], word(24))
    };
    let heads = || format!("before {}, found {}, expected {}", head(&case.fx), head(&found.fx), head(&expected.fx));
    if matches!(instruction.mnemonic(), Mnemonic::Maskmovdqu | Mnemonic::Vmaskmovdqu | Mnemonic::Maskmovq)
        && expected.vector != 1
    {
        // A masked store may also fault on bytes that it does not write, in any order, so accept any of the possible
        // exceptions.
        return (!matches!(found.vector, 1 | 13 | 14 | 16))
            .then(|| format!("vector is {}, not {}", found.vector, expected.vector));
    }
    if instruction.is_vsib() && expected.vector == 1 && expected.rip == case.rip {
        // With TF, a gather that has loaded some elements traps instead of faulting.
        return (found.vector == 1).then(|| "the gather has not faulted".to_owned());
    }
    // A large operand may begin in the last canonical page, which is not mapped. The order of its two faults is not specified.
    let size = instruction.memory_size().size() as u64;
    let ends_non_canonical =
        size > 8 && expected.vector == 14 && (CANONICAL_END - size + 1..CANONICAL_END).contains(&expected.cr2);
    if ends_non_canonical && matches!(found.vector, 12 | 13) && found.rip == expected.rip {
        return None;
    }
    // VCVTPS2PH is the only store that can also raise #XM. Either fault may come first.
    let has_both_faults = matches!([expected.vector, found.vector], [19, 12..=14 | 17] | [12..=14 | 17, 19]);
    if instruction.mnemonic() == Mnemonic::Vcvtps2ph && has_both_faults && found.rip == expected.rip {
        return None;
    }

    let vectors = [expected, found].map(|outcome| (outcome.vector, outcome.rip, outcome.cr2));
    if (expected.vector, expected.rip) != (found.vector, found.rip) {
        return Some(format!("vector, RIP, CR2 are {:x?}, not {:x?}; {}", vectors[1], vectors[0], heads()));
    }
    // Which byte of a large operand faults first is implementation-specific.
    let known = match instruction.memory_size().size() {
        ..=8 => !0,
        9..512 => !0xFFF,
        _ => 0,
    };
    if expected.vector == 14 && expected.cr2 & known != found.cr2 & known {
        return Some(format!("CR2 is {:#x}, not {:#x}", found.cr2, expected.cr2));
    }
    if expected.general != found.general {
        return Some(format!("{:x?}, not {:x?}, before {:x?}", found.general, expected.general, case.general));
    }
    let flags = 0x8D5 & if expected.vector == 1 { !0 } else { !dead_flags(instruction) };
    if (expected.rflags ^ found.rflags) & flags != 0 {
        return Some(format!("RFLAGS are {:#x}, not {:#x}, before {:#x}", found.rflags, expected.rflags, case.rflags));
    }
    if instruction.is_vsib() && expected.vector != 1 {
        // A gather that faults may already have loaded any other elements.
        return None;
    }
    if expected.ymm_high != found.ymm_high {
        return Some(format!("upper halves are {:02x?}, not {:02x?}", found.ymm_high, expected.ymm_high));
    }
    // Ignore the x87 last instruction pointers and opcode. A faulting MMX instruction may or may not have entered MMX mode.
    let is_mmx_fault = expected.vector != 1
        && instruction.op_kinds().zip(0..).any(|(kind, n)| kind == OpKind::Register && instruction.op_register(n).is_mm());
    let unit = if is_mmx_fault { [0..2, 24..28] } else { [0..6, 24..28] };
    for range in unit
        .into_iter()
        .chain((if is_mmx_fault { 160 } else { 32 }..416).step_by(16).map(|at| at..at + if at < 160 { 10 } else { 16 }))
    {
        let mut found = found.fx;
        if expected.vector == 19 && expected.fx[24] & 0x18 != 0 {
            // Ignore the precision flag on overflow and underflow (see `Fx::collect_exceptions`).
            found[24] = found[24] & !0x20 | expected.fx[24] & 0x20;
        }
        if expected.vector == 19
            && matches!(instruction.mnemonic(), Mnemonic::Dpps | Mnemonic::Dppd | Mnemonic::Vdpps | Mnemonic::Vdppd)
        {
            // Hardware skips the additions after an exception in the multiplications, so the flags can differ.
            found[24] = expected.fx[24];
        }
        if expected.vector != 1 && instruction.mnemonic() == Mnemonic::Vcvtps2ph {
            // A store that faults may or may not have raised the flags of its conversion.
            found[24] = expected.fx[24];
        }
        let [expected, found, before] = [&expected.fx, &found, &case.fx].map(|fx| &fx[range.clone()]);
        if expected != found {
            return Some(format!("{range:?} is {found:02x?}, not {expected:02x?}, before {before:02x?}; {}", heads()));
        }
    }
    if expected.vector == 14 && instruction.memory_size().size() == 10 {
        // If a 10-byte store faults on its second page, the bytes in the first page may or may not have been written.
        return None;
    }
    let differs = |(page, (a, b)): (usize, (&Page, &Page))| {
        let at = (0..4096).find(|at| a[*at] != b[*at])?;
        let range = at..(at + 16).min(4096);
        Some(format!("{at:#x} of page {page} is {:02x?}, not {:02x?}; {}", &b[range.clone()], &a[range], heads()))
    };
    expected.memory.iter().zip(&found.memory).enumerate().find_map(differs)
}
