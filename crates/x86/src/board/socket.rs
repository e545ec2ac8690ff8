//! The interface between one CPU and the board: its local APIC and pending signals.

use std::sync::Arc;

use parking_lot::Mutex;

use super::{Attention, Board, Delivery, Effect, IO_APIC_ADDRESS, IO_APIC_SIZE, LOCAL_APIC_ADDRESS, Lapic, LapicState, Tsc};

/// One CPU's handle to a [`Board`]. Used only by that CPU's thread, except for [`attention`](Self::attention) and save/restore.
#[derive(Clone, Debug)]
pub struct CpuSocket {
    board: Arc<Board>,
    index: usize,
    attention: Arc<Attention>,
}

/// An event sent to a CPU that is not an ordinary vectored interrupt: INIT, SIPI or NMI.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// Reset, then wait for [`Start`](Self::Start). The local APIC has been reset.
    Init,
    /// SIPI: start at this vector * 4096 in real mode, if the CPU is in the wait-for-SIPI state.
    Start(u8),
    /// A non-maskable interrupt.
    Nmi,
}

impl CpuSocket {
    pub(super) fn new(board: &Arc<Board>, index: usize) -> Option<Self> {
        let attention = Arc::clone(&board.slots.get(index)?.attention);
        Some(Self { board: Arc::clone(board), index, attention })
    }

    /// Returns the board.
    #[must_use]
    pub fn board(&self) -> &Arc<Board> {
        &self.board
    }

    /// Returns the CPU's request bits, on which it also waits in HLT.
    #[must_use]
    pub fn attention(&self) -> &Arc<Attention> {
        &self.attention
    }

    /// Whether there is an interrupt to [`acknowledge`](Self::acknowledge): one relaxed load.
    #[inline]
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.attention.bits() & Attention::INTERRUPT != 0
    }

    /// Acknowledges the pending interrupt and returns its vector, or `None` if it was withdrawn. Call this only with IF set and
    /// no interrupt shadow.
    #[must_use]
    pub fn acknowledge(&self) -> Option<u8> {
        if self.index == 0 && self.slot().with(|cpu| cpu.lapic.wants_extint()) {
            let mut pics = self.board.pics.lock();
            let vector = pics.acknowledge();
            self.board.update_lint0(&pics);
            if vector.is_some() {
                return vector;
            }
        }
        self.slot().with(|cpu| cpu.lapic.acknowledge())
    }

    /// Takes the next signal announced by [`Attention::SIGNAL`].
    #[must_use]
    pub fn take_signal(&self) -> Option<Signal> {
        self.slot().with(Cpu::take_signal)
    }

    /// Makes a signal pending again, after [`take_signal`](Self::take_signal) removed it or when a saved state is restored.
    pub fn put_signal(&self, signal: Signal) {
        let (delivery, vector) = match signal {
            Signal::Init => (Delivery::Init, 0),
            Signal::Start(vector) => (Delivery::Start, vector),
            Signal::Nmi => (Delivery::Nmi, 0),
        };
        self.slot().with(|cpu| cpu.take(delivery, vector, false));
    }

    /// Fires the timers that are due at `now`. Call this once [`Attention::deadline`] has passed.
    pub fn advance(&self, now: Tsc) {
        let is_tick = self.slot().with(|cpu| {
            cpu.lapic.advance(now);
            cpu.next_tick.is_some_and(|tick| tick <= now)
        });
        if is_tick {
            self.board.advance_pit(now);
        }
    }

    /// Reads a LAPIC or IOAPIC register. Returns false, leaving `data` unchanged, for any other address.
    pub fn read_memory(&self, address: u64, data: &mut [u8], now: Tsc) -> bool {
        let value = match place_of(address) {
            Some(Place::LocalApic(offset)) => self.slot().with(|cpu| cpu.lapic.read(offset, now)),
            Some(Place::IoApic(offset)) => self.board.io_apic.lock().read(offset),
            None => return false,
        };
        // Registers are 4 bytes wide and 16 bytes apart.
        let bytes = value.to_le_bytes();
        let first = usize::from(address.to_le_bytes()[0] & 0xF);
        for (index, byte) in data.iter_mut().enumerate() {
            *byte = bytes.get(first + index).copied().unwrap_or(0);
        }
        true
    }

    /// Writes a LAPIC or IOAPIC register. Returns false for any other address. Only aligned 4-byte writes take effect, and
    /// wider ones to the IOAPIC.
    pub fn write_memory(&self, address: u64, data: &[u8], now: Tsc) -> bool {
        let Some(place) = place_of(address) else { return false };
        // The IOAPIC uses the low half of a wider write; the LAPIC ignores such writes.
        let is_wide = data.len() > 4 && matches!(place, Place::LocalApic(_));
        let Some(bytes) = data.first_chunk::<4>().filter(|_| !is_wide && address & 0xF == 0) else { return true };
        let value = u32::from_le_bytes(*bytes);
        match place {
            Place::LocalApic(offset) => match self.slot().with(|cpu| cpu.lapic.write(offset, value, now)) {
                Effect::Nothing => {}
                Effect::End(vector) => {
                    let mut io_apic = self.board.io_apic.lock();
                    io_apic.end_of_interrupt(vector).for_each(|message| self.board.deliver(message, None));
                }
                Effect::Send(message) => self.board.deliver(message, Some(self.index)),
            },
            Place::IoApic(offset) => {
                let mut io_apic = self.board.io_apic.lock();
                if let Some(message) = io_apic.write(offset, value) {
                    self.board.deliver(message, None);
                }
            }
        }
        true
    }

    /// Reads CR8.
    #[must_use]
    pub fn cr8(&self) -> u8 {
        self.slot().with(|cpu| cpu.lapic.cr8())
    }

    /// Writes CR8. Only the low four bits are used.
    pub fn set_cr8(&self, value: u8) {
        self.slot().with(|cpu| cpu.lapic.set_cr8(value));
    }

    /// Reads IA32_TSC_DEADLINE.
    #[must_use]
    pub fn tsc_deadline(&self) -> u64 {
        self.slot().with(|cpu| cpu.lapic.tsc_deadline())
    }

    /// Writes IA32_TSC_DEADLINE. A deadline in the past fires immediately.
    pub fn set_tsc_deadline(&self, value: u64, now: Tsc) {
        self.slot().with(|cpu| {
            cpu.lapic.set_tsc_deadline(value);
            cpu.lapic.advance(now);
        });
    }

    /// Reads IA32_APIC_BASE.
    #[must_use]
    pub fn apic_base(&self) -> u64 {
        let is_on = self.slot().with(|cpu| cpu.lapic.is_on());
        LOCAL_APIC_ADDRESS | if self.index == 0 { APIC_BSP } else { 0 } | if is_on { APIC_ENABLED } else { 0 }
    }

    /// Writes IA32_APIC_BASE. Returns false (#GP) and changes nothing for unsupported values: x2APIC mode or another base
    /// address.
    #[must_use]
    pub fn set_apic_base(&self, value: u64) -> bool {
        let is_known = value & !(APIC_BSP | APIC_ENABLED) == LOCAL_APIC_ADDRESS;
        if is_known {
            self.slot().with(|cpu| cpu.lapic.switch(value & APIC_ENABLED != 0));
        }
        is_known
    }

    /// The local APIC's registers.
    #[must_use]
    pub fn lapic(&self, now: Tsc) -> LapicState {
        self.slot().with(|cpu| cpu.lapic.save(now))
    }

    /// Restores the LAPIC. Restore the TSC deadline afterwards.
    pub fn set_lapic(&self, state: &LapicState, now: Tsc) {
        self.slot().with(|cpu| cpu.lapic.restore(state, now));
    }

    fn slot(&self) -> &CpuSlot {
        &self.board.slots[self.index]
    }
}

