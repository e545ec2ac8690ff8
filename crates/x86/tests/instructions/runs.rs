//! Differential tests of instruction sequences against the host CPU. They reach the fused handlers, which single instructions
//! never do.

use fastrand::Rng;
use iced_x86::Instruction;

use crate::generate::{decode, initial_fx, value};
use crate::host::{count, difference, seed};
use crate::interpreted::Interpreted;
use crate::machine::native::{ABSENT, BATCH, CODE, CODE_BYTES, Case, DATA, FS, GS, Native, Page, READABLE};
use crate::machine::tables::{HANDLERS, KERNEL_STACK, TASK};
use crate::program;
use crate::registers::{change, fault, kernel};

const RBX: u8 = 3;
const RSP: u8 = 4;
const RBP: u8 = 5;
/// In the generated programs, RDI holds a small index for memory operands.
const RDI: u8 = 7;
/// In the generated programs, R15 holds the address of the last breakpoint, as the target of indirect branches.
const R15: u8 = 15;
/// Registers that instructions may modify.
const FREE: [u8; 11] = [0, 1, 2, 6, 8, 9, 10, 11, 12, 13, 14];
const STACK: u64 = DATA + 0x4800;

/// Loads both data pages and the stack into the TLB: or byte [DATA], 0; or byte [DATA + 0x1000], 0; push r15
const PROLOGUE: [u8; 18] = [0x80, 0x0C, 0x25, 0, 0, 0x20, 0, 0, 0x80, 0x0C, 0x25, 0, 0x10, 0x20, 0, 0, 0x41, 0x57];
/// The opcode of CLD. The interpreter never fuses CLD with other instructions, so it ends a fused run.
const SEPARATOR: u8 = 0xFC;

#[derive(Clone, Copy, Debug)]
enum Step {
    Sum,
    Load,
    Store,
}

/// The final instruction of a generated program, which follows its sum, load and store instructions.
#[derive(Clone, Copy, Debug)]
enum Last {
    /// An ALU instruction: its opcode, any ModRM opcode extension, and whether a conditional jump follows.
    Operation {
        opcode: u8,
        reg_field: Option<u8>,
        is_wide: bool,
        has_memory: bool,
        jumps: bool,
    },
    Bytes(&'static [u8]),
    ConditionalJump,
    Return,
}

fn lasts() -> Vec<Last> {
    let mut lasts = vec![Last::ConditionalJump, Last::Return];
    // call, jmp, jmp r15, call r15
    lasts
        .extend([&[0xE8, 1, 0, 0, 0][..], &[0xEB, 1], &[0x41, 0xFF, 0xE7], &[0x41, 0xFF, 0xD7], &[SEPARATOR]].map(Last::Bytes));
    for (is_wide, has_memory) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut add = |opcode, reg_field, jumps| lasts.push(Last::Operation { opcode, reg_field, is_wide, has_memory, jumps });
        // ADD, OR, AND, SUB and XOR with a register and with an immediate; MOV; all forms of CMP and TEST.
        for reg_field in [0, 1, 4, 5, 6] {
            add(reg_field << 3 | 1, None, false);
            add(0x83, Some(reg_field), false);
        }
        add(0x89, None, false);
        [0x38, 0x39, 0x3A, 0x3B, 0x84, 0x85].into_iter().for_each(|opcode| add(opcode, None, true));
        [(0x80, 7), (0x83, 7), (0xF6, 0)].into_iter().for_each(|(opcode, reg_field)| add(opcode, Some(reg_field), true));
    }
    lasts
}

/// Returns all sequences of one to four steps.
fn orders() -> Vec<Vec<Step>> {
    let order = |length, number: usize| {
        (0..length).map(|at| [Step::Sum, Step::Load, Step::Store][number / 3usize.pow(at) % 3]).collect()
    };
    (1..=4).flat_map(|length| (0..3usize.pow(length)).map(move |number| order(length, number))).collect()
}

struct Program<'a> {
    code: Vec<u8>,
    rng: &'a mut Rng,
    /// Whether the generated instructions may change the stack pointer.
    may_push: bool,
}

