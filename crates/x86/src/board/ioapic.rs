//! The IOAPIC (Intel 82093AA): converts 24 interrupt lines into APIC messages.

use super::message::{Delivery, Message, Target};

/// Number of IOAPIC input lines.
pub const IO_APIC_LINES: usize = 24;

/// IOAPIC state, matching KVM's `kvm_ioapic_state`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IoApicState {
    /// MMIO base address. Preserved, but the registers are always at [`IO_APIC_ADDRESS`](super::IO_APIC_ADDRESS).
    pub base_address: u64,
    /// Register selected for the data window.
    pub ioregsel: u32,
    /// IOAPIC ID, in bits 0 to 3.
    pub id: u32,
    /// Bitmap of asserted input lines, excluding edge-triggered lines whose interrupt was already delivered.
    pub irr: u32,
    /// The redirection entries.
    pub redirtbl: [u64; IO_APIC_LINES],
}

/// The IOAPIC. The caller must deliver the messages that its methods return.
#[derive(Clone, Debug)]
pub struct IoApic {
    state: IoApicState,
    /// Bitmap of edge-triggered lines whose latest interrupt has been delivered.
    delivered: u32,
}

const REMOTE_IRR: u64 = 1 << 14;
const LEVEL: u64 = 1 << 15;
const MASKED: u64 = 1 << 16;
/// The bits of a redirection entry that the guest cannot write: delivery status and remote IRR.
const READ_ONLY: u64 = 1 << 12 | REMOTE_IRR;
const VERSION: u32 = 0x0017_0011;

impl Default for IoApic {
    /// Returns the power-on state, with all lines masked.
    fn default() -> Self {
        let redirtbl = [MASKED; IO_APIC_LINES];
        let state = IoApicState { base_address: super::IO_APIC_ADDRESS, ioregsel: 0, id: 0, irr: 0, redirtbl };
        Self { state, delivered: 0 }
    }
}

impl IoApic {
    /// Raises or lowers a line. Edges on a masked line are lost, as in the hardware.
    pub fn set_line(&mut self, line: usize, level: bool) -> Option<Message> {
        if line >= IO_APIC_LINES {
            return None;
        }
        let was_up = self.state.irr >> line & 1 == 1;
        self.state.irr = self.state.irr & !(1 << line) | u32::from(level) << line;
        if !level {
            return None;
        }
        if self.state.redirtbl[line] & LEVEL == 0 {
            if was_up {
                return None;
            }
            self.delivered &= !(1 << line);
        }
        self.serve(line)
    }

    /// Handles the EOI of a level-triggered interrupt. Lines that are still asserted interrupt again.
    pub fn end_of_interrupt(&mut self, vector: u8) -> impl Iterator<Item = Message> {
        (0..IO_APIC_LINES).filter_map(move |line| {
            let entry = &mut self.state.redirtbl[line];
            if *entry & (LEVEL | REMOTE_IRR) != LEVEL | REMOTE_IRR || entry.to_le_bytes()[0] != vector {
                return None;
            }
            *entry &= !REMOTE_IRR;
            self.serve_if_up(line)
        })
    }

    /// Reads the register at `offset` from the base address.
    #[must_use]
    pub fn read(&self, offset: u64) -> u32 {
        match offset {
            0 => self.state.ioregsel,
            0x10 => self.read_indirect(),
            _ => 0,
        }
    }

    /// Writes the register at `offset` from the base address.
    pub fn write(&mut self, offset: u64, value: u32) -> Option<Message> {
        match offset {
            0 => self.state.ioregsel = value & 0xFF,
            0x10 => return self.write_indirect(value),
            _ => {}
        }
        None
    }

    /// Returns the register and line state.
    #[must_use]
    pub fn save(&self) -> IoApicState {
        IoApicState { irr: self.state.irr & !self.delivered, ..self.state }
    }

    /// Restores a saved state. Returns the messages for asserted lines that were not yet delivered.
    pub fn restore(&mut self, state: &IoApicState) -> impl Iterator<Item = Message> {
        self.state = IoApicState { irr: 0, ..*state };
        self.delivered = 0;
        let up = state.irr;
        (0..IO_APIC_LINES).filter(move |line| up >> line & 1 == 1).filter_map(|line| self.set_line(line, true))
    }

    fn read_indirect(&self) -> u32 {
        match self.state.ioregsel {
            0 | 2 => (self.state.id & 0xF) << 24,
            1 => VERSION,
            select => {
                let Some((line, is_high)) = entry_of(select) else { return 0 };
                let [low, high] = halves(self.state.redirtbl[line]);
                if is_high { high } else { low }
            }
        }
    }

    fn write_indirect(&mut self, value: u32) -> Option<Message> {
        if self.state.ioregsel == 0 {
            self.state.id = value >> 24 & 0xF;
            return None;
        }
        let (line, is_high) = entry_of(self.state.ioregsel)?;
        let entry = &mut self.state.redirtbl[line];
        if is_high {
            *entry = *entry & 0xFFFF_FFFF | u64::from(value) << 32;
            return None;
        }
        let kept = READ_ONLY | 0xFFFF_FFFF_0000_0000;
        *entry = *entry & kept | u64::from(value) & !kept & 0x1_FFFF;
        if *entry & LEVEL == 0 {
            // Without an EOI register, kernels clear remote IRR by switching the line to edge-triggered.
            *entry &= !REMOTE_IRR;
            return None;
        }
        // The line is level-triggered now, so forget any interrupt that it delivered while it was edge-triggered.
        self.delivered &= !(1 << line);
        self.serve_if_up(line)
    }

    fn serve_if_up(&mut self, line: usize) -> Option<Message> {
        if self.state.irr >> line & 1 == 1 { self.serve(line) } else { None }
    }

    /// Returns the message for an asserted line, unless the line is masked or awaiting an EOI.
    fn serve(&mut self, line: usize) -> Option<Message> {
        let entry = self.state.redirtbl[line];
        let is_level = entry & LEVEL != 0;
        if entry & MASKED != 0 || is_level && entry & REMOTE_IRR != 0 {
            return None;
        }
        let [low, high] = halves(entry);
        let delivery = Delivery::of(low)?;
        if is_level {
            self.state.redirtbl[line] |= REMOTE_IRR;
        } else {
            self.delivered |= 1 << line;
        }
        let id = high.to_le_bytes()[3];
        let target = if low >> 11 & 1 == 0 { Target::Physical(id) } else { Target::Logical(id) };
        Some(Message { target, delivery, vector: low.to_le_bytes()[0], is_level })
    }
}

/// Maps a register index to its redirection entry, and whether it is the upper half.
fn entry_of(select: u32) -> Option<(usize, bool)> {
    let offset = usize::try_from(select.checked_sub(0x10)?).ok()?;
    (offset / 2 < IO_APIC_LINES).then_some((offset / 2, offset % 2 == 1))
}

fn halves(entry: u64) -> [u32; 2] {
    let [a, b, c, d, e, f, g, h] = entry.to_le_bytes();
    [u32::from_le_bytes([a, b, c, d]), u32::from_le_bytes([e, f, g, h])]
}
