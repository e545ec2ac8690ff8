//! The local APIC (LAPIC) of one vCPU, in xAPIC mode (Intel SDM volume 3, chapter 11). Registers use KVM's layout, so saving
//! and restoring is a copy.

use super::message::{Delivery, Message, Target};
use super::timer::{Mode, Timer};
use super::{Tsc, TscRate};

/// LAPIC registers. Word `i` is at offset `16 * i` of KVM's `kvm_lapic_state`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LapicState {
    /// The registers, in the order of KVM's page.
    pub registers: [u32; 64],
}

/// Side effect of a LAPIC write, which the board must carry out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The write has no effect outside this LAPIC.
    Nothing,
    /// EOI of a level-triggered interrupt: forward it to the IOAPIC.
    End(u8),
    /// Deliver this message.
    Send(Message),
}

/// The local APIC of one vCPU.
#[derive(Clone, Debug)]
pub struct Lapic {
    registers: [u32; 64],
    timer: Timer,
    /// Global enable flag, bit 11 of IA32_APIC_BASE.
    is_on: bool,
    /// Level of LINT0, driven by the PICs.
    lint0: bool,
    /// Errors since the guest last wrote ESR.
    errors: u32,
}

/// LAPIC register indexes: each register's byte offset in the LAPIC page, divided by 16.
mod register {
    pub(super) const ID: usize = 0x02;
    pub(super) const VERSION: usize = 0x03;
    pub(super) const TPR: usize = 0x08;
    pub(super) const PPR: usize = 0x0A;
    pub(super) const EOI: usize = 0x0B;
    pub(super) const LDR: usize = 0x0D;
    pub(super) const DFR: usize = 0x0E;
    pub(super) const SVR: usize = 0x0F;
    pub(super) const ISR: usize = 0x10;
    pub(super) const TMR: usize = 0x18;
    pub(super) const IRR: usize = 0x20;
    pub(super) const ESR: usize = 0x28;
    pub(super) const LVT_CMCI: usize = 0x2F;
    pub(super) const ICR: usize = 0x30;
    pub(super) const ICR_HIGH: usize = 0x31;
    pub(super) const LVT_TIMER: usize = 0x32;
    pub(super) const LVT_LINT0: usize = 0x35;
    pub(super) const LVT_LINT1: usize = 0x36;
    pub(super) const LVT_ERROR: usize = 0x37;
    pub(super) const INITIAL_COUNT: usize = 0x38;
    pub(super) const CURRENT_COUNT: usize = 0x39;
    pub(super) const DIVIDE: usize = 0x3E;
}
use register::*;

/// Version 0x14 with six LVT entries, as in KVM.
const VERSION_AND_VECTORS: u32 = 0x0005_0014;
const MASKED: u32 = 1 << 16;
const SOFTWARE_ENABLED: u32 = 1 << 8;
const SENT_ILLEGAL_VECTOR: u32 = 1 << 5;
const RECEIVED_ILLEGAL_VECTOR: u32 = 1 << 6;
const ILLEGAL_REGISTER: u32 = 1 << 7;

impl Lapic {
    /// Returns the power-on state. LAPIC 0 has LINT0 in ExtINT mode, as a BIOS leaves it.
    #[must_use]
    pub fn new(id: u8, rate: TscRate) -> Self {
        let mut registers = [0; 64];
        registers[ID] = u32::from(id) << 24;
        registers[VERSION] = VERSION_AND_VECTORS;
        registers[DFR] = u32::MAX;
        registers[SVR] = 0xFF;
        registers[LVT_TIMER..=LVT_ERROR].fill(MASKED);
        if id == 0 {
            registers[LVT_LINT0] = 7 << 8;
        }
        Self { registers, timer: Timer::new(rate), is_on: true, lint0: false, errors: 0 }
    }