impl Program<'_> {
    fn free(&mut self) -> u8 {
        FREE[self.rng.usize(..FREE.len())]
    }

    /// Emits an instruction with a ModRM byte: `reg_field` or a random register, and a register or memory operand.
    fn with_operands(&mut self, is_wide: bool, opcode: &[u8], reg_field: Option<u8>, has_memory: bool) {
        let (reg_field, other) = (reg_field.unwrap_or_else(|| self.free()), self.free());
        let rex = 0x40 | u8::from(is_wide) << 3 | reg_field >> 3 << 2;
        let reg_field = (reg_field & 7) << 3;
        let (segment, rex, rest) = match self.rng.u8(..6) {
            _ if !has_memory => (None, rex | other >> 3, vec![0xC0 | reg_field | other & 7]),
            0 => (Some(0x64), rex, vec![0x40 | reg_field | RDI, self.rng.u8(..)]),
            1 => (None, rex, vec![0x44 | reg_field, self.rng.u8(..4) << 6 | RDI << 3 | RBX, self.rng.u8(..)]),
            _ => (None, rex, vec![0x40 | reg_field | RBX, self.rng.i8(-16..16) as u8]),
        };
        // Without REX, byte registers 4 to 7 are AH to BH, which may be read.
        let has_rex = rex != 0x40 || self.rng.bool();
        self.code.extend(segment.into_iter().chain(has_rex.then_some(rex)).chain(opcode.iter().copied()).chain(rest));
    }

    fn number(&mut self, bytes: usize) {
        let number = value(self.rng).to_le_bytes();
        self.code.extend(&number[..bytes]);
    }

    fn step(&mut self, step: Step) {
        let (is_wide, register) = (self.rng.bool(), self.free());
        let short = |opcode: u8, is_wide: bool| [0x40 | u8::from(is_wide) << 3 | register >> 3, opcode | register & 7];
        match (step, self.rng.u8(..6)) {
            (Step::Sum, 0) => self.with_operands(is_wide, &[0x8D], None, true),
            (Step::Sum, 1) => {
                self.code.extend(short(0xB8, is_wide));
                self.number(if is_wide { 8 } else { 4 });
            }
            (Step::Sum, 2) => self.with_operands(false, &[0x0F, 0x1F], Some(0), true),
            (Step::Sum | Step::Load, which @ 3..=4) => {
                self.with_operands(is_wide, &[0x0F, 0xB3 + which], None, matches!(step, Step::Load));
            }
            (Step::Sum, _) => self.with_operands(is_wide, &[0x8B], None, false),
            (Step::Load, 0) if self.may_push => self.code.extend(short(0x58, false)),
            (Step::Load, 1) if self.may_push && self.rng.u8(..4) == 0 => self.code.push(0xC9),
            (Step::Load, _) => self.with_operands(is_wide, &[0x8B], None, true),
            (Step::Store, 0) if self.may_push => self.code.extend(short(0x50, false)),
            (Step::Store, 1) if self.may_push => {
                self.code.push(0x68);
                self.number(4);
            }
            (Step::Store, 2) => {
                self.with_operands(true, &[0xC7], Some(0), true);
                self.number(4);
            }
            (Step::Store, _) => self.with_operands(true, &[0x89], None, true),
        }
    }

    /// Emits the final instruction. A taken jump skips one breakpoint and hits another.
    fn last(&mut self, last: Last) {
        match last {
            Last::Operation { opcode, reg_field, is_wide, has_memory, jumps } => {
                self.with_operands(is_wide, &[opcode], reg_field, has_memory);
                self.number(usize::from(reg_field.is_some()));
                if jumps {
                    self.last(Last::ConditionalJump);
                }
            }
            Last::Bytes(bytes) => self.code.extend(bytes),
            Last::ConditionalJump => self.code.extend([0x70 | self.rng.u8(..16), 1]),
            Last::Return => self.code.push(0xC3),
        }
    }
}

fn case(rng: &mut Rng, steps: &[Step], last: Last) -> Case {
    let mut program = Program { code: [&PROLOGUE[..], &[SEPARATOR]].concat(), rng, may_push: !matches!(last, Last::Return) };
    steps.iter().for_each(|step| program.step(*step));
    program.last(last);
    let Program { code, rng, .. } = program;
    let mut general: [u64; 16] = std::array::from_fn(|_| value(rng));
    // Usually a valid address; otherwise a page boundary, a read-only page or an invalid address.
    general[usize::from(RBX)] = match rng.u8(..16) {
        0 => DATA + 0x1000,
        1 => READABLE,
        2 => ABSENT,
        3 => 1 << 47,
        _ => DATA + rng.u64(0x100..0x1D00),
    };
    general[usize::from(RSP)] = STACK;
    general[usize::from(RBP)] = STACK + 0x100;
    general[usize::from(RDI)] = rng.u64(..16);
    with_code(&code, general, rng)
}

