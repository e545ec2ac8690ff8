//! x87 execution: loads the guest's FPU state into the host FPU, runs the same instruction there, and saves the state again.
//!
//! An unmasked exception stays pending in the saved state. The FPU raises it only at the next waiting instruction, and none
//! runs before the host FPU is reinitialized.

use std::arch::{asm, naked_asm};

use super::alu::Flags;
use super::float::{Fx, host_control};

/// An x87 (escape) instruction, as an index into [`routines`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Escape(u16);

const WITH_MEMORY: u16 = 512;
const WITH_PREFIX: u16 = WITH_MEMORY + 64;

impl Escape {
    /// Decodes bytes that iced has accepted as a valid instruction. `is_short` selects the 16-bit memory format.
    pub(crate) fn from_code(code: &[u8], is_short: bool) -> Option<Self> {
        let is_prefix = |byte: &u8| matches!(byte, 0x26 | 0x2E | 0x36 | 0x3E | 0x40..=0x4F | 0x64..=0x67 | 0xF0 | 0xF2 | 0xF3);
        let start = code.iter().position(|byte| !is_prefix(byte))?;
        let (opcode, operand) = (u16::from(*code.get(start)?).checked_sub(0xD8)?, u16::from(*code.get(start + 1)?));
        (opcode < 8).then_some(match (operand >= 0xC0, is_short) {
            (true, _) => Self(opcode << 6 | operand & 63),
            (false, false) => Self(WITH_MEMORY + (opcode << 3 | operand >> 3 & 7)),
            (false, true) => Self(WITH_PREFIX + (opcode << 3 | operand >> 3 & 7)),
        })
    }

    pub(crate) fn to_bits(self) -> u16 {
        self.0
    }

    /// Inverse of [`Self::to_bits`].
    pub(crate) fn from_bits(bits: u16) -> Self {
        assert!(bits < WITH_PREFIX + 64);
        Self(bits)
    }
}

/// A four-byte routine for every x87 encoding: 512 register forms, 64 memory forms with the operand at RDI, and those 64 again
/// with an operand size prefix, which affects FNSTENV, FNSAVE, FLDENV and FRSTOR.
#[unsafe(naked)]
extern "C" fn routines() {
    naked_asm!(
        ".set farfork_x87, 0",
        ".rept 512",
        ".byte 0xD8 + (farfork_x87 >> 6), 0xC0 + (farfork_x87 & 63), 0xC3, 0x90",
        ".set farfork_x87, farfork_x87 + 1",
        ".endr",
        ".set farfork_x87, 0",
        ".rept 64",
        ".byte 0xD8 + (farfork_x87 >> 3), 7 + ((farfork_x87 & 7) << 3), 0xC3, 0x90",
        ".set farfork_x87, farfork_x87 + 1",
        ".endr",
        ".set farfork_x87, 0",
        ".rept 64",
        ".byte 0x66, 0xD8 + (farfork_x87 >> 3), 7 + ((farfork_x87 & 7) << 3), 0xC3",
        ".set farfork_x87, farfork_x87 + 1",
        ".endr",
    )
}

/// Buffer for a memory operand, large enough for FNSAVE.
pub(crate) type Operand = [u8; 112];

/// Bits of the status and control words.
const EXCEPTIONS: u16 = 0x3F;
const PRECISION: u16 = 1 << 5;
const SUMMARY: u16 = 1 << 7;
const BUSY: u16 = 1 << 15;

const STATUS_AT: usize = 2;
const TAGS_AT: usize = 4;
const OPCODE_AT: usize = 6;
const CODE_AT: usize = 8;
const DATA_AT: usize = 16;
const STACK_AT: usize = 32;

/// The x87 part of the FXSAVE area.
pub(crate) type Unit = [u8; 160];

impl Fx {
    /// Executes an instruction with `operand` as its memory operand. Returns the resulting AX and flags.
    ///
    /// # Panics
    /// If `waits` is set and an exception is pending. The caller must check [`Self::pending`] first.
    pub(crate) fn escape(&mut self, escape: Escape, waits: bool, operand: &mut Operand, flags: Flags) -> (u64, Flags) {
        let is_pending = self.pending() != 0;
        assert!(!waits || !is_pending, "a pending x87 exception would be raised in the host process");
        self.normalize_fpu_state();
        self.bytes[24..28].copy_from_slice(&host_control().to_le_bytes());
        let routine = (routines as *const () as usize).wrapping_add(4 * usize::from(escape.0));
        let (mut result, mut flags) = (0u64, flags.0);
        // SAFETY: the routine is one of those above and encodes a valid instruction (`Escape::from_code`). It accesses only
        // `operand`, which is large enough for any instruction. The state carries the host's current MXCSR, and no exception
        // reaches the process (see the module documentation). FNINIT restores the empty, default FPU state that Rust expects.
        unsafe {
            asm!(
                "fxrstor64 [{state}]",
                "add al, 127",
                "sahf",
                "call {routine}",
                "mov {result:e}, eax",
                "seto al",
                "lahf",
                "fxsave64 [{state}]",
                "fninit",
                state = in(reg) self.bytes.as_mut_ptr(),
                routine = in(reg) routine,
                result = inout(reg) result,
                in("rdi") operand.as_mut_ptr(),
                inout("eax") flags,
                out("xmm0") _, out("xmm1") _, out("xmm2") _, out("xmm3") _, out("xmm4") _, out("xmm5") _, out("xmm6") _,
                out("xmm7") _, out("xmm8") _, out("xmm9") _, out("xmm10") _, out("xmm11") _, out("xmm12") _, out("xmm13") _,
                out("xmm14") _, out("xmm15") _, out("st(0)") _, out("st(1)") _, out("st(2)") _, out("st(3)") _,
                out("st(4)") _, out("st(5)") _, out("st(6)") _, out("st(7)") _,
            );
        }
        (result & 0xFFFF, Flags(flags))
    }

