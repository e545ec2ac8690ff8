//! The doorbell: an I/O port through which a guest reports that it is idle or has faulted. The device is stateless.

use std::ops::Range;

use super::{BadDeviceState, Device, Outcome};
use crate::sys::payload::{DOORBELL_PORT, EVENT_FAULT, EVENT_WAIT};

/// The doorbell device.
#[derive(Clone, Copy, Debug)]
pub struct Doorbell;

impl Device for Doorbell {
    const NAME: &'static str = "doorbell";
    type State = ();

    fn ports(&self) -> Range<u16> {
        DOORBELL_PORT..DOORBELL_PORT + 4
    }

    fn read(&mut self, _offset: u16, data: &mut [u8]) {
        data.fill(0);
    }

    fn write(&mut self, offset: u16, data: &[u8]) -> Outcome {
        match (offset, <[u8; 4]>::try_from(data).map(u32::from_le_bytes)) {
            (0, Ok(EVENT_WAIT)) => Outcome::Rest,
            (0, Ok(EVENT_FAULT)) => Outcome::GuestFault,
            _ => Outcome::Continue,
        }
    }

    fn save(&self) -> Self::State {}

    fn restore(&mut self, (): Self::State) -> Result<(), BadDeviceState> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_full_width_known_events_count() {
        let mut bell = Doorbell;
        assert_eq!(bell.write(0, &EVENT_WAIT.to_le_bytes()), Outcome::Rest);
        assert_eq!(bell.write(0, &EVENT_FAULT.to_le_bytes()), Outcome::GuestFault);
        assert_eq!(bell.write(0, &[1]), Outcome::Continue);
        assert_eq!(bell.write(1, &EVENT_WAIT.to_le_bytes()), Outcome::Continue);
        assert_eq!(bell.write(0, &u32::MAX.to_le_bytes()), Outcome::Continue);
    }
}
