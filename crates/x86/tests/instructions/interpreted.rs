//! Runs cases on the current engine, in ring 3, with the same pages and segments as the native process.

use x86::cpuid::Model;
use x86::{Segment, State};

use crate::machine::native::{ABSENT, CODE, Case, DATA, FS, GS, Outcome, Page, READABLE, WRITABLE};
use crate::machine::tables::{in_ring_3, with_tables};
use crate::machine::{Engine, Machine};

/// Base of a second mapping of all memory, for ring 0 only.
const KERNEL: u64 = 0xFFFF_8000_0000_0000;
const TRAP: u64 = 1 << 8;

pub(crate) struct Interpreted {
    pub(crate) machine: Machine,
}

impl Interpreted {
    pub(crate) fn new(readable: &Page) -> Self {
        let mut machine = Machine::new(&[]);
        machine.map_all(0);
        for (pages, rights) in [(CODE..CODE + 0x2000, 5), (DATA..DATA + 0x5000, 7), (READABLE..READABLE + 0x1000, 5)] {
            pages.step_by(4096).for_each(|page| machine.map(page, page | rights));
        }
        machine.map(ABSENT, 0);
        machine.write(READABLE, readable);
        // Map `KERNEL` with two large pages.
        machine.write(0x1000 + 256 * 8, &0x6003u64.to_le_bytes());
        machine.write(0x6000, &0x7003u64.to_le_bytes());
        machine.write(0x7000, &[0x83u64.to_le_bytes(), 0x20_0083u64.to_le_bytes()].concat());
        machine.write_tables(KERNEL);
        Self { machine }
    }

    /// Runs a case. `traps` selects TF instead of a trailing breakpoint, and `is_warm` preloads the TLB.
    pub(crate) fn run(&mut self, memory: &[Page; 3], case: &Case, traps: bool, is_warm: bool) -> Result<Outcome, String> {
        for (page, at) in memory.iter().zip(WRITABLE) {
            self.machine.write(at, page);
        }
        // Code that stays the same keeps its translation.
        let code = &case.code[..case.code.len().min((CODE + 0x2000 - case.rip) as usize)];
        if self.machine.read(case.rip, code.len()) != code {
            self.machine.write(case.rip, code);
        }

        let mut state = state(case, traps);
        if self.machine.cpu.model() == Model::V3 {
            state = State { cr4: state.cr4 | 1 << 18, xcr0: 7, ymm_high: case.ymm_high, ..state };
        }
        loop {
            self.machine.cpu.set_state(&state).unwrap();
            if is_warm {
                WRITABLE.into_iter().for_each(|page| self.machine.cpu.learn_page(page, true));
                self.machine.cpu.learn_page(READABLE, false);
            }
            let frame = self.machine.run_to_handler(KERNEL)?;
            let after = self.machine.cpu.state();
            (state.general, state.fx) = (after.general, after.fx);
            state.ymm_high = after.ymm_high;
            (state.rip, state.rflags, state.general[4]) = (frame.rip, frame.rflags, frame.rsp);
            let vector = frame.vector;
            if case.repeats && vector == 1 && state.rip == case.rip {
                continue;
            }
            let is_next = !traps && vector == 3 && case.code[(state.rip - 1 - case.rip) as usize] == 0xCC;
            let (vector, rip) = if is_next { (1, state.rip - 1) } else { (vector, state.rip) };
            return Ok(Outcome {
                general: state.general,
                rip,
                rflags: state.rflags,
                vector,
                error_code: frame.error_code.unwrap_or(0),
                cr2: after.cr2,
                fx: state.fx,
                ymm_high: state.ymm_high,
                memory: WRITABLE.map(|at| self.machine.read(at, 4096).try_into().unwrap()),
            });
        }
    }
}

fn state(case: &Case, traps: bool) -> State {
    let none = Segment::default();
    let state = State {
        general: case.general,
        rip: case.rip,
        rflags: case.rflags | 0x202 | if traps { TRAP } else { 0 },
        segments: [none, none, none, none, Segment { base: FS, ..none }, Segment { base: GS, ..none }],
        // As on Linux: write protection in ring 0, alignment checks, SSE with exceptions, no-execute.
        cr0: 0x8005_0033,
        cr3: 0x1000,
        cr4: 0x6A0,
        efer: 0xD01,
        fx: case.fx,
        ..State::default()
    };
    in_ring_3(with_tables(state, KERNEL))
}

/// Returns the arithmetic flags that are unspecified when an instruction faults on the current engine: translated code does not
/// keep flags that the instruction would overwrite.
pub(crate) fn dead_flags(instruction: &iced_x86::Instruction) -> u64 {
    let overwritten = instruction.rflags_modified() & !instruction.rflags_read();
    if Engine::current().tuning.is_some() { crate::host::to_rflags(overwritten) } else { 0 }
}