    /// Handles INIT: resets all registers except the ID, and masks LINT0.
    pub(super) fn reset(&mut self) {
        let id = self.registers[ID];
        let mut fresh = Self::new(0, self.timer.rate());
        fresh.registers[ID] = id;
        fresh.registers[LVT_LINT0] = MASKED;
        *self = Self { is_on: self.is_on, lint0: self.lint0, ..fresh };
    }

    /// Returns the highest pending vector above the processor priority.
    #[must_use]
    pub fn pending(&self) -> Option<u8> {
        if !self.accepts() {
            return None;
        }
        self.highest(IRR).filter(|vector| u32::from(*vector & 0xF0) > self.registers[PPR] & 0xF0)
    }

    /// Acknowledges the [`pending`](Self::pending) interrupt, which stays in service until its EOI.
    pub fn acknowledge(&mut self) -> Option<u8> {
        let vector = self.pending()?;
        self.set(IRR, vector, false);
        self.set(ISR, vector, true);
        self.update_priority();
        Some(vector)
    }

    /// Whether the PICs interrupt this CPU.
    #[must_use]
    pub fn wants_extint(&self) -> bool {
        let vector = self.registers[LVT_LINT0];
        self.lint0 && (!self.is_on || vector & MASKED == 0 && Delivery::of(vector) == Some(Delivery::ExtInt))
    }

    /// Sets LINT0 from the PICs' output. If the guest uses LINT0 as an ordinary line, may return an event for the caller to
    /// deliver.
    #[must_use]
    pub fn set_lint0(&mut self, level: bool) -> Option<Delivery> {
        let rises = level && !self.lint0;
        self.lint0 = level;
        if rises { self.local(LVT_LINT0) } else { None }
    }

    /// Accepts a fixed interrupt.
    pub fn accept(&mut self, vector: u8, is_level: bool) {
        if !self.accepts() {
            return;
        }
        if vector < 16 {
            return self.error(RECEIVED_ILLEGAL_VECTOR);
        }
        self.set(IRR, vector, true);
        self.set(TMR, vector, is_level);
    }

    /// Returns whether `target` includes this LAPIC. Does not handle [`Target::Sender`] and [`Target::Others`], which depend on
    /// the sender.
    #[must_use]
    pub fn is_target(&self, target: Target) -> bool {
        let logical = self.registers[LDR] >> 24;
        match target {
            Target::Physical(id) => id == 0xFF || u32::from(id) == self.registers[ID] >> 24,
            // Broadcast reaches LAPICs without a logical ID too, as in KVM.
            Target::Logical(0xFF) => true,
            // Flat model: one bit per APIC. Cluster model: a cluster ID, then one bit for each of four APICs.
            Target::Logical(set) if self.registers[DFR] >> 28 == 0xF => logical & u32::from(set) != 0,
            Target::Logical(set) => {
                (set >> 4 == 0xF || u32::from(set >> 4) == logical >> 4) && logical & u32::from(set) & 0xF != 0
            }
            Target::All => true,
            Target::Sender | Target::Others => false,
        }
    }

    /// Returns the processor priority (PPR), used to arbitrate [`Delivery::Lowest`].
    pub(super) fn priority(&self) -> u32 {
        self.registers[PPR]
    }

    /// Returns whether the LAPIC is enabled and accepts fixed interrupts.
    #[must_use]
    pub fn accepts(&self) -> bool {
        self.is_on && self.registers[SVR] & SOFTWARE_ENABLED != 0
    }

