//! A memory balloon (virtio 1.2, section 5.5) that only takes reports of free pages, and returns their memory to the host.
//!
//! A reported page afterwards shows what the machine's image or the disk cache has there, not zeros, so page poisoning is not offered.

use std::sync::Arc;

use parking_lot::Mutex;
use virtio_queue::Queue;

use super::mapped::MappedPages;
use super::{BadQueue, VirtioDevice, each_chain};
use crate::device::BadDeviceState;
use crate::sys::guest_memory::Ram;

const F_PAGE_REPORTING: u64 = 1 << 5;
/// Follows the queues for inflating and deflating, which stay unused because the balloon's target size is zero.
pub(super) const REPORTS: u16 = 2;

/// The balloon device.
#[derive(Debug, Default)]
pub(crate) struct Balloon {
    pub(crate) mapped: Arc<Mutex<MappedPages>>,
}

impl VirtioDevice for Balloon {
    const NAME: &'static str = "virtio-balloon";
    const ID: u32 = 5;
    const QUEUES: &'static [u16] = &[2, 2, 32];
    const FEATURES: u64 = F_PAGE_REPORTING;

    fn config(&self) -> Vec<u8> {
        Vec::new()
    }

    fn notified(&mut self, queue: u16, queues: &mut [Queue], ram: &Ram) -> Result<bool, BadQueue> {
        each_chain(&mut queues[usize::from(queue)], ram, |chain| {
            for free in chain.filter(|_| queue == REPORTS) {
                self.mapped.lock().free(ram, types::GuestAddress(free.addr().0), free.len().into())?;
            }
            Ok(Some(0))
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
