//! The places of the guest's registers, and the host's memory operands.
//!
//! | host register | content |
//! |---|---|
//! | RAX | temporary |
//! | RSI | temporary: the host address from a lookup, or the target of a branch |
//! | RSP | the context |
//! | R10, R11, R9 | the guest's RAX, RSP and RSI |
//! | all others | the guest's register of the same name |
//!
//! The guest's R9, R10 and R11, which compilers use least, are *spilled*: they stay in the context.

use iced_x86::{Instruction, MemoryOperand, Register};

use super::allow::general_operands;
use crate::layout::{Slot, context};

pub(super) const TEMPORARY: Register = Register::RAX;
pub(super) const POINTER: Register = Register::RSI;
pub(super) const GUEST_RAX: Register = Register::R10;
pub(super) const GUEST_RSP: Register = Register::R11;
pub(super) const GUEST_RSI: Register = Register::R9;

/// A set of the guest's general-purpose registers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RegisterSet(u16);

impl RegisterSet {
    pub(super) fn insert(&mut self, register: Register) {
        self.0 |= 1 << number_of(register);
    }

    pub(super) fn contains(self, register: Register) -> bool {
        self.0 & 1 << number_of(register) != 0
    }

    pub(super) fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    pub(super) fn numbers(self) -> impl Iterator<Item = usize> {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            let number = rest.trailing_zeros() as usize;
            rest &= rest.wrapping_sub(1);
            (number < 16).then_some(number)
        })
    }

    pub(super) fn of_operands(instruction: &Instruction) -> Self {
        let mut set = Self::default();
        for (_, register) in general_operands(instruction) {
            set.insert(register);
        }
        set
    }

    pub(super) fn spilled_count(self) -> u32 {
        (self.0 & 0b111 << 9).count_ones()
    }
}

/// Returns the number of the 64-bit register that a general-purpose register is part of.
#[inline(always)]
pub(super) fn number_of(register: Register) -> usize {
    // iced lists the 16-bit, 32-bit and 64-bit registers in order. Among the bytes, AH to BH lie between BL and SPL.
    match register as usize {
        index if index >= Register::AX as usize => (index - Register::AX as usize) % 16,
        index if index >= Register::AH as usize => index - Register::AH as usize,
        index => index - Register::AL as usize,
    }
}

/// The place of a guest register.
#[derive(Clone, Copy, Debug)]
pub(super) enum Home {
    Host(Register),
    Spilled(MemoryOperand),
}

pub(super) fn home_of(register: Register) -> Home {
    match register.full_register() {
        Register::RAX => Home::Host(GUEST_RAX),
        Register::RSP => Home::Host(GUEST_RSP),
        Register::RSI => Home::Host(GUEST_RSI),
        full @ (Register::R9 | Register::R10 | Register::R11) => {
            Home::Spilled(in_context(context::SPILLED + 8 * (full.number() as i32 - 9)))
        }
        full => Home::Host(full),
    }
}

/// Returns the low `size` bytes of a 64-bit register.
pub(super) fn part_of(full: Register, size: usize) -> Register {
    let number = full.number() as u32;
    match size {
        // AH to BH lie between BL and SPL.
        1 => Register::AL + number + if number < 4 { 0u32 } else { 4 },
        2 => Register::AX + number,
        4 => Register::EAX + number,
        _ => full,
    }
}

pub(super) fn slot_of(slot: Slot) -> MemoryOperand {
    in_workspace(slot.offset())
}

/// Returns the operand `[base + offset]`.
pub(super) fn at(base: Register, offset: i64) -> MemoryOperand {
    indexed(base, Register::None, 1, offset)
}

/// Returns the operand `[base + index * scale + offset]`, in its shortest form.
pub(super) fn indexed(base: Register, index: Register, scale: u32, offset: i64) -> MemoryOperand {
    let displacement_size = match base {
        Register::None if index.size() == 4 => 4,
        Register::None | Register::RIP => 8,
        _ => u32::from(offset != 0),
    };
    MemoryOperand::with_base_index_scale_displ_size(base, index, scale, offset, displacement_size)
}

/// Returns a field of the context.
pub(super) fn in_context(offset: i32) -> MemoryOperand {
    at(Register::RSP, offset.into())
}

/// Returns a word at an offset in the workspace.
pub(super) fn in_workspace(offset: usize) -> MemoryOperand {
    at(Register::RIP, offset as i64)
}
