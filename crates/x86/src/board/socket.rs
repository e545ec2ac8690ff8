//! Where one CPU meets the board: its local APIC, and what waits for it.

use std::sync::Arc;

use parking_lot::Mutex;

use super::{Attention, Board, Delivery, Effect, IO_APIC_ADDRESS, IO_APIC_SIZE, LOCAL_APIC_ADDRESS, Lapic, LapicState, Tsc};

/// One CPU's side of a [`Board`]. Only that CPU's thread uses it, but for [`attention`](Self::attention) and saved state.
#[derive(Clone, Debug)]
pub struct CpuSocket {
    board: Arc<Board>,
    index: usize,
    attention: Arc<Attention>,
}

/// What reaches a CPU besides interrupts with vectors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// Reset, then wait for [`Start`](Self::Start). The local APIC has been reset.
    Init,
    /// Start at this vector * 4096 in real mode, if the CPU waits for it.
    Start(u8),
    /// A non-maskable interrupt.
    Nmi,
}

impl CpuSocket {
    pub(super) fn new(board: &Arc<Board>, index: usize) -> Option<Self> {
        let attention = Arc::clone(&board.seats.get(index)?.attention);
        Some(Self { board: Arc::clone(board), index, attention })
    }

    /// The board it belongs to.
    #[must_use]
    pub fn board(&self) -> &Arc<Board> {
        &self.board
    }

    /// What the CPU's loop looks at, and where it waits in HLT.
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

    /// The CPU takes an interrupt, as it can (IF set, no shadow): its vector. `None` if there is none any more.
    #[must_use]
    pub fn acknowledge(&self) -> Option<u8> {
        if self.index == 0 && self.seat().with(|cpu| cpu.lapic.wants_extint()) {
            let mut pics = self.board.pics.lock();
            let vector = pics.acknowledge();
            self.board.tell_lint0(&pics);
            if vector.is_some() {
                return vector;
            }
        }
        self.seat().with(|cpu| cpu.lapic.acknowledge())
    }

    /// Takes what [`Attention::SIGNAL`] is about, one at a time.
    #[must_use]
    pub fn take_signal(&self) -> Option<Signal> {
        self.seat().with(Cpu::take_signal)
    }

    /// Puts back what [`take_signal`](Self::take_signal) has given, or what a saved state has.
    pub fn put_signal(&self, signal: Signal) {
        let (delivery, vector) = match signal {
            Signal::Init => (Delivery::Init, 0),
            Signal::Start(vector) => (Delivery::Start, vector),
            Signal::Nmi => (Delivery::Nmi, 0),
        };
        self.seat().with(|cpu| cpu.take(delivery, vector, false));
    }

    /// It is `now`: timers fire that are due. To be called from [`Attention::deadline`] on.
    pub fn advance(&self, now: Tsc) {
        let is_tick = self.seat().with(|cpu| {
            cpu.lapic.advance(now);
            cpu.next_tick.is_some_and(|tick| tick <= now)
        });
        if is_tick {
            self.board.advance_pit(now);
        }
    }

    /// Reads from memory that is the board's: local APIC or IOAPIC. False if it is not; `data` is as it was then.
    pub fn read_memory(&self, address: u64, data: &mut [u8], now: Tsc) -> bool {
        let value = match place_of(address) {
            Some(Place::LocalApic(offset)) => self.seat().with(|cpu| cpu.lapic.read(offset, now)),
            Some(Place::IoApic(offset)) => self.board.io_apic.lock().read(offset),
            None => return false,
        };
        // Registers stand 16 bytes apart and have four.
        let bytes = value.to_le_bytes();
        let first = usize::from(address.to_le_bytes()[0] & 0xF);
        for (index, byte) in data.iter_mut().enumerate() {
            *byte = bytes.get(first + index).copied().unwrap_or(0);
        }
        true
    }

