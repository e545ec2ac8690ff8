//! Several instructions in a row against the host's own CPU: the interpreter has handlers for runs of them, which a single
//! instruction never reaches.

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
/// Has a small number.
const RDI: u8 = 7;
/// Has the address of the last breakpoint.
const R15: u8 = 15;
/// Those that instructions may change.
const FREE: [u8; 11] = [0, 1, 2, 6, 8, 9, 10, 11, 12, 13, 14];
const STACK: u64 = DATA + 0x4800;

/// Writes to both pages of data and to the stack, so that they are known: or byte [DATA], 0; or byte [DATA + 0x1000], 0; push r15
const BEFORE: [u8; 18] = [0x80, 0x0C, 0x25, 0, 0, 0x20, 0, 0, 0x80, 0x0C, 0x25, 0, 0x10, 0x20, 0, 0, 0x41, 0x57];
/// No step, so that a run ends before it: CLD.
const APART: u8 = 0xFC;

#[derive(Clone, Copy, Debug)]
enum Step {
    Sum,
    Load,
    Store,
}

/// What follows the steps.
#[derive(Clone, Copy, Debug)]
enum Last {
    /// By the opcode and, for those that have one there, the number in its second byte; with a conditional jump behind it or not.
    Operation {
        opcode: u8,
        middle: Option<u8>,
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
    lasts.extend([&[0xE8, 1, 0, 0, 0][..], &[0xEB, 1], &[0x41, 0xFF, 0xE7], &[0x41, 0xFF, 0xD7], &[APART]].map(Last::Bytes));
    for (is_wide, has_memory) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut add = |opcode, middle, jumps| lasts.push(Last::Operation { opcode, middle, is_wide, has_memory, jumps });
        // ADD, OR, AND, SUB and XOR with a register and with a number; MOV; CMP and TEST of all forms.
        for middle in [0, 1, 4, 5, 6] {
            add(middle << 3 | 1, None, false);
            add(0x83, Some(middle), false);
        }
        add(0x89, None, false);
        [0x38, 0x39, 0x3A, 0x3B, 0x84, 0x85].into_iter().for_each(|opcode| add(opcode, None, true));
        [(0x80, 7), (0x83, 7), (0xF6, 0)].into_iter().for_each(|(opcode, middle)| add(opcode, Some(middle), true));
    }
    lasts
}

/// All orders of one to four.
fn orders() -> Vec<Vec<Step>> {
    let order = |length, number: usize| {
        (0..length).map(|at| [Step::Sum, Step::Load, Step::Store][number / 3usize.pow(at) % 3]).collect()
    };
    (1..=4).flat_map(|length| (0..3usize.pow(length)).map(move |number| order(length, number))).collect()
}

struct Program<'a> {
    code: Vec<u8>,
    rng: &'a mut Rng,
    /// Whether steps may move the stack.
    may_push: bool,
}

