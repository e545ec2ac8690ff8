//! Generates random instructions, with register values that point their operands at interesting addresses.

use std::collections::BTreeMap;

use fastrand::Rng;
use iced_x86::{
    Code, ConstantOffsets, CpuidFeature, Decoder, DecoderOptions, FlowControl, Instruction, Mnemonic, OpKind, Register,
};
use x86::cpuid::Model;

use crate::machine::Engine;
use crate::machine::native::{CODE, CODE_BYTES, Case, DATA, FS, GS};

/// A random instruction generator. It holds encodings of all the instructions to be compared with the host CPU.
pub(crate) struct Generator {
    templates: Vec<(Code, Vec<Template>)>,
}

/// An encoding that decodes to its instruction once operand bytes are appended.
#[derive(Clone, Debug)]
struct Template {
    prefixes: Vec<u8>,
    rex: u8,
    opcode: Vec<u8>,
    /// ModRM byte, if the instruction has one.
    modrm: u8,
    has_memory: bool,
}

/// The first byte of a three-byte VEX prefix.
const VEX: u8 = 0xC4;
const OPTIONS: u32 = DecoderOptions::NO_MPFX_0FBC | DecoderOptions::NO_MPFX_0FBD | DecoderOptions::NO_WBNOINVD;

pub(crate) fn decode(bytes: &[u8], rip: u64) -> (Instruction, ConstantOffsets) {
    let options = if Engine::current().model == Model::V3 { DecoderOptions::NO_WBNOINVD } else { OPTIONS };
    let mut decoder = Decoder::with_ip(64, bytes, rip, options);
    let instruction = decoder.decode();
    (instruction, decoder.get_constant_offsets(&instruction))
}

impl Generator {
    /// Searches all opcodes for the instructions that `wanted` accepts.
    pub(crate) fn new(wanted: impl Fn(&Instruction) -> bool) -> Self {
        let mut starts = Vec::new();
        for map in [&[][..], &[0x0F], &[0x0F, 0x38], &[0x0F, 0x3A]] {
            for prefixes in [&[][..], &[0x66], &[0xF2], &[0xF3], &[0x66, 0xF2], &[0x66, 0xF3], &[0x67]] {
                starts.extend([0, 0x48].map(|rex| (prefixes, rex, map.to_vec())));
            }
        }
        if Engine::current().model == Model::V3 {
            // VEX prefixes for each opcode map, W, L and implied prefix. Gathers need a mask register that is not the first.
            for (map, bits) in (1..=3).flat_map(|map| (0..16u8).map(move |bits| (map, bits >> 3 << 7 | bits & 7))) {
                starts.push((&[], 0, vec![VEX, 0xE0 | map, bits | 0x78]));
                starts.extend((map == 2).then(|| (&[][..], 0, vec![VEX, 0xE0 | map, bits | 0x68])));
            }
        }

        let mut found: BTreeMap<u32, (Code, Vec<Template>)> = BTreeMap::new();
        for ((prefixes, rex, start), opcode) in starts.iter().flat_map(|start| (0..=255).map(move |opcode| (start, opcode))) {
            // ModRM: a memory form for each value of the reg field, and all register forms, or for VEX one for each value.
            let is_vex = start.first() == Some(&VEX);
            let register_forms = (0xC0..=0xFF).step_by(if is_vex { 8 } else { 1 });
            for modrm in (0..8).map(|middle| middle << 3).chain(register_forms).chain(is_vex.then_some(0x0C)) {
                let opcode = [start, &[opcode][..]].concat();
                let template = Template { prefixes: prefixes.to_vec(), rex: *rex, opcode, modrm, has_memory: false };
                let (instruction, _) = decode(&template.bytes(&[], 0, modrm, &[0; 8]), CODE);
                if !wanted(&instruction) {
                    continue;
                }

                let (_, templates) = found.entry(instruction.code() as u32).or_insert((instruction.code(), Vec::new()));
                let has_memory = instruction.op_kinds().any(|kind| kind == OpKind::Memory);
                // Limit memory forms and register forms separately. Memory forms are found first and would otherwise use up the
                // limit.
                let alike = templates.iter().filter(|other| other.has_memory == has_memory).count();
                if alike < if has_memory { 8 } else { 4 } {
                    templates.push(Template { has_memory, ..template });
                }
            }
        }
        Self { templates: found.into_values().collect() }
    }

