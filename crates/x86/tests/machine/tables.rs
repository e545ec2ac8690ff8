//! Descriptor tables with exception handlers that report their vector.

use x86::{Exit, Segment, State, Table};

use super::Machine;

/// Guest-physical addresses of the tables.
pub(crate) const IDT: u64 = 0x1_0000;
pub(crate) const GDT: u64 = 0x1_1000;
pub(crate) const TASK: u64 = 0x1_2000;
pub(crate) const HANDLERS: u64 = 0x1_3000;
/// Top of the ring 0 stack, used on entry from ring 3.
pub(crate) const KERNEL_STACK: u64 = 0x1_6000;
/// Selectors, as Linux has them.
pub(crate) const KERNEL_CODE: u16 = 0x10;
pub(crate) const KERNEL_DATA: u16 = 0x18;
pub(crate) const USER_DATA: u16 = 0x2B;
pub(crate) const USER_CODE: u16 = 0x33;
pub(crate) const TASK_SELECTOR: u16 = 0x40;

/// The stack frame of a fault, trap or INT.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) vector: u64,
    pub(crate) error_code: Option<u64>,
    pub(crate) rip: u64,
    pub(crate) cs: u64,
    pub(crate) rflags: u64,
    pub(crate) rsp: u64,
    pub(crate) ss: u64,
}

impl Machine {
    /// Writes the tables, assuming that all memory is mapped at `base`.
    pub(crate) fn write_tables(&mut self, base: u64) {
        let descriptors = [
            (KERNEL_CODE, 0x00AF_9B00_0000_FFFFu64),
            (KERNEL_DATA, 0x00CF_9300_0000_FFFF),
            (USER_DATA, 0x00CF_F300_0000_FFFF),
            (USER_CODE, 0x00AF_FB00_0000_FFFF),
            (TASK_SELECTOR, 0x0000_8900_0000_0067 | (TASK & 0xFF_FFFF) << 16),
        ];
        for (selector, descriptor) in descriptors {
            self.write(GDT + u64::from(selector & !7), &descriptor.to_le_bytes());
        }
        self.write(GDT + u64::from(TASK_SELECTOR) + 8, &(base >> 32).to_le_bytes());
        self.write(TASK + 4, &(base + KERNEL_STACK).to_le_bytes());
        // Put the I/O bitmap past the end of the TSS, so that it allows no port.
        self.write(TASK + 0x66, &[0x68, 0]);
        for vector in 0..32 {
            // Each handler is one instruction, `out <vector>, al`, so the port number tells the test which exception occurred.
            self.write(HANDLERS + u64::from(vector) * 4, &[0xE6, vector]);
            self.set_gate(vector, base + HANDLERS + u64::from(vector) * 4, if matches!(vector, 3 | 4) { 3 } else { 0 }, 0);
        }
    }

    /// Installs an interrupt gate to `handler` with the given DPL and IST index.
    pub(crate) fn set_gate(&mut self, vector: u8, handler: u64, privilege: u64, stack: u64) {
        let kind = 0x8E | privilege << 5;
        let low = handler & 0xFFFF | u64::from(KERNEL_CODE) << 16 | stack << 32 | kind << 40 | (handler >> 16 & 0xFFFF) << 48;
        self.write(IDT + u64::from(vector) * 16, &[low.to_le_bytes(), (handler >> 32).to_le_bytes()].concat());
    }

    /// Runs until a handler reports its vector. `base` must match the one passed to `write_tables`.
    pub(crate) fn run_to_handler(&mut self, base: u64) -> Result<Frame, String> {
        let vector = match self.cpu.run() {
            Exit::WritePort { port: port @ 0..32, .. } => u64::from(port),
            exit => return Err(format!("{exit:x?}")),
        };
        let has_code = matches!(vector, 8 | 10..=14 | 17);
        let frame = self.read(self.cpu.state().general[4] - base, 48);
        let word = |index: usize| u64::from_le_bytes(frame[index * 8..][..8].try_into().unwrap());
        let first = usize::from(has_code);
        Ok(Frame {
            vector,
            error_code: has_code.then(|| word(0)),
            rip: word(first),
            cs: word(first + 1),
            rflags: word(first + 2),
            rsp: word(first + 3),
            ss: word(first + 4),
        })
    }
}

/// Points GDTR, IDTR and TR at the tables.
pub(crate) fn with_tables(state: State, base: u64) -> State {
    let mut segments = state.segments;
    segments[1].selector = KERNEL_CODE;
    State {
        segments,
        gdt: Table { base: base + GDT, limit: 0x7F },
        idt: Table { base: base + IDT, limit: 0x1FF },
        task: Segment { selector: TASK_SELECTOR, base: base + TASK, limit: 0x67, attributes: 0x8B },
        ..state
    }
}

/// Switches a state to ring 3.
pub(crate) fn in_ring_3(state: State) -> State {
    let data = Segment { selector: USER_DATA, base: 0, limit: 0xFFFF_FFFF, attributes: 0xC0F3 };
    let code = Segment { selector: USER_CODE, attributes: 0xA0FB, ..data };
    let [_, _, _, _, fs, gs] = state.segments;
    let none = Segment::default();
    State { segments: [none, code, data, none, fs, gs], ..state }
}
