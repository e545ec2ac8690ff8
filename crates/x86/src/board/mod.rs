//! The PC's interrupt controllers and timer: local APICs, IOAPIC, PICs and PIT.
//!
//! ```text
//! devices ──irq_line──▶ Pics ──LINT0──▶ Lapic of CPU 0 ─┐
//!    │          └─────▶ IoApic ──┐                      ├──▶ Attention ──▶ the CPU's loop
//!    └───────msi─────────────────┴─Message──▶ Lapics ───┘
//! ```
//!
//! This module reads no clock: time is passed in as the guest's TSC. The lock order is PIT, PICs, IOAPIC, one local APIC.

mod attention;
mod ioapic;
mod kvm_clock;
mod lapic;
mod message;
mod pic;
mod pit;
mod socket;
#[cfg(test)]
mod tests;
mod time;
mod timer;

use std::sync::Arc;

pub use attention::Attention;
pub use ioapic::{IO_APIC_LINES, IoApic, IoApicState};
pub use kvm_clock::{ClockPage, KvmClock, system_time, wall_clock};
pub use lapic::{Effect, Lapic, LapicState};
pub use message::{Delivery, Message, Target};
pub use pic::{PicState, Pics};
pub use pit::{Pit, PitChannelState, PitState};
pub use socket::{CpuSocket, Signal};
pub use time::{Tsc, TscRate};

use parking_lot::Mutex;
use socket::CpuSlot;

/// Base address of each CPU's local APIC page.
pub const LOCAL_APIC_ADDRESS: u64 = 0xFEE0_0000;
/// Base address of the IOAPIC's [`IO_APIC_SIZE`] bytes of registers.
pub const IO_APIC_ADDRESS: u64 = 0xFEC0_0000;
/// Size of the IOAPIC's registers in bytes.
pub const IO_APIC_SIZE: u64 = 0x100;

/// The interrupt controllers and timers of one machine.
#[derive(Debug)]
pub struct Board {
    rate: TscRate,
    pit: Mutex<Pit>,
    pics: Mutex<Pics>,
    io_apic: Mutex<IoApic>,
    slots: Vec<CpuSlot>,
}

impl Board {
    /// Creates a board in its power-on state, with `cpus` CPUs (at least one) and APIC IDs starting at 0.
    #[must_use]
    pub fn new(cpus: u8, rate: TscRate) -> Arc<Self> {
        Arc::new(Self {
            rate,
            pit: Mutex::default(),
            pics: Mutex::default(),
            io_apic: Mutex::default(),
            slots: (0..cpus.max(1)).map(|id| CpuSlot::new(Lapic::new(id, rate))).collect(),
        })
    }

    /// Returns the handle through which CPU `index` uses the board, or `None` if there is no such CPU.
    #[must_use]
    pub fn socket(self: &Arc<Self>, index: usize) -> Option<CpuSocket> {
        CpuSocket::new(self, index)
    }

    /// Returns the guest's TSC frequency.
    #[must_use]
    pub fn rate(&self) -> TscRate {
        self.rate
    }

    /// Sets the level of an interrupt line. Lines 0 to 15 go to the PICs and the IOAPIC, 16 to 23 only to the IOAPIC. Others
    /// are ignored.
    pub fn irq_line(&self, gsi: u32, level: bool) {
        let Ok(line) = u8::try_from(gsi) else { return };
        if line < 16 {
            let mut pics = self.pics.lock();
            pics.set_line(line, level);
            self.update_lint0(&pics);
        }
        let mut io_apic = self.io_apic.lock();
        // Deliver under the lock, so that a later edge cannot overtake this one.
        if let Some(message) = io_apic.set_line(usize::from(line), level) {
            self.deliver(message, None);
        }
    }

    /// Delivers an MSI. Returns false if the address or delivery mode is invalid.
    pub fn msi(&self, address: u64, data: u32) -> bool {
        Message::of_msi(address, data).map(|message| self.deliver(message, None)).is_some()
    }

