//! What sits around the CPUs of a PC: local APICs, IOAPIC, PICs, timer chip.
//!
//! ```text
//! devices ──irq_line──▶ Pics ──LINT0──▶ Lapic of CPU 0 ─┐
//!    │          └─────▶ IoApic ──┐                      ├──▶ Attention ──▶ the CPU's loop
//!    └───────msi─────────────────┴─Message──▶ Lapics ───┘
//! ```
//!
//! Nothing here has a clock: time comes in as the guest's TSC. Locks are taken in the order PIT, PICs, IOAPIC, one local APIC.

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
use socket::Seat;

/// Where each CPU finds its local APIC: one page.
pub const LOCAL_APIC_ADDRESS: u64 = 0xFEE0_0000;
/// Where the IOAPIC is: [`IO_APIC_SIZE`] bytes.
pub const IO_APIC_ADDRESS: u64 = 0xFEC0_0000;
/// Size of the IOAPIC's registers in bytes.
pub const IO_APIC_SIZE: u64 = 0x100;

/// The board of one machine.
#[derive(Debug)]
pub struct Board {
    rate: TscRate,
    pit: Mutex<Pit>,
    pics: Mutex<Pics>,
    io_apic: Mutex<IoApic>,
    seats: Vec<Seat>,
}

impl Board {
    /// As after power-on, with `cpus` CPUs (at least one), whose APICs have the ids from 0.
    #[must_use]
    pub fn new(cpus: u8, rate: TscRate) -> Arc<Self> {
        Arc::new(Self {
            rate,
            pit: Mutex::default(),
            pics: Mutex::default(),
            io_apic: Mutex::default(),
            seats: (0..cpus.max(1)).map(|id| Seat::new(Lapic::new(id, rate))).collect(),
        })
    }

    /// The socket of one CPU; `None` past the last.
    #[must_use]
    pub fn socket(self: &Arc<Self>, index: usize) -> Option<CpuSocket> {
        CpuSocket::new(self, index)
    }

    /// How fast the TSC of its guest counts.
    #[must_use]
    pub fn rate(&self) -> TscRate {
        self.rate
    }

    /// A device raises or lowers an interrupt line: 0 to 15 go to the PICs and the IOAPIC, up to 23 to the IOAPIC alone. Others are
    /// ignored.
    pub fn irq_line(&self, gsi: u32, level: bool) {
        let Ok(line) = u8::try_from(gsi) else { return };
        if line < 16 {
            let mut pics = self.pics.lock();
            pics.set_line(line, level);
            self.tell_lint0(&pics);
        }
        let mut io_apic = self.io_apic.lock();
        // Under the lock: a later edge of the line must not overtake this one.
        if let Some(message) = io_apic.set_line(usize::from(line), level) {
            self.deliver(message, None);
        }
    }

    /// A message-signalled interrupt; false if nothing is at that address or its mode is none.
    pub fn msi(&self, address: u64, data: u32) -> bool {
        Message::of_msi(address, data).map(|message| self.deliver(message, None)).is_some()
    }

    /// A CPU reads 1, 2 or 4 bytes from an I/O port, one element of a string at a time. False if it is none of the board's; `data` is as it was then.
    pub fn read_port(&self, port: u16, data: &mut [u8], now: Tsc) -> bool {
        // As on the bus: each byte of a wider access is an access to the next port.
        if !is_port(port) {
            return false;
        }
        for (port, byte) in (port..=u16::MAX).zip(data) {
            *byte = if Pics::PORTS.contains(&port) {
                let mut pics = self.pics.lock();
                let value = pics.read(port);
                self.tell_lint0(&pics);
                value
            } else if Pit::PORTS.contains(&port) {
                self.pit.lock().read(port, self.rate.nanoseconds(now.0))
            } else {
                0xFF
            };
        }
        true
    }

    /// A CPU writes 1, 2 or 4 bytes to an I/O port. False if it is none of the board's.
    pub fn write_port(&self, port: u16, data: &[u8], now: Tsc) -> bool {
        if !is_port(port) {
            return false;
        }
        for (port, value) in (port..=u16::MAX).zip(data) {
            if Pics::PORTS.contains(&port) {
                let mut pics = self.pics.lock();
                pics.write(port, *value);
                self.tell_lint0(&pics);
            } else if Pit::PORTS.contains(&port) {
                let mut pit = self.pit.lock();
                pit.write(port, *value, self.rate.nanoseconds(now.0));
                self.tell_next_tick(&pit);
            }
        }
        true
    }

    /// The IOAPIC's state.
    #[must_use]
    pub fn io_apic(&self) -> IoApicState {
        self.io_apic.lock().save()
    }

    /// Puts the IOAPIC into a state, after the PICs and the local APICs: it may deliver at once.
    pub fn set_io_apic(&self, state: &IoApicState) {
        self.io_apic.lock().restore(state).for_each(|message| self.deliver(message, None));
    }

    /// The PICs' state: the first, the second.
    #[must_use]
    pub fn pics(&self) -> [PicState; 2] {
        self.pics.lock().save()
    }

    /// Puts the PICs into a state.
    pub fn set_pics(&self, state: &[PicState; 2]) {
        let mut pics = self.pics.lock();
        pics.restore(state);
        self.tell_lint0(&pics);
    }

    /// The timer chip's state.
    #[must_use]
    pub fn pit(&self) -> PitState {
        self.pit.lock().save()
    }

    /// Puts the timer chip into a state.
    pub fn set_pit(&self, state: &PitState, now: Tsc) {
        let mut pit = self.pit.lock();
        pit.restore(state, self.rate.nanoseconds(now.0));
        self.tell_next_tick(&pit);
    }

    /// The timer chip's turn, called by CPU 0.
    fn advance_pit(&self, now: Tsc) {
        let mut pit = self.pit.lock();
        if pit.advance(self.rate.nanoseconds(now.0)) {
            self.irq_line(0, true);
            self.irq_line(0, false);
        }
        self.tell_next_tick(&pit);
    }

    fn tell_next_tick(&self, pit: &Pit) {
        let next = pit.next_event().map(|nanoseconds| Tsc(self.rate.ticks(nanoseconds)));
        self.seats[0].with(|cpu| cpu.next_tick = next);
    }

    fn tell_lint0(&self, pics: &Pics) {
        let level = pics.output();
        self.seats[0].with(|cpu| {
            if let Some(delivery) = cpu.lapic.set_lint0(level) {
                cpu.take(delivery, 0, false);
            }
        });
    }

    /// Delivers a message to all local APICs that it is for.
    fn deliver(&self, message: Message, sender: Option<usize>) {
        let is_for = |(index, seat): &(usize, &Seat)| match message.target {
            Target::Sender => sender == Some(*index),
            Target::Others => sender != Some(*index),
            target => seat.with(|cpu| cpu.lapic.is_target(target)),
        };
        let targets = self.seats.iter().enumerate().filter(is_for);
        let take = |(_, seat): (usize, &Seat)| seat.with(|cpu| cpu.take(message.delivery, message.vector, message.is_level));
        if message.delivery == Delivery::Lowest {
            let ready = targets.filter(|(_, seat)| seat.with(|cpu| cpu.lapic.accepts()));
            ready.min_by_key(|(_, seat)| seat.with(|cpu| cpu.lapic.priority())).into_iter().for_each(take);
        } else {
            targets.for_each(take);
        }
    }
}

fn is_port(port: u16) -> bool {
    Pics::PORTS.contains(&port) || Pit::PORTS.contains(&port)
}
