//! virtio over MMIO, in user space (virtio 1.2, sections 4.2 and 5).
//!
//! ```text
//! guest: QueueNotify ──▶ Transport ──▶ Device::notified ──▶ chains of descriptors, each checked on use
//!                            │                                   └── bad ──▶ DEVICE_NEEDS_RESET; disabled until reset
//!                            └──▶ interrupt line (edge)
//! ```
//!
//! The guest may be hostile. Queue settings are fixed once the driver sets DRIVER_OK; rings, descriptors and lengths are
//! checked on every use; all work is bounded.

pub mod balloon;
mod buffers;
pub mod console;
pub mod disk;
pub(crate) mod mapped;
pub mod net;
mod persist;
pub mod rng;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
pub(crate) mod throttle;
mod transport;
pub mod vsock;

use std::fmt;

use thiserror::Error;
use virtio_queue::{DescriptorChain, Queue, QueueOwnedT, QueueT};

use super::BadDeviceState;
use crate::sys::guest_memory::Ram;
use crate::sys::writes::WritesFrom;
pub use persist::TransportState;
pub(crate) use transport::Transport;

/// Reads the data that the guest has put into a chain of buffers for its device.
pub(crate) type Reader<'ram> = virtio_queue::Reader<'ram, WritesFrom<'ram>>;
/// Writes the device's data into the buffers that the guest has provided.
pub(crate) type Writer<'ram> = virtio_queue::Writer<'ram, WritesFrom<'ram>>;

/// Size of a device's register window in bytes.
pub(crate) const WINDOW: u64 = 0x1000;
/// Address of the first register window, in the RAM gap below 4 GiB.
pub(crate) const FIRST_WINDOW: u64 = 0xD000_0000;
/// Interrupt lines of the devices, in window order. No other emulated device uses them.
pub(crate) const INTERRUPTS: [u32; 7] = [5, 6, 9, 10, 11, 12, 14];

/// Device-specific behaviour of a virtio device. A [`Transport`] wraps it and provides the MMIO registers.
pub(crate) trait VirtioDevice: fmt::Debug + Send {
    /// Name under which the device's state is saved.
    const NAME: &'static str;
    /// The device type (virtio 1.2, section 5).
    const ID: u32;
    /// Maximum size of each queue, in descriptors.
    const QUEUES: &'static [u16];
    /// Features offered besides `VIRTIO_F_VERSION_1`.
    const FEATURES: u64;
    /// Features that are left out of the saved registers. The driver must work even if the device forgets that it has accepted them.
    const UNSAVED_FEATURES: u64 = 0;

    /// Tells the device which features the driver has accepted.
    fn negotiated(&mut self, _features: u64) {}
    /// Returns the device's configuration space.
    fn config(&self) -> Vec<u8>;
    /// Processes a queue after the guest added buffers or the device got new data. Returns whether any buffers were used.
    ///
    /// # Errors
    /// If the guest's rings or descriptors are invalid.
    fn notified(&mut self, queue: u16, queues: &mut [Queue], ram: &Ram) -> Result<bool, BadQueue>;
    /// Resets the device at the driver's request.
    fn reset(&mut self);
    /// Returns the device-specific state, without the queues.
    fn save(&self) -> Vec<u8>;
    /// Restores a saved state.
    ///
    /// # Errors
    /// If the state is invalid for this device.
    fn restore(&mut self, state: &[u8]) -> Result<(), BadDeviceState>;
}

/// An error in a queue, caused by the guest.
#[derive(Debug, Error)]
pub(crate) enum BadQueue {
    #[error("invalid ring or descriptor in a virtio queue ({0})")]
    Rings(#[from] virtio_queue::Error),
    #[error("cannot access the queue's buffers ({0})")]
    Access(#[from] std::io::Error),
}

/// Calls `each` for every available descriptor chain, up to the queue size. `each` returns the number of bytes it wrote into
/// the chain, or `None` to leave the chain in the queue. Returns whether any chain was used.
pub(crate) fn each_chain<'ram>(
    queue: &mut Queue,
    ram: &'ram Ram,
    mut each: impl FnMut(DescriptorChain<&'ram Ram>) -> Result<Option<u32>, BadQueue>,
) -> Result<bool, BadQueue> {
    let mut is_any_used = false;
    for _ in 0..queue.size() {
        let Some(chain) = queue.iter(ram)?.next() else { break };
        let head = chain.head_index();
        let Some(written) = each(chain)? else {
            queue.iter(ram)?.go_to_previous_position();
            break;
        };
        queue.add_used(ram, head, written)?;
        is_any_used = true;
    }
    Ok(is_any_used)
}

/// Returns a reader over the device-readable buffers of a descriptor chain.
pub(crate) fn reader<'ram>(ram: &'ram Ram, chain: &DescriptorChain<&'ram Ram>) -> Result<Reader<'ram>, BadQueue> {
    Ok(chain.clone().reader(ram)?)
}

/// Returns a writer over the device-writable buffers of a descriptor chain.
pub(crate) fn writer<'ram>(ram: &'ram Ram, chain: &DescriptorChain<&'ram Ram>) -> Result<Writer<'ram>, BadQueue> {
    Ok(chain.clone().writer(ram)?)
}

/// Converts a byte count to the used ring's length field.
pub(crate) fn used_len(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}