fn with_code(code: &[u8], mut general: [u64; 16], rng: &mut Rng) -> Case {
    // Sometimes cross a page boundary, which ends a block.
    let rip = if rng.u8(..16) == 0 { CODE + 0x1000 - rng.u64(1..64) } else { CODE + rng.u64(..0xF00) };
    general[usize::from(R15)] = rip + CODE_BYTES as u64 - 1;
    let mut whole = [0xCC; CODE_BYTES];
    whole[..code.len()].copy_from_slice(code);
    let rflags = rng.u64(..) & 0x8D5 | 0x202;
    Case { general, rip, rflags, code: whole, repeats: false, traps: false, fx: initial_fx(), ymm_high: [0; 256] }
}

/// Compares the cases, and returns how many completed without a fault.
fn compare(rng: &mut Rng, cases: &[Case]) -> usize {
    let page = |rng: &mut Rng| -> Page { std::array::from_fn(|_| rng.u8(..)) };
    let readable = page(rng);
    let (mut native, mut interpreted) = (Native::new(&readable), Interpreted::new(&readable));
    // Compare flags as if the sequence were one AND: like all instructions used here, AND defines every flag except AF.
    let and: Instruction = decode(&[0x21, 0xC0], CODE).0;
    let mut ended = 0;
    for batch in cases.chunks(BATCH) {
        let memory = [page(rng), page(rng), page(rng)];
        for (case, expected) in batch.iter().zip(native.run(&memory, batch)) {
            let found = interpreted.run(&memory, case, false, false).unwrap();
            assert_eq!(difference(&and, case, expected, &found), None, "{:02x?} {:x?}", case.code, case.general);
            ended += usize::from(expected.vector == 1);
        }
    }
    ended
}

/// Compares every run with every final instruction, and returns the number of cases.
pub(crate) fn compare_all(rng: &mut Rng) -> usize {
    let mut cases = Vec::new();
    for last in lasts() {
        cases.extend(orders().iter().map(|steps| case(rng, steps, last)));
    }
    assert!(compare(rng, &cases) > cases.len() * 3 / 4, "too many cases fault before completing");
    cases.len()
}

#[test]
fn fused_runs_match_the_host_cpu() {
    let mut rng = Rng::with_seed(seed());
    println!("held: {} runs", (0..count(2, 20)).map(|_| compare_all(&mut rng)).sum::<usize>());
}

#[test]
fn pop_to_memory_uses_the_incremented_stack_pointer() {
    let mut rng = Rng::with_seed(seed());
    let mut general = [0; 16];
    general[usize::from(RSP)] = STACK;
    // pop [rsp + 16]: 8 and 2 bytes; with ESP; with FS and GS, whose bases are subtracted from the displacement.
    let mut programs = vec![vec![0x8F, 0x44, 0x24, 16], vec![0x66, 0x8F, 0x44, 0x24, 16], vec![0x67, 0x8F, 0x44, 0x24, 16]];
    for (prefix, base) in [(0x64, FS), (0x65, GS)] {
        programs.push([&[prefix, 0x8F, 0x84, 0x24][..], &16u64.wrapping_sub(base).to_le_bytes()[..4]].concat());
    }
    let cases: Vec<Case> = programs.iter().map(|code| with_code(code, general, &mut rng)).collect();
    assert_eq!(compare(&mut rng, &cases), cases.len());
}

#[test]
fn pop_to_non_canonical_rsp_address_raises_stack_fault() {
    const LAST_PAGE: u64 = (1 << 47) - 0x1000;
    let mut machine = kernel(program!("pop qword ptr [rsp + 0x7FFFFFF8]"));
    // Map the highest page of the lower canonical half. One self-referencing page serves as the three lower page table levels
    // and as the mapped page itself.
    machine.write(0x1000 + 255 * 8, &0x8003u64.to_le_bytes());
    machine.write(0x8FF8, &0x8003u64.to_le_bytes());
    machine.write(TASK + 0x24, &KERNEL_STACK.to_le_bytes());
    machine.set_gate(12, HANDLERS + 12 * 4, 0, 1);
    change(&mut machine, |state| state.general[usize::from(RSP)] = LAST_PAGE);
    assert_eq!(fault(&mut machine), (12, Some(0), 0));
}
