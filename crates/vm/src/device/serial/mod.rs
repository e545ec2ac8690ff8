//! The first serial port (16550A at 0x3F8, interrupt 4), whose output goes into a bounded ring.
//!
//! The 16550A comes from `vm_superio`. Output never takes more than [`Console::CAPACITY_BYTES`]: the oldest bytes are dropped
//! and counted.
//!
//! A kernel without ACPI has no way to power a machine off, and only halts. So the port reports the kernel's last message.

mod persist;

use std::collections::VecDeque;
use std::io::{self, Write};
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use vm_superio::Trigger;
use vm_superio::serial::NoEvents;

use super::{BadDeviceState, Device, Outcome};
use crate::cpu::Line;
pub use persist::SerialState;

const FIRST_PORT: u16 = 0x3F8;
/// The interrupt line of the first serial port.
pub(crate) const INTERRUPT: u32 = 4;
/// Offsets of the data register and the interrupt enable register.
const DATA: u8 = 0;
const INTERRUPT_ENABLE: u8 = 1;
/// The last messages of Linux when it halts or powers off, from kernel/reboot.c.
const HALT_MESSAGES: [&str; 3] =
    ["reboot: System halted\r\n", "reboot: Power off not available: System halted instead\r\n", "reboot: Power down\r\n"];

/// Ring buffer that keeps the last [`Console::CAPACITY_BYTES`] bytes of a guest's console output.
#[derive(Clone, Debug, Default)]
pub struct Console(Arc<Mutex<Ring>>);

#[derive(Debug, Default)]
struct Ring {
    bytes: VecDeque<u8>,
    dropped: u64,
}

impl Console {
    /// Maximum number of output bytes kept.
    pub const CAPACITY_BYTES: usize = 64 << 10;

    /// Returns the buffered output, oldest byte first, and the number of older bytes that were dropped.
    #[must_use]
    pub fn contents(&self) -> (Vec<u8>, u64) {
        let ring = self.0.lock();
        (ring.bytes.iter().copied().collect(), ring.dropped)
    }

    /// Replaces the output with the [contents](Self::contents) of another console.
    pub(crate) fn replace(&self, bytes: Vec<u8>, dropped: u64) {
        *self.0.lock() = Ring { bytes: bytes.into(), dropped };
    }

    fn ends_with(&self, text: &str) -> bool {
        self.0.lock().bytes.iter().rev().take(text.len()).copied().eq(text.bytes().rev())
    }
}

impl Write for Console {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut ring = self.0.lock();
        ring.bytes.extend(bytes);
        let excess = ring.bytes.len().saturating_sub(Self::CAPACITY_BYTES);
        ring.bytes.drain(..excess);
        ring.dropped += excess as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The serial port of one machine.
#[derive(derive_more::Debug)]
#[debug("Serial({interrupt:?})")]
pub struct Serial {
    uart: vm_superio::Serial<Interrupt, NoEvents, Console>,
    console: Console,
    interrupt: Interrupt,
}

/// Interrupt trigger of the serial port.
#[derive(Clone, Debug)]
pub(super) struct Interrupt(Option<Line>);

impl Trigger for Interrupt {
    type E = !;

    fn trigger(&self) -> Result<(), !> {
        if let Some(line) = &self.0 {
            line.raise();
        }
        Ok(())
    }
}

impl Serial {
    /// Creates a serial port that writes to `console`. If `line` is `None`, as in tests, its interrupts are discarded.
    pub(crate) fn new(line: Option<Line>, console: Console) -> Self {
        let interrupt = Interrupt(line);
        let uart = vm_superio::Serial::new(interrupt.clone(), console.clone());
        Self { uart, console, interrupt }
    }

    /// Returns the guest's output: see [`Console::contents`].
    pub(crate) fn printed(&self) -> (Vec<u8>, u64) {
        self.console.contents()
    }

    /// Sends input to the guest, as if typed on a terminal.
    pub(crate) fn type_in(&mut self, input: &[u8]) -> io::Result<()> {
        let taken = self.uart.enqueue_raw_bytes(input).map_err(|error| io::Error::other(format!("{error:?}")))?;
        if taken < input.len() {
            return Err(io::Error::other(format!("the serial port accepted only {taken} of {} bytes", input.len())));
        }
        Ok(())
    }

    /// Whether the kernel has just printed that it halts. Linux masks the port's interrupts for its own messages, and never
    /// for the output of programs, which may quote such a message.
    fn has_halted(&mut self) -> bool {
        self.uart.read(INTERRUPT_ENABLE) == 0 && HALT_MESSAGES.iter().any(|message| self.console.ends_with(message))
    }
}

impl Device for Serial {
    const NAME: &'static str = "serial";
    type State = SerialState;

    fn ports(&self) -> Range<u16> {
        FIRST_PORT..FIRST_PORT + 8
    }

    fn read(&mut self, offset: u16, data: &mut [u8]) {
        // Registers are one byte wide. The extra bytes of a wider read are 0xFF, as for a port without a device.
        data.fill(0xFF);
        if let (Some(first), Ok(offset)) = (data.first_mut(), u8::try_from(offset)) {
            *first = self.uart.read(offset);
        }
    }

    fn write(&mut self, offset: u16, data: &[u8]) -> Outcome {
        if let ([value], Ok(offset)) = (data, u8::try_from(offset)) {
            // Ignore the error, which only means that the input buffer is full in loopback mode. A real UART also drops the
            // byte then, and the guest polls the line status register.
            self.uart.write(offset, *value).unwrap_or_default();
            if offset == DATA && *value == b'\n' && self.has_halted() {
                return Outcome::Halt;
            }
        }
        Outcome::Continue
    }

    fn save(&self) -> SerialState {
        SerialState::of(&self.uart)
    }

    fn restore(&mut self, state: SerialState) -> Result<(), BadDeviceState> {
        self.uart = state.into_uart(self.interrupt.clone(), self.console.clone())?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port() -> Serial {
        Serial::new(None, Console::default())
    }

    #[test]
    fn ring_keeps_newest_output_and_counts_dropped_bytes() {
        let mut serial = port();
        let printed: Vec<u8> = (0..Console::CAPACITY_BYTES + 10).map(|n| u8::try_from(n % 251).unwrap()).collect();
        for byte in &printed {
            serial.write(0, &[*byte]);
        }
        let (kept, dropped) = serial.console.contents();
        assert_eq!(dropped, 10);
        assert_eq!(kept, printed[10..]);
    }

    #[test]
    fn only_the_kernels_own_message_halts() {
        let halts = |interrupts: u8, text: &str| {
            let mut serial = port();
            serial.write(1, &[interrupts]);
            text.bytes().any(|byte| serial.write(0, &[byte]) == Outcome::Halt)
        };
        assert!(halts(0, "[    1.250000] reboot: System halted\r\n"));
        assert!(!halts(0x07, "[    1.250000] reboot: System halted\r\n"), "a program has printed it");
        assert!(!halts(0, "halted\r\n[    1.250000] reboot: Restarting system\r\n"));
    }

    #[test]
    fn odd_widths_and_registers_are_harmless() {
        let mut serial = port();
        let mut wide = [0; 4];
        serial.read(5, &mut wide);
        assert_eq!(wide[1..], [0xFF; 3]);
        serial.read(7, &mut []);
        serial.write(0, b"wide");
        serial.write(0, &[]);
        assert_eq!(serial.console.contents().0, b"");
    }
}