/// Bits of IA32_APIC_BASE.
const APIC_BSP: u64 = 1 << 8;
const APIC_ENABLED: u64 = 1 << 11;

enum Place {
    LocalApic(u16),
    IoApic(u64),
}

fn place_of(address: u64) -> Option<Place> {
    match address {
        LOCAL_APIC_ADDRESS..0xFEE0_1000 => u16::try_from(address - LOCAL_APIC_ADDRESS).ok().map(Place::LocalApic),
        IO_APIC_ADDRESS.. if address - IO_APIC_ADDRESS < IO_APIC_SIZE => Some(Place::IoApic(address - IO_APIC_ADDRESS)),
        _ => None,
    }
}

/// The per-CPU state that the board keeps for a [`CpuSocket`].
#[derive(Debug)]
pub(super) struct CpuSlot {
    cpu: Mutex<Cpu>,
    attention: Arc<Attention>,
}

#[derive(Debug)]
pub(super) struct Cpu {
    pub(super) lapic: Lapic,
    /// Time of the next PIT interrupt. Only CPU 0 drives the PIT.
    pub(super) next_tick: Option<Tsc>,
    has_init: bool,
    has_nmi: bool,
    start: Option<u8>,
}

impl CpuSlot {
    pub(super) fn new(lapic: Lapic) -> Self {
        let cpu = Cpu { lapic, next_tick: None, has_init: false, has_nmi: false, start: None };
        Self { cpu: Mutex::new(cpu), attention: Arc::new(Attention::new()) }
    }

    /// Runs `action`, and updates the attention bits under the same lock, so that they are never older than the registers.
    pub(super) fn with<T>(&self, action: impl FnOnce(&mut Cpu) -> T) -> T {
        let mut cpu = self.cpu.lock();
        let result = action(&mut cpu);
        let is_interrupt = cpu.lapic.wants_extint() || cpu.lapic.pending().is_some();
        let is_signal = cpu.has_init || cpu.has_nmi || cpu.start.is_some();
        let wanted = [(Attention::INTERRUPT, is_interrupt), (Attention::SIGNAL, is_signal)];
        for (bit, is_up) in wanted {
            match (is_up, self.attention.bits() & bit != 0) {
                (true, false) => self.attention.raise(bit),
                (false, true) => drop(self.attention.take(bit)),
                _ => {}
            }
        }
        self.attention.set_deadline(cpu.lapic.next_event().into_iter().chain(cpu.next_tick).min());
        result
    }
}

impl Cpu {
    /// Delivers an interrupt to this CPU, from an APIC message or from one of its LAPIC's local interrupt lines.
    pub(super) fn take(&mut self, delivery: Delivery, vector: u8, is_level: bool) {
        match delivery {
            Delivery::Fixed | Delivery::Lowest => self.lapic.accept(vector, is_level),
            Delivery::Nmi => self.has_nmi = true,
            Delivery::Init => {
                // INIT cancels an earlier SIPI.
                self.has_init = true;
                self.start = None;
            }
            Delivery::Start => self.start = Some(vector),
            // Ignore ExtINT messages: interrupts from the PICs reach a CPU only through its LINT0 line.
            Delivery::ExtInt => {}
        }
    }

    fn take_signal(&mut self) -> Option<Signal> {
        if std::mem::take(&mut self.has_init) {
            self.has_nmi = false;
            self.lapic.reset();
            return Some(Signal::Init);
        }
        if let Some(vector) = self.start.take() {
            return Some(Signal::Start(vector));
        }
        std::mem::take(&mut self.has_nmi).then_some(Signal::Nmi)
    }
}