    pub(crate) fn codes(&self) -> impl Iterator<Item = Code> {
        self.templates.iter().map(|(code, _)| *code)
    }

    /// Generates an instruction that `wanted` accepts, with its initial registers.
    pub(crate) fn next(&self, rng: &mut Rng, wanted: impl Fn(&Instruction) -> bool) -> (Instruction, Case) {
        loop {
            let (code, templates) = &self.templates[rng.usize(..self.templates.len())];
            let template = &templates[rng.usize(..templates.len())];
            for _ in 0..8 {
                let bytes = template.vary(rng);
                let rip = place_for(rng);
                let (instruction, offsets) = decode(&bytes, rip);
                if instruction.code() == *code && wanted(&instruction) {
                    let mut code = [0xCC; CODE_BYTES];
                    code[..instruction.len()].copy_from_slice(&bytes[..instruction.len()]);
                    return fill(rng, instruction, offsets, code);
                }
            }
        }
    }
}

impl Template {
    fn bytes(&self, before: &[u8], rex: u8, modrm: u8, after: &[u8]) -> Vec<u8> {
        let rex = if self.rex | rex == 0 { None } else { Some(0x40 | self.rex | rex) };
        let parts = [before, &self.prefixes, rex.as_slice(), &self.opcode, &[modrm], after];
        parts.concat()
    }

    /// Encodes the template with random operands, and sometimes redundant prefixes.
    fn vary(&self, rng: &mut Rng) -> Vec<u8> {
        let more = [0x26, 0x2E, 0x36, 0x3E, 0x64, 0x65, 0x66, 0x67, 0xF0, 0xF0, 0xF0, 0xF2, 0xF3];
        let before: Vec<u8> =
            (0..if rng.u8(..4) == 0 { rng.u8(1..3) } else { 0 }).map(|_| more[rng.usize(..more.len())]).collect();
        let rex = if rng.bool() { 0x40 | rng.u8(..8) } else { 0 };
        let modrm = match rng.u8(..8) {
            0 => self.modrm,
            1 => rng.u8(..),
            // Vary the addressing mode or the r/m register.
            2..=5 if self.modrm < 0xC0 => self.modrm & 0x38 | rng.u8(..3) << 6 | rng.u8(..8),
            2..=5 => self.modrm & 0x38 | 0xC0 | rng.u8(..8),
            _ => self.modrm & 0xC0 | rng.u8(..64),
        };
        let mut after = Vec::new();
        while after.len() < 14 {
            after.extend_from_slice(&value(rng).to_le_bytes()[..rng.usize(1..9)]);
        }
        if self.opcode[0] != VEX || self.opcode.len() != 4 {
            return self.bytes(&before, rex, modrm, &after);
        }

        // Vary the register extensions, sometimes VEX.vvvv, and sometimes use the two-byte prefix.
        let mut opcode = self.opcode.clone();
        opcode[1] ^= rng.u8(..8) << 5;
        opcode[2] ^= if rng.u8(..4) == 0 { 0 } else { rng.u8(..16) << 3 };
        if opcode[1] & 0x7F == 0x61 && opcode[2] < 0x80 {
            opcode = vec![0xC5, opcode[1] & 0x80 | opcode[2], opcode[3]];
        }
        Self { opcode, ..self.clone() }.bytes(&before, 0, modrm, &after)
    }
}

