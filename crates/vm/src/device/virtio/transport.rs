//! The registers of one device (virtio 1.2, section 4.2.2), and its interrupt line.

use std::sync::atomic::{Ordering, fence};

use virtio_queue::{Queue, QueueT};
use vm_memory::{Bytes, GuestAddress};

use super::VirtioDevice;
use crate::cpu::Line;
use crate::sys::guest_memory::Ram;

const MAGIC: u32 = u32::from_le_bytes(*b"virt");
const VERSION: u32 = 2;
const VENDOR: u32 = u32::from_le_bytes(*b"fark");
/// The feature bit `VIRTIO_F_VERSION_1`. Older virtio versions are not supported.
pub(super) const F_VERSION_1: u64 = 1 << 32;

/// Bits of the device status.
pub(super) mod status {
    pub(in super::super) const DRIVER: u32 = 2;
    pub(in super::super) const DRIVER_OK: u32 = 4;
    pub(in super::super) const FEATURES_OK: u32 = 8;
    pub(in super::super) const NEEDS_RESET: u32 = 64;
    pub(in super::super) const FAILED: u32 = 128;
}

const INTERRUPT_USED: u32 = 1;
const INTERRUPT_CONFIG: u32 = 2;
/// A flag of the available ring.
const NO_INTERRUPT: u16 = 1;

/// The registers that a driver sets.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Registers {
    pub(super) features_select: u32,
    pub(super) driver_features_select: u32,
    pub(super) driver_features: u64,
    pub(super) queue_select: u32,
    pub(super) status: u32,
    pub(super) interrupts: u32,
}

/// A virtio device with its registers, queues and interrupt line.
#[derive(derive_more::Debug)]
#[debug("Transport({device:?}, {registers:?})")]
pub(crate) struct Transport<D> {
    pub(crate) device: D,
    pub(super) registers: Registers,
    pub(super) queues: Vec<Queue>,
    line: Option<Line>,
    /// Error caused by the guest's driver, which disables the device until it is reset. Cleared once it has been reported.
    pub(crate) driver_error: Option<String>,
}

impl<D: VirtioDevice> Transport<D> {
    /// Creates a device in its power-on state. Without a line (in tests), interrupts are discarded.
    pub(crate) fn new(device: D, line: Option<Line>) -> Self {
        let queues = D::QUEUES.iter().map(|size| Queue::new(*size).expect("sizes are powers of two")).collect();
        Self { device, registers: Registers::default(), queues, line, driver_error: None }
    }

    pub(crate) fn read(&self, offset: u64, data: &mut [u8]) {
        if let Some(offset) = offset.checked_sub(0x100) {
            let config = self.device.config();
            for (at, byte) in (offset..).zip(data.iter_mut()) {
                *byte = usize::try_from(at).ok().and_then(|at| config.get(at)).copied().unwrap_or(0);
            }
            return;
        }
        // Registers are 32 bits wide; a read of any other width returns zeros.
        let word = if data.len() == 4 { self.register(offset) } else { 0 };
        for (byte, value) in data.iter_mut().zip(word.to_le_bytes()) {
            *byte = value;
        }
    }

    fn register(&self, offset: u64) -> u32 {
        let selected = self.selected();
        match offset {
            0x00 => MAGIC,
            0x04 => VERSION,
            0x08 => D::ID,
            0x0C => VENDOR,
            0x10 => half(self.offered(), self.registers.features_select),
            0x34 => selected.map_or(0, |queue| u32::from(queue.max_size())),
            0x44 => selected.map_or(0, |queue| u32::from(queue.ready())),
            0x60 => self.registers.interrupts,
            0x70 => self.registers.status,
            // The shared memory registers read as all ones, which means no such region exists. 0xFC is the configuration
            // generation.
            0xB0..=0xBC => u32::MAX,
            _ => 0,
        }
    }

    /// Handles a register write. Returns `true` if the control thread may have work to do.
    pub(crate) fn write(&mut self, offset: u64, data: &[u8], ram: Option<&Ram>) -> bool {
        // Ignore writes that are not 32 bits wide: all registers have that width, and no configuration space is writable.
        let Ok(value) = <[u8; 4]>::try_from(data).map(u32::from_le_bytes) else { return false };
        match offset {
            0x14 => self.registers.features_select = value,
            0x20 if !self.has(status::FEATURES_OK) => {
                let shift = if self.registers.driver_features_select == 0 { 0 } else { 32 };
                let kept = self.registers.driver_features & !(u64::from(u32::MAX) << shift);
                if self.registers.driver_features_select <= 1 {
                    self.registers.driver_features = kept | u64::from(value) << shift;
                }
            }
            0x24 => self.registers.driver_features_select = value,
            0x30 => self.registers.queue_select = value,
            0x38 => self.set_queue(|queue| queue.set_size(u16::try_from(value).unwrap_or(0))),
            0x44 => self.set_queue(|queue| queue.set_ready(value == 1)),
            0x50 => return self.notify(value, ram),
            0x64 => self.registers.interrupts &= !value,
            0x70 => return self.set_status(value, ram),
            0x80 => self.set_queue(|queue| queue.set_desc_table_address(Some(value), None)),
            0x84 => self.set_queue(|queue| queue.set_desc_table_address(None, Some(value))),
            0x90 => self.set_queue(|queue| queue.set_avail_ring_address(Some(value), None)),
            0x94 => self.set_queue(|queue| queue.set_avail_ring_address(None, Some(value))),
            0xA0 => self.set_queue(|queue| queue.set_used_ring_address(Some(value), None)),
            0xA4 => self.set_queue(|queue| queue.set_used_ring_address(None, Some(value))),
            _ => {}
        }
        false
    }