    /// Reads 1, 2 or 4 bytes from an I/O port; string I/O calls this once per element. Returns false, leaving `data` unchanged,
    /// if the port does not belong to the board.
    pub fn read_port(&self, port: u16, data: &mut [u8], now: Tsc) -> bool {
        // As on real hardware, a multi-byte access is split into one-byte accesses to consecutive ports.
        if !is_port(port) {
            return false;
        }
        for (port, byte) in (port..=u16::MAX).zip(data) {
            *byte = if Pics::PORTS.contains(&port) {
                let mut pics = self.pics.lock();
                let value = pics.read(port);
                self.update_lint0(&pics);
                value
            } else if Pit::PORTS.contains(&port) {
                self.pit.lock().read(port, self.rate.nanoseconds(now.0))
            } else {
                0xFF
            };
        }
        true
    }

    /// Writes 1, 2 or 4 bytes to an I/O port. Returns false if the port does not belong to the board.
    pub fn write_port(&self, port: u16, data: &[u8], now: Tsc) -> bool {
        if !is_port(port) {
            return false;
        }
        for (port, value) in (port..=u16::MAX).zip(data) {
            if Pics::PORTS.contains(&port) {
                let mut pics = self.pics.lock();
                pics.write(port, *value);
                self.update_lint0(&pics);
            } else if Pit::PORTS.contains(&port) {
                let mut pit = self.pit.lock();
                pit.write(port, *value, self.rate.nanoseconds(now.0));
                self.update_next_tick(&pit);
            }
        }
        true
    }

    /// The IOAPIC's state.
    #[must_use]
    pub fn io_apic(&self) -> IoApicState {
        self.io_apic.lock().save()
    }

    /// Restores the IOAPIC. Call this after restoring the PICs and local APICs, since it may deliver interrupts immediately.
    pub fn set_io_apic(&self, state: &IoApicState) {
        self.io_apic.lock().restore(state).for_each(|message| self.deliver(message, None));
    }

    /// Returns the state of the master and slave PIC.
    #[must_use]
    pub fn pics(&self) -> [PicState; 2] {
        self.pics.lock().save()
    }

    /// Restores the PICs.
    pub fn set_pics(&self, state: &[PicState; 2]) {
        let mut pics = self.pics.lock();
        pics.restore(state);
        self.update_lint0(&pics);
    }

    /// Returns the PIT's state.
    #[must_use]
    pub fn pit(&self) -> PitState {
        self.pit.lock().save()
    }

    /// Restores the PIT.
    pub fn set_pit(&self, state: &PitState, now: Tsc) {
        let mut pit = self.pit.lock();
        pit.restore(state, self.rate.nanoseconds(now.0));
        self.update_next_tick(&pit);
    }

    /// Raises the PIT's interrupt if it is due at `now`. Called by CPU 0.
    fn advance_pit(&self, now: Tsc) {
        let mut pit = self.pit.lock();
        if pit.advance(self.rate.nanoseconds(now.0)) {
            self.irq_line(0, true);
            self.irq_line(0, false);
        }
        self.update_next_tick(&pit);
    }

    fn update_next_tick(&self, pit: &Pit) {
        let next = pit.next_event().map(|nanoseconds| Tsc(self.rate.ticks(nanoseconds)));
        self.slots[0].with(|cpu| cpu.next_tick = next);
    }

    fn update_lint0(&self, pics: &Pics) {
        let level = pics.output();
        self.slots[0].with(|cpu| {
            if let Some(delivery) = cpu.lapic.set_lint0(level) {
                cpu.take(delivery, 0, false);
            }
        });
    }

    /// Delivers a message to the local APICs that it targets.
    fn deliver(&self, message: Message, sender: Option<usize>) {
        let is_for = |(index, slot): &(usize, &CpuSlot)| match message.target {
            Target::Sender => sender == Some(*index),
            Target::Others => sender != Some(*index),
            target => slot.with(|cpu| cpu.lapic.is_target(target)),
        };
        let targets = self.slots.iter().enumerate().filter(is_for);
        let take = |(_, slot): (usize, &CpuSlot)| slot.with(|cpu| cpu.take(message.delivery, message.vector, message.is_level));
        if message.delivery == Delivery::Lowest {
            let ready = targets.filter(|(_, slot)| slot.with(|cpu| cpu.lapic.accepts()));
            ready.min_by_key(|(_, slot)| slot.with(|cpu| cpu.lapic.priority())).into_iter().for_each(take);
        } else {
            targets.for_each(take);
        }
    }
}

fn is_port(port: u16) -> bool {
    Pics::PORTS.contains(&port) || Pit::PORTS.contains(&port)
}
