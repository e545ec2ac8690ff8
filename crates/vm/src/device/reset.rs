//! A stateless keyboard controller (i8042) that implements only the CPU reset command. On a PC that command reboots; here it
//! stops the machine.

use std::ops::Range;

use super::{BadDeviceState, Device, Outcome};

const COMMAND_PORT: u16 = 0x64;
const PULSE_RESET: u8 = 0xFE;

/// A keyboard controller that supports only the reset command.
#[derive(Clone, Copy, Debug)]
pub struct Reset;

impl Device for Reset {
    const NAME: &'static str = "reset";
    type State = ();

    fn ports(&self) -> Range<u16> {
        COMMAND_PORT..COMMAND_PORT + 1
    }

    fn read(&mut self, _offset: u16, data: &mut [u8]) {
        // Report a status of zero, which means that the buffers are empty and the controller is ready for a command.
        data.fill(0);
    }

    fn write(&mut self, _offset: u16, data: &[u8]) -> Outcome {
        if data == [PULSE_RESET] { Outcome::Reset } else { Outcome::Continue }
    }

    fn save(&self) -> Self::State {}

    fn restore(&mut self, (): Self::State) -> Result<(), BadDeviceState> {
        Ok(())
    }
}