    /// Whether the driver has set DRIVER_OK and the device has not failed since.
    pub(crate) fn is_live(&self) -> bool {
        self.has(status::DRIVER_OK) && !self.has(status::NEEDS_RESET) && !self.has(status::FAILED)
    }

    /// Processes a queue after the guest added buffers or the device got new data.
    pub(crate) fn kick(&mut self, queue: u16, ram: &Ram) {
        if !self.serves(queue) {
            return;
        }
        let before: Vec<u16> = self.queues.iter().map(QueueT::next_used).collect();
        let is_awaited = |(queue, before): (&Queue, u16)| queue.next_used() != before && wants_interrupts(queue, ram);
        match self.device.notified(queue, &mut self.queues, ram) {
            Ok(true) if self.queues.iter().zip(before).any(is_awaited) => self.interrupt(INTERRUPT_USED),
            Ok(_) => {}
            Err(error) => self.fail(format!("{} queue {queue}: {error}", D::NAME)),
        }
    }

    /// Whether the device is live and the driver has marked `queue` as ready.
    pub(crate) fn serves(&self, queue: u16) -> bool {
        self.is_live() && self.queues.get(usize::from(queue)).is_some_and(QueueT::ready)
    }

    /// Tells the driver to read the configuration again.
    pub(crate) fn config_has_changed(&mut self) {
        if self.is_live() {
            self.interrupt(INTERRUPT_CONFIG);
        }
    }

    /// Raises the line again if there are interrupts that the guest has not acknowledged.
    pub(crate) fn interrupt_again(&self) {
        if let (Some(line), true) = (&self.line, self.registers.interrupts != 0) {
            line.raise();
        }
    }

    fn interrupt(&mut self, why: u32) {
        self.registers.interrupts |= why;
        self.interrupt_again();
    }

    fn notify(&mut self, queue: u32, ram: Option<&Ram>) -> bool {
        if let (Some(ram), Ok(queue)) = (ram, u16::try_from(queue)) {
            self.kick(queue, ram);
        }
        true
    }

    fn fail(&mut self, driver_error: String) {
        self.registers.status |= status::NEEDS_RESET;
        self.driver_error = Some(driver_error);
        self.interrupt(INTERRUPT_CONFIG);
    }

    /// Sets the status register. Returns `true` if that reset the device: the control thread must then close the file
    /// descriptors that the device released.
    fn set_status(&mut self, value: u32, ram: Option<&Ram>) -> bool {
        if value == 0 {
            self.device.reset();
            self.queues.iter_mut().for_each(Queue::reset);
            (self.registers, self.driver_error) = (Registers::default(), None);
            return true;
        }
        let mut new = value & !(self.registers.status | status::NEEDS_RESET);
        if new & status::FEATURES_OK != 0 {
            let wanted = self.registers.driver_features;
            if wanted & !self.offered() != 0 || wanted & F_VERSION_1 == 0 || !self.has(status::DRIVER) {
                new &= !status::FEATURES_OK;
            } else {
                self.device.negotiated(wanted);
            }
        }
        let becomes_live = new & status::DRIVER_OK != 0;
        if becomes_live && !(self.has(status::FEATURES_OK) || new & status::FEATURES_OK != 0) {
            new &= !status::DRIVER_OK;
        }
        self.registers.status |= new;
        if new & status::DRIVER_OK != 0 {
            let is_bad = |queue: &Queue| queue.ready() && ram.is_none_or(|ram| !queue.is_valid(ram));
            if let Some(bad) = self.queues.iter().position(is_bad) {
                self.fail(format!("{} queue {bad}: rings are outside guest memory", D::NAME));
            }
        }
        false
    }

    fn set_queue(&mut self, set: impl FnOnce(&mut Queue)) {
        // A queue's configuration cannot change once the driver has set DRIVER_OK.
        if !self.has(status::DRIVER_OK)
            && let Some(queue) = usize::try_from(self.registers.queue_select).ok().and_then(|index| self.queues.get_mut(index))
        {
            set(queue);
        }
    }

    fn selected(&self) -> Option<&Queue> {
        usize::try_from(self.registers.queue_select).ok().and_then(|index| self.queues.get(index))
    }

    pub(super) fn offered(&self) -> u64 {
        D::FEATURES | F_VERSION_1
    }

    fn has(&self, bit: u32) -> bool {
        self.registers.status & bit != 0
    }
}

/// Whether the driver wants an interrupt for buffers that were just used. It turns them off while it polls the queue.
fn wants_interrupts(queue: &Queue, ram: &Ram) -> bool {
    // A driver turns interrupts on and then checks the used ring. With this fence, at least one side sees the other's write.
    fence(Ordering::SeqCst);
    !ram.load::<u16>(GuestAddress(queue.avail_ring()), Ordering::Relaxed).is_ok_and(|flags| flags & NO_INTERRUPT != 0)
}

fn half(word: u64, select: u32) -> u32 {
    let [a, b, c, d, e, f, g, h] = word.to_le_bytes();
    match select {
        0 => u32::from_le_bytes([a, b, c, d]),
        1 => u32::from_le_bytes([e, f, g, h]),
        _ => 0,
    }
}