    /// Writes to memory that is the board's. False if it is not. Only aligned writes of four bytes do something, and wider ones to the IOAPIC.
    pub fn write_memory(&self, address: u64, data: &[u8], now: Tsc) -> bool {
        let Some(place) = place_of(address) else { return false };
        // The IOAPIC takes wider writes for their low half, the local APIC none of them.
        let is_wide = data.len() > 4 && matches!(place, Place::LocalApic(_));
        let Some(bytes) = data.first_chunk::<4>().filter(|_| !is_wide && address & 0xF == 0) else { return true };
        let value = u32::from_le_bytes(*bytes);
        match place {
            Place::LocalApic(offset) => match self.seat().with(|cpu| cpu.lapic.write(offset, value, now)) {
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
        self.seat().with(|cpu| cpu.lapic.cr8())
    }

    /// Writes CR8, of which the low four bits count.
    pub fn set_cr8(&self, value: u8) {
        self.seat().with(|cpu| cpu.lapic.set_cr8(value));
    }

    /// Reads IA32_TSC_DEADLINE.
    #[must_use]
    pub fn tsc_deadline(&self) -> u64 {
        self.seat().with(|cpu| cpu.lapic.tsc_deadline())
    }

    /// Writes IA32_TSC_DEADLINE. One that has passed fires at once.
    pub fn set_tsc_deadline(&self, value: u64, now: Tsc) {
        self.seat().with(|cpu| {
            cpu.lapic.set_tsc_deadline(value);
            cpu.lapic.advance(now);
        });
    }

    /// Reads IA32_APIC_BASE.
    #[must_use]
    pub fn apic_base(&self) -> u64 {
        let is_on = self.seat().with(|cpu| cpu.lapic.is_on());
        LOCAL_APIC_ADDRESS | if self.index == 0 { APIC_IS_FIRST } else { 0 } | if is_on { APIC_IS_ON } else { 0 }
    }

    /// Writes IA32_APIC_BASE. False, and nothing done, for what is not there (#GP): x2APIC, or another address.
    #[must_use]
    pub fn set_apic_base(&self, value: u64) -> bool {
        let is_known = value & !(APIC_IS_FIRST | APIC_IS_ON) == LOCAL_APIC_ADDRESS;
        if is_known {
            self.seat().with(|cpu| cpu.lapic.switch(value & APIC_IS_ON != 0));
        }
        is_known
    }

    /// The local APIC's registers.
    #[must_use]
    pub fn lapic(&self, now: Tsc) -> LapicState {
        self.seat().with(|cpu| cpu.lapic.save(now))
    }

    /// Puts the local APIC into a state; its deadline afterwards.
    pub fn set_lapic(&self, state: &LapicState, now: Tsc) {
        self.seat().with(|cpu| cpu.lapic.restore(state, now));
    }

    fn seat(&self) -> &Seat {
        &self.board.seats[self.index]
    }
}

/// Bits of IA32_APIC_BASE.
const APIC_IS_FIRST: u64 = 1 << 8;
const APIC_IS_ON: u64 = 1 << 11;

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

/// The board's side of a socket.
#[derive(Debug)]
pub(super) struct Seat {
    cpu: Mutex<Cpu>,
    attention: Arc<Attention>,
}

#[derive(Debug)]
pub(super) struct Cpu {
    pub(super) lapic: Lapic,
    /// When the timer chip wants its turn; CPU 0 gives it.
    pub(super) next_tick: Option<Tsc>,
    has_init: bool,
    has_nmi: bool,
    start: Option<u8>,
}

impl Seat {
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
    /// Takes in a message, or what a local line has raised.
    pub(super) fn take(&mut self, delivery: Delivery, vector: u8, is_level: bool) {
        match delivery {
            Delivery::Fixed | Delivery::Lowest => self.lapic.accept(vector, is_level),
            Delivery::Nmi => self.has_nmi = true,
            Delivery::Init => {
                // A start that was sent before it is void.
                self.has_init = true;
                self.start = None;
            }
            Delivery::Start => self.start = Some(vector),
            // The PICs are wired to LINT0 alone.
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