    /// Normalizes an untrusted FPU state as hardware would. In particular, the host FPU must see a pending exception only if
    /// [`Self::pending`] reports one.
    pub(super) fn normalize_fpu_state(&mut self) {
        self.set_word(0, self.word(0) & 0x1F3F | 0x40);
        let summary = if self.pending() == 0 { 0 } else { SUMMARY | BUSY };
        self.set_word(STATUS_AT, self.word(STATUS_AT) & !(SUMMARY | BUSY) | summary);
        self.bytes[TAGS_AT + 1] = 0;
        self.set_word(OPCODE_AT, self.word(OPCODE_AT) & 0x7FF);
    }

    /// Returns the unmasked exceptions that have not been raised yet.
    pub(crate) fn pending(&self) -> u16 {
        self.word(STATUS_AT) & !self.word(0) & EXCEPTIONS
    }

    /// Returns whether an exception suppressed the last instruction's store.
    pub(crate) fn has_withheld(&self) -> bool {
        self.pending() & !PRECISION != 0
    }

    /// Overwrites the FPU's last-instruction and last-operand pointers, which hold host addresses after an instruction has run,
    /// with the guest's addresses.
    pub(crate) fn set_last(&mut self, before: &Unit, code: u64, data: Option<u64>) {
        self.bytes[CODE_AT..][..8].copy_from_slice(&code.to_le_bytes());
        match data {
            Some(data) => self.bytes[DATA_AT..][..8].copy_from_slice(&data.to_le_bytes()),
            None => self.bytes[DATA_AT..][..8].copy_from_slice(&before[DATA_AT..][..8]),
        }
        if self.pending() == 0 {
            self.bytes[OPCODE_AT..][..2].copy_from_slice(&before[OPCODE_AT..][..2]);
        }
    }

    pub(crate) fn unit(&self) -> Unit {
        let mut unit = [0; 160];
        unit.copy_from_slice(&self.bytes[..160]);
        unit
    }

    pub(crate) fn set_unit(&mut self, unit: &Unit) {
        self.bytes[..160].copy_from_slice(unit);
    }

    fn word(&self, at: usize) -> u16 {
        u16::from_le_bytes([self.bytes[at], self.bytes[at + 1]])
    }

    fn set_word(&mut self, at: usize, word: u16) {
        self.bytes[at..at + 2].copy_from_slice(&word.to_le_bytes());
    }

    /// Returns the TOP field of the status word.
    fn top(&self) -> usize {
        usize::from(self.word(STATUS_AT) >> 11 & 7)
    }

    /// Reads an MMX register: the significand of the physical x87 register with the same number.
    pub(crate) fn mmx(&self, number: u8) -> u64 {
        let at = STACK_AT + 16 * (usize::from(number).wrapping_sub(self.top()) & 7);
        let mut bytes = [0; 8];
        bytes.copy_from_slice(&self.bytes[at..at + 8]);
        u64::from_le_bytes(bytes)
    }

    /// Enters MMX mode: sets TOP to 0 and marks all registers valid.
    pub(crate) fn enter_mmx(&mut self) {
        let top = self.top();
        if top != 0 {
            // FXSAVE stores the registers in stack order, starting at TOP.
            self.bytes[STACK_AT..STACK_AT + 128].rotate_right(16 * top);
            self.set_word(STATUS_AT, self.word(STATUS_AT) & !(7 << 11));
        }
        self.bytes[TAGS_AT] = 0xFF;
    }

    /// Writes an MMX register. Call [`Self::enter_mmx`] first.
    pub(crate) fn set_mmx(&mut self, number: u8, value: u64) {
        let at = STACK_AT + 16 * usize::from(number & 7);
        self.bytes[at..at + 8].copy_from_slice(&value.to_le_bytes());
        self.bytes[at + 8..at + 10].copy_from_slice(&[0xFF; 2]);
    }

    /// Marks all registers empty (EMMS). Call [`Self::enter_mmx`] first.
    pub(crate) fn empty(&mut self) {
        self.bytes[TAGS_AT] = 0;
    }
}