impl Program<'_> {
    fn free(&mut self) -> u8 {
        FREE[self.rng.usize(..FREE.len())]
    }

    /// An instruction whose second byte has `middle`, or a register; and another register, or memory.
    fn with_operands(&mut self, is_wide: bool, opcode: &[u8], middle: Option<u8>, has_memory: bool) {
        let (middle, other) = (middle.unwrap_or_else(|| self.free()), self.free());
        let rex = 0x40 | u8::from(is_wide) << 3 | middle >> 3 << 2;
        let middle = (middle & 7) << 3;
        let (segment, rex, rest) = match self.rng.u8(..6) {
            _ if !has_memory => (None, rex | other >> 3, vec![0xC0 | middle | other & 7]),
            0 => (Some(0x64), rex, vec![0x40 | middle | RDI, self.rng.u8(..)]),
            1 => (None, rex, vec![0x44 | middle, self.rng.u8(..4) << 6 | RDI << 3 | RBX, self.rng.u8(..)]),
            _ => (None, rex, vec![0x40 | middle | RBX, self.rng.i8(-16..16) as u8]),
        };
        // Without a prefix, bytes 4 to 7 are AH to BH: these may be read.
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

    /// Jumps lead over one breakpoint to another.
    fn last(&mut self, last: Last) {
        match last {
            Last::Operation { opcode, middle, is_wide, has_memory, jumps } => {
                self.with_operands(is_wide, &[opcode], middle, has_memory);
                self.number(usize::from(middle.is_some()));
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
    let mut program = Program { code: [&BEFORE[..], &[APART]].concat(), rng, may_push: !matches!(last, Last::Return) };
    steps.iter().for_each(|step| program.step(*step));
    program.last(last);
    let Program { code, rng, .. } = program;
    let mut general: [u64; 16] = std::array::from_fn(|_| value(rng));
    // Mostly where all is well; else over the end of a page, and where a write or any access faults.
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
    // Now and then over the end of a page, where a block ends.
    let rip = if rng.u8(..16) == 0 { CODE + 0x1000 - rng.u64(1..64) } else { CODE + rng.u64(..0xF00) };
    general[usize::from(R15)] = rip + CODE_BYTES as u64 - 1;
    let mut whole = [0xCC; CODE_BYTES];
    whole[..code.len()].copy_from_slice(code);
    let rflags = rng.u64(..) & 0x8D5 | 0x202;
    Case { general, rip, rflags, code: whole, repeats: false, traps: false, fx: initial_fx() }
}

/// Returns how many of them came to their end without a fault.
fn compare(rng: &mut Rng, cases: &[Case]) -> usize {
    let page = |rng: &mut Rng| -> Page { std::array::from_fn(|_| rng.u8(..)) };
    let readable = page(rng);
    let (mut native, mut interpreted) = (Native::new(&readable), Interpreted::new(&readable));
    // Says that all flags are defined but AF, as they are after each of these instructions.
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

/// Each run before each end, once. Returns how many these are.
pub(crate) fn compare_all(rng: &mut Rng) -> usize {
    let mut cases = Vec::new();
    for last in lasts() {
        cases.extend(orders().iter().map(|steps| case(rng, steps, last)));
    }
    assert!(compare(rng, &cases) > cases.len() * 3 / 4, "too many fault before their end");
    cases.len()
}

#[test]
fn runs_of_instructions_do_what_the_hosts_cpu_does() {
    let mut rng = Rng::with_seed(seed());
    println!("held: {} runs", (0..count(2, 200)).map(|_| compare_all(&mut rng)).sum::<usize>());
}

#[test]
fn a_pop_into_memory_takes_the_address_after_it_however_that_is_formed() {
    let mut rng = Rng::with_seed(seed());
    let mut general = [0; 16];
    general[usize::from(RSP)] = STACK;
    // pop [rsp + 16], of 8 and 2 bytes; with ESP; with FS and GS, whose bases are taken off again.
    let mut programs = vec![vec![0x8F, 0x44, 0x24, 16], vec![0x66, 0x8F, 0x44, 0x24, 16], vec![0x67, 0x8F, 0x44, 0x24, 16]];
    for (prefix, base) in [(0x64, FS), (0x65, GS)] {
        programs.push([&[prefix, 0x8F, 0x84, 0x24][..], &16u64.wrapping_sub(base).to_le_bytes()[..4]].concat());
    }
    let cases: Vec<Case> = programs.iter().map(|code| with_code(code, general, &mut rng)).collect();
    assert_eq!(compare(&mut rng, &cases), cases.len());
}

#[test]
fn a_pop_into_no_address_by_the_stack_pointer_is_the_stacks_fault() {
    const LAST_PAGE: u64 = (1 << 47) - 0x1000;
    let mut machine = kernel(program!("pop qword ptr [rsp + 0x7FFFFFF8]"));
    // The last page of the lower addresses, through the last entry of a table that is each of its three levels and the page.
    machine.write(0x1000 + 255 * 8, &0x8003u64.to_le_bytes());
    machine.write(0x8FF8, &0x8003u64.to_le_bytes());
    machine.write(TASK + 0x24, &KERNEL_STACK.to_le_bytes());
    machine.set_gate(12, HANDLERS + 12 * 4, 0, 1);
    change(&mut machine, |state| state.general[usize::from(RSP)] = LAST_PAGE);
    assert_eq!(fault(&mut machine), (12, Some(0), 0));
}
