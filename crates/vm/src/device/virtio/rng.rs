//! Entropy device (virtio 1.2, section 5.4) that reads from the host's random number generator. It has no state for a fork to
//! copy, so no two children get the same bytes.

use std::io::Write;

use rustix::rand::{GetRandomFlags, getrandom};
use virtio_queue::Queue;

use super::{BadQueue, VirtioDevice, each_chain, used_len, writer};
use crate::device::BadDeviceState;
use crate::sys::guest_memory::Ram;

/// Maximum bytes per request. Larger requests get fewer bytes, as the standard allows.
const REQUEST_MAX: usize = 4096;

/// The random number device.
#[derive(Debug)]
pub(crate) struct Rng;

impl VirtioDevice for Rng {
    const NAME: &'static str = "virtio-rng";
    const ID: u32 = 4;
    const QUEUES: &'static [u16] = &[16];
    const FEATURES: u64 = 0;

    fn config(&self) -> Vec<u8> {
        Vec::new()
    }

    fn notified(&mut self, queue: u16, queues: &mut [Queue], ram: &Ram) -> Result<bool, BadQueue> {
        each_chain(&mut queues[usize::from(queue)], ram, |chain| {
            let mut room = writer(ram, &chain)?;
            let mut bytes = [0; REQUEST_MAX];
            let some = &mut bytes[..room.available_bytes().min(REQUEST_MAX)];
            // Reads of up to 256 bytes are never short. A signal can shorten longer reads; the guest is told the length.
            let there = getrandom(&mut *some, GetRandomFlags::empty()).map_err(std::io::Error::from)?;
            room.write_all(&some[..there])?;
            Ok(Some(used_len(there)))
        })
    }

    fn reset(&mut self) {}

    fn save(&self) -> Vec<u8> {
        Vec::new()
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BadDeviceState> {
        Ok(())
    }
}