/// Chooses RIP: inside a code page, or near the end of one.
fn place_for(rng: &mut Rng) -> u64 {
    match rng.u8(..8) {
        0 => CODE + 0x1000 - rng.u64(1..17),
        1 => CODE + 0x2000 - rng.u64(1..17),
        _ => CODE + rng.u64(..0x1F00),
    }
}

/// Returns a random value, biased towards edge cases.
pub(crate) fn value(rng: &mut Rng) -> u64 {
    match rng.u8(..8) {
        0 => rng.u64(..),
        1 => rng.u64(..) & rng.u64(..) & rng.u64(..),
        2 => 1 << rng.u8(..64),
        3 => u64::MAX << rng.u8(..64),
        4 => rng.u64(..70),
        5 => rng.u64(..70).wrapping_neg(),
        6 => (i64::MAX as u64) >> rng.u8(..64),
        _ => 0,
    }
}

/// Returns a data address: usually valid, otherwise near a page boundary or invalid.
fn address(rng: &mut Rng) -> u64 {
    match rng.u8(..32) {
        0..=19 => DATA + rng.u64(0x100..0x1E00),
        20..=27 => (DATA + rng.u64(..6) * 0x1000 + rng.u64(..33)).wrapping_sub(16),
        28 | 29 => DATA + rng.u64(..0x5000),
        30 => CODE + rng.u64(..0x2000),
        _ => value(rng),
    }
}

/// Chooses the initial register values. If the memory operand has no base register through which to set its address, patches
/// the displacement in the code instead.
fn fill(rng: &mut Rng, instruction: Instruction, offsets: ConstantOffsets, mut code: [u8; CODE_BYTES]) -> (Instruction, Case) {
    let mut general: [u64; 16] = std::array::from_fn(|_| if rng.u8(..3) == 0 { address(rng) } else { value(rng) });
    if rng.u8(..16) != 0 {
        general[4] = address(rng) & !7;
    }
    let repeats = instruction.is_string_instruction() && (instruction.has_rep_prefix() || instruction.has_repne_prefix());
    if instruction.is_string_instruction() {
        (general[6], general[7]) = (address(rng), address(rng));
    }
    if repeats {
        general[1] = rng.u64(..9);
    }
    if instruction.mnemonic() == Mnemonic::Xlatb {
        general[3] = address(rng);
    }
    if matches!(instruction.mnemonic(), Mnemonic::Bt | Mnemonic::Bts | Mnemonic::Btr | Mnemonic::Btc) && rng.u8(..4) != 0 {
        // Keep the bit offset near the operand.
        if instruction.op1_kind() == OpKind::Register {
            general[number(instruction.op1_register())] = (rng.u64(..512)).wrapping_sub(256);
        }
    }
    let mut instruction = instruction;
    if instruction.op_kinds().any(|kind| kind == OpKind::Memory) {
        let segment = match instruction.memory_segment() {
            Register::FS => FS,
            Register::GS => GS,
            _ => 0,
        };
        let to = address(rng).wrapping_sub(segment);
        let base = instruction.memory_base();
        let index = if instruction.is_vsib() { Register::None } else { instruction.memory_index() };
        if base.is_gpr() {
            let indexed = match index {
                Register::None => 0,
                Register::AL => general[0] & 0xFF,
                index => general[number(index)] * u64::from(index != base),
            };
            let scaled = indexed.wrapping_mul(u64::from(instruction.memory_index_scale()));
            let value = to.wrapping_sub(scaled).wrapping_sub(instruction.memory_displacement64());
            // 32-bit addressing ignores the upper half.
            general[number(base)] = if base.size() == 4 { value & 0xFFFF_FFFF | rng.u64(..) << 32 } else { value };
        } else {
            if index != Register::None {
                general[number(index)] = rng.u64(..64);
            }
            let scaled =
                if index == Register::None { 0 } else { general[number(index)] * u64::from(instruction.memory_index_scale()) };
            let from = if matches!(base, Register::RIP | Register::EIP) { instruction.next_ip() } else { scaled };
            let displacement = to.wrapping_sub(from).to_le_bytes();
            let (at, size) = (offsets.displacement_offset(), offsets.displacement_size());
            code[at..at + size].copy_from_slice(&displacement[..size]);
            instruction = decode(&code, instruction.ip()).0;
        }
    }
    let fx = initial_fx();
    // Randomize the arithmetic flags, and half of the time also the direction flag (DF).
    let rflags = rng.u64(..) & if rng.bool() { 0xCD5 } else { 0x8D5 } | 0x202;
    (
        instruction,
        Case { general, rip: instruction.ip(), rflags, code, repeats, traps: needs_trap(&instruction), fx, ymm_high: [0; 256] },
    )
}