    /// Returns the global enable flag.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.is_on
    }

    /// Sets the global enable flag.
    pub fn switch(&mut self, is_on: bool) {
        self.is_on = is_on;
    }

    /// CR8: bits 4 to 7 of the task priority.
    #[must_use]
    pub fn cr8(&self) -> u8 {
        self.registers[TPR].to_le_bytes()[0] >> 4
    }

    /// Writes CR8. Only the low four bits are used.
    pub fn set_cr8(&mut self, value: u8) {
        self.registers[TPR] = u32::from(value & 0xF) << 4;
        self.update_priority();
    }

    /// Reads the register at an offset into the page.
    pub fn read(&mut self, offset: u16, now: Tsc) -> u32 {
        let index = usize::from(offset >> 4);
        match index {
            CURRENT_COUNT => self.timer.current_count(now),
            // The EOI register is write-only.
            EOI => 0,
            0..64 => self.registers[index],
            _ => {
                self.error(ILLEGAL_REGISTER);
                0
            }
        }
    }

    /// Writes the register at an offset into the page.
    pub fn write(&mut self, offset: u16, value: u32, now: Tsc) -> Effect {
        let index = usize::from(offset >> 4);
        match index {
            ID | LDR => self.registers[index] = value & 0xFF00_0000,
            TPR => {
                self.registers[TPR] = value & 0xFF;
                self.update_priority();
            }
            EOI => return self.end_of_interrupt(),
            DFR => self.registers[DFR] = value | 0x0FFF_FFFF,
            SVR => {
                self.registers[SVR] = value & 0x1FF;
                if value & SOFTWARE_ENABLED == 0 {
                    (LVT_TIMER..=LVT_ERROR).for_each(|vector| self.registers[vector] |= MASKED);
                }
            }
            ESR => self.registers[ESR] = std::mem::take(&mut self.errors),
            ICR => {
                // Delivery is immediate, so the delivery status (bit 12) is always idle.
                self.registers[ICR] = value & !(1 << 12);
                return self.send();
            }
            ICR_HIGH => self.registers[ICR_HIGH] = value & 0xFF00_0000,
            LVT_CMCI | LVT_TIMER..=LVT_ERROR => self.write_vector(index, value),
            INITIAL_COUNT => {
                if self.timer.start(value, now) {
                    self.registers[INITIAL_COUNT] = value;
                }
            }
            DIVIDE => {
                self.registers[DIVIDE] = value & 0xB;
                self.timer.set_divide(value, now);
            }
            // These registers are read-only.
            VERSION | 0x09 | PPR | 0x0C | ISR..ESR | CURRENT_COUNT => {}
            _ => self.error(ILLEGAL_REGISTER),
        }
        Effect::Nothing
    }

    /// Reads IA32_TSC_DEADLINE.
    #[must_use]
    pub fn tsc_deadline(&self) -> u64 {
        self.timer.deadline()
    }

    /// Writes IA32_TSC_DEADLINE. A deadline in the past fires at the next [`advance`](Self::advance).
    pub fn set_tsc_deadline(&mut self, value: u64) {
        self.timer.set_deadline(value);
    }

    /// Returns the time of the next timer event.
    #[must_use]
    pub fn next_event(&self) -> Option<Tsc> {
        self.timer.next_event()
    }

    /// Fires the timer if it is due at `now`. Missed periods are coalesced into one interrupt.
    pub fn advance(&mut self, now: Tsc) {
        if self.timer.advance(now) {
            let vector = self.registers[LVT_TIMER];
            if vector & MASKED == 0 {
                self.accept(vector.to_le_bytes()[0], false);
            }
        }
    }

    /// Returns the registers, including the timer's current count.
    #[must_use]
    pub fn save(&self, now: Tsc) -> LapicState {
        let mut registers = self.registers;
        registers[CURRENT_COUNT] = self.timer.current_count(now);
        LapicState { registers }
    }

    /// Restores a saved state. The TSC deadline is an MSR: restore it afterwards with
    /// [`set_tsc_deadline`](Self::set_tsc_deadline).
    pub fn restore(&mut self, state: &LapicState, now: Tsc) {
        self.registers = state.registers;
        self.errors = 0;
        let of = |index: usize| state.registers[index];
        self.timer.restore(Mode::of(of(LVT_TIMER)), of(DIVIDE), of(INITIAL_COUNT), of(CURRENT_COUNT), now);
        self.update_priority();
    }

    /// Handles a rising edge on a local interrupt line, whose LVT register has index `vector`. A fixed interrupt is accepted
    /// here; any other delivery mode is returned for the caller to deliver.
    fn local(&mut self, vector: usize) -> Option<Delivery> {
        let entry = self.registers[vector];
        if entry & MASKED != 0 || !self.is_on {
            return None;
        }
        match Delivery::of(entry)? {
            Delivery::Fixed => {
                self.accept(entry.to_le_bytes()[0], false);
                None
            }
            other => Some(other),
        }
    }

    fn write_vector(&mut self, index: usize, value: u32) {
        let writable = match index {
            LVT_TIMER => 0x7_00FF,
            LVT_LINT0 | LVT_LINT1 => 0x1_A7FF,
            LVT_ERROR => 0x1_00FF,
            _ => 0x1_07FF,
        };
        let forced = if self.registers[SVR] & SOFTWARE_ENABLED == 0 { MASKED } else { 0 };
        self.registers[index] = value & writable | forced;
        if index == LVT_TIMER && self.timer.set_mode(Mode::of(value)) {
            self.registers[INITIAL_COUNT] = 0;
        }
    }

    fn end_of_interrupt(&mut self) -> Effect {
        let Some(vector) = self.highest(ISR) else { return Effect::Nothing };
        self.set(ISR, vector, false);
        self.update_priority();
        if self.is_set(TMR, vector) { Effect::End(vector) } else { Effect::Nothing }
    }

    /// Sends the IPI described by ICR.
    fn send(&mut self) -> Effect {
        let command = self.registers[ICR];
        let vector = command.to_le_bytes()[0];
        let Some(delivery) = Delivery::of(command) else { return Effect::Nothing };
        if vector < 16 && matches!(delivery, Delivery::Fixed | Delivery::Lowest) {
            self.error(SENT_ILLEGAL_VECTOR);
            return Effect::Nothing;
        }
        // Ignore INIT level de-assert, which only old APIC buses supported.
        if delivery == Delivery::Init && command >> 14 & 3 == 2 {
            return Effect::Nothing;
        }
        let id = self.registers[ICR_HIGH].to_le_bytes()[3];
        let target = match (command >> 18 & 3, command >> 11 & 1) {
            (0, 0) => Target::Physical(id),
            (0, _) => Target::Logical(id),
            (1, _) => Target::Sender,
            (2, _) => Target::All,
            _ => Target::Others,
        };
        Effect::Send(Message { target, delivery, vector, is_level: false })
    }

    fn error(&mut self, bit: u32) {
        let is_new = self.errors & bit == 0;
        self.errors |= bit;
        let entry = self.registers[LVT_ERROR];
        // Raise the error interrupt only if its vector is at least 16: a lower vector would itself be an error.
        if is_new && entry & MASKED == 0 && entry & 0xF0 != 0 {
            self.accept(entry.to_le_bytes()[0], false);
        }
    }

    fn update_priority(&mut self) {
        let task = self.registers[TPR] & 0xFF;
        let in_service = u32::from(self.highest(ISR).unwrap_or(0)) & 0xF0;
        self.registers[PPR] = if task & 0xF0 >= in_service { task } else { in_service };
    }

    /// Returns the highest set bit of the 256-bit register that starts at `first`.
    fn highest(&self, first: usize) -> Option<u8> {
        let (index, word) = self.registers[first..first + 8].iter().enumerate().rfind(|(_, word)| **word != 0)?;
        u8::try_from(index * 32 + word.ilog2() as usize).ok()
    }

    fn is_set(&self, first: usize, vector: u8) -> bool {
        self.registers[first + usize::from(vector >> 5)] >> (vector & 31) & 1 == 1
    }

    fn set(&mut self, first: usize, vector: u8, value: bool) {
        let word = &mut self.registers[first + usize::from(vector >> 5)];
        *word = *word & !(1 << (vector & 31)) | u32::from(value) << (vector & 31);
    }
}