/// The floating-point registers of a new process.
pub(crate) fn initial_fx() -> [u8; 512] {
    let mut fx = [0; 512];
    fx[..2].copy_from_slice(&0x37Fu16.to_le_bytes());
    fx[24..28].copy_from_slice(&0x1F80u32.to_le_bytes());
    fx
}

/// Returns whether the case must be stopped by the trap flag (TF) instead of a following breakpoint instruction: the
/// instruction branches, accesses RFLAGS, or reaches the end of the code pages.
fn needs_trap(instruction: &Instruction) -> bool {
    instruction.flow_control() != FlowControl::Next
        || matches!(instruction.mnemonic(), Mnemonic::Pushf | Mnemonic::Pushfq | Mnemonic::Popf | Mnemonic::Popfq)
        || instruction.next_ip() >= CODE + 0x2000
}

fn number(register: Register) -> usize {
    register.full_register().number()
}

/// Matches the instructions that x86-64-v3 adds for general-purpose registers.
pub(crate) fn is_integer_of_v3(instruction: &Instruction) -> bool {
    use CpuidFeature::{BMI1, BMI2, LZCNT, MOVBE};
    instruction.cpuid_features().iter().all(|feature| [BMI1, BMI2, LZCNT, MOVBE].contains(feature))
}

/// Matches all instructions up to x86-64-v2 that use no floating-point registers.
pub(crate) fn is_integer(instruction: &Instruction) -> bool {
    use CpuidFeature::{
        CLFSH, CMOV, CMPXCHG16B, CPUID, CX8, INTEL186, INTEL286, INTEL386, INTEL486, INTEL8086, INTEL8086_ONLY, MSR,
        MULTIBYTENOP, PAUSE, POPCNT, RDPMC, SSE4_2, SYSCALL, TSC, X64,
    };
    use Mnemonic::{Lfence, Mfence, Movnti, Prefetchnta, Prefetcht0, Prefetcht1, Prefetcht2, Sfence};
    let features = [
        CLFSH,
        CMOV,
        CMPXCHG16B,
        CPUID,
        CX8,
        INTEL186,
        INTEL286,
        INTEL386,
        INTEL486,
        INTEL8086,
        INTEL8086_ONLY,
        MSR,
        MULTIBYTENOP,
        PAUSE,
        POPCNT,
        RDPMC,
        SSE4_2,
        SYSCALL,
        TSC,
        X64,
    ];
    let is_vector = |register: Register| register.is_xmm() || register.is_mm() || register.is_st();
    // SSE instructions that use only general-purpose registers.
    let is_known = matches!(
        instruction.mnemonic(),
        Movnti | Lfence | Mfence | Sfence | Prefetchnta | Prefetcht0 | Prefetcht1 | Prefetcht2
    ) || instruction.cpuid_features().iter().all(|feature| features.contains(feature));
    !instruction.is_invalid()
        && instruction.mnemonic() != Mnemonic::Wait
        && is_known
        && !(0..instruction.op_count())
            .any(|n| instruction.op_kind(n) == OpKind::Register && is_vector(instruction.op_register(n)))
}
