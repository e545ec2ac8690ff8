//! One machine (microVM): its vCPUs, its memory, and what backs that memory.

mod changes;
pub(crate) mod frame;
pub mod freeze;
pub(crate) mod monitor;
mod page_out;
mod park;
pub(crate) mod rebase;
mod suspend;
mod unchanged;
pub(crate) mod vcpu;

use std::fs::File;
use std::num::NonZeroU64;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use thiserror::Error;
use types::{GuestAddress, MachineId, RegionKind};

use crate::class::Class;
use crate::device::Interest;
use crate::device::serial::Console;
use crate::device::virtio::mapped::MappedPages;
pub use crate::ended::Ended;
use crate::image::Image;
use crate::page_set::PageSet;
pub use crate::state;
use crate::sys::guest_memory::{GuestMemory, GuestMemoryError};
use crate::sys::slot::Slot;
use frame::Frame;
pub use freeze::{FreezeError, FreezeReport, Freezing, Frozen};

/// Timeout for a vCPU to pause. Guest code stops immediately, but KVM may be waiting for a page.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Pause timeout when a guest may be waiting for a page or a disk extent from another host. If that does not arrive, the node
/// kills the machine much earlier.
const POST_COPY_PAUSE_TIMEOUT: Duration = Duration::from_secs(600);

/// A virtual machine in this process. Dropping it stops the guest and frees everything, which takes KVM 1-25 ms, so drop it off
/// the latency-critical path.
#[derive(Debug)]
pub struct Machine {
    id: MachineId,
    // Declared before `memory` so that it drops first: the VM must be closed before its address ranges can be reused.
    pub(crate) frame: Frame,
    memory: GuestMemory,
    backing: Backing,
    class: Class,
    identity_page: Option<GuestAddress>,
    running: bool,
    /// The state at which the clocks stand, while the machine is suspended.
    suspended: Option<Box<state::MachineState>>,
    pause_timeout: Duration,
    paged_out: page_out::PagedOut,
    /// The pages whose mappings the devices have changed.
    pub(crate) mapped: Arc<Mutex<MappedPages>>,
    /// For each region, the changed pages that the pagemap may no longer show: see [`changes`].
    pending: Vec<PageSet>,
    /// A file into which the next freeze writes all RAM, for a test to compare the image with.
    #[cfg(feature = "testing")]
    pub(crate) full_copy: Option<File>,
    pub(crate) stages: ForkStages,
}

/// How long the steps of a fork took.
#[derive(Clone, Copy, Debug, Default)]
pub struct ForkStages {
    /// Time to map the image's memory.
    pub map: Duration,
    /// Time to restore registers and devices, and to write the machine's ID.
    pub restore: Duration,
}

/// Backing of a machine's memory.
#[derive(Debug)]
pub(crate) enum Backing {
    /// A first parent (a booted machine, not yet frozen) has its own memfd for each region, mapped shared.
    Own(Vec<File>),
    /// A child, or a parent that has been frozen, maps this image copy-on-write.
    Image(Arc<Image>),
}

/// The vCPUs of a machine did not pause in time, so the machine was stopped.
#[derive(Debug, Error)]
#[error("machine {id} did not pause within {timeout:?} and was stopped")]
pub struct PauseError {
    /// The machine's ID.
    pub id: MachineId,
    /// The timeout that expired.
    pub timeout: Duration,
}

impl Machine {
    pub(crate) fn new(id: MachineId, frame: Frame, slots: Vec<(RegionKind, Slot)>, backing: Backing, class: Class) -> Self {
        let memory = GuestMemory::over(slots, frame.core.vm.listener());
        frame.core.bus.lock().set_memory(Some(memory.for_devices()));
        let mapped = Arc::clone(&frame.core.bus.lock().mapped);
        let pending = vec![PageSet::default(); memory.slots().len()];
        Self {
            id,
            frame,
            memory,
            backing,
            class,
            identity_page: None,
            running: false,
            suspended: None,
            pause_timeout: if class.disk().is_some() { POST_COPY_PAUSE_TIMEOUT } else { PAUSE_TIMEOUT },
            paged_out: page_out::PagedOut::default(),
            mapped,
            pending,
            #[cfg(feature = "testing")]
            full_copy: None,
            stages: ForkStages::default(),
        }
    }

    /// Writes the machine's ID into guest memory, if the guest has a page for that.
    pub(crate) fn set_identity_page(&mut self, page: Option<GuestAddress>) -> Result<(), GuestMemoryError> {
        self.identity_page = page;
        page.map_or(Ok(()), |page| self.memory.write(page, self.id.as_uuid().as_bytes()))
    }

    /// The machine's ID.
    #[must_use]
    pub fn id(&self) -> MachineId {
        self.id
    }

    /// Sets the ID of a machine that was prepared before its ID was known.
    pub(crate) fn set_id(&mut self, id: MachineId) {
        self.id = id;
    }

    /// Returns the machine's class: memory size, vCPU count, devices and CPU model.
    #[must_use]
    pub fn class(&self) -> Class {
        self.class
    }

    /// Returns the image that backs the machine's memory: the image it was forked from, or frozen into.
    #[must_use]
    pub fn image(&self) -> Option<&Arc<Image>> {
        match &self.backing {
            Backing::Own(_) => None,
            Backing::Image(image) => Some(image),
        }
    }

    /// Returns the guest's RAM.
    #[must_use]
    pub fn memory(&self) -> &GuestMemory {
        &self.memory
    }

    /// The guest's console output.
    #[must_use]
    pub fn console(&self) -> &Console {
        &self.frame.console
    }

    /// Marks the machine as running, after the thread that restored its state has started the guest.
    pub(crate) fn mark_running(&mut self) {
        self.running = true;
    }

    /// Extends the pause timeout for a machine whose memory is still being fetched, since KVM may block on a missing page.
    pub(crate) fn may_wait_for_pages(&mut self) {
        self.pause_timeout = POST_COPY_PAUSE_TIMEOUT;
    }

    /// Guest address of the page from which the guest reads the machine's ID.
    pub(crate) fn identity_page(&self) -> Option<GuestAddress> {
        self.identity_page
    }

    /// Lets the guest run.
    pub fn resume(&mut self) {
        self.restore_clocks();
        self.running = true;
        self.frame.monitor.run();
    }

    /// Pauses the guest between two instructions.
    ///
    /// # Errors
    /// If a vCPU does not pause in time. The machine is then stopped with `PAUSE_TIMEOUT`.
    pub fn pause(&mut self) -> Result<(), PauseError> {
        self.pause_vcpus()?;
        self.running = false;
        Ok(())
    }

    /// Like [`Machine::pause`], but neither waits nor fails. A vCPU that is waiting for memory runs no further instruction.
    pub(crate) fn fence(&mut self) {
        self.frame.monitor.pause(Duration::ZERO);
        self.running = false;
    }

    /// Whether [`Machine::resume`] was called more recently than [`Machine::pause`]. Stays true if the machine has since ended.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.running
    }

    /// Waits until every vCPU has paused, without asking any to. `false` if one did not within `timeout`.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn wait_for_pause(&self, timeout: Duration) -> bool {
        self.frame.monitor.wait_for_pause(timeout)
    }

    /// Why the machine ended, if it has. Its other vCPUs may run for a moment longer.
    #[must_use]
    pub fn ended(&self) -> Option<Ended> {
        self.frame.monitor.ended()
    }

    /// Time of the first VM exit, which is the first evidence that the guest has run.
    #[must_use]
    pub fn first_exit(&self) -> Option<Instant> {
        self.frame.monitor.first_exit()
    }

    /// Waits for the first VM exit. Returns `None` if `timeout` expires or the machine stops first.
    #[must_use]
    pub fn wait_for_first_exit(&self, timeout: Duration) -> Option<Instant> {
        self.frame.monitor.wait_for_first_exit(timeout)
    }

    /// Returns the longest time that any vCPU spent outside the guest during the last pause or freeze. Returns `None` if a vCPU
    /// that was running before the pause has not run again within `timeout`.
    #[must_use]
    pub fn last_stall(&self, timeout: Duration) -> Option<Duration> {
        self.frame.monitor.stall(timeout)
    }

    /// Returns the duration of each step of the fork that created this machine.
    #[must_use]
    pub fn stages(&self) -> ForkStages {
        self.stages
    }

    /// Raises a message-signalled interrupt on vCPU 0, as a device would. While the machine is paused it stays pending.
    ///
    /// # Errors
    /// If KVM rejects the interrupt.
    pub fn interrupt(&self, vector: u8) -> std::io::Result<()> {
        self.frame.core.vm.send_message(vector).map_err(Into::into)
    }

    /// Sends input to the guest's serial port.
    ///
    /// # Errors
    /// If the input does not fit in the port's buffer.
    pub fn type_in(&self, input: &[u8]) -> std::io::Result<()> {
        self.frame.core.bus.lock().serial.type_in(input)
    }

    /// Connects a socket, which must be non-blocking, to a vsock port of the guest. If that is impossible the socket is closed.
    pub fn connect(&self, port: u32, socket: OwnedFd) {
        self.bus().connect(port, socket);
    }

    /// Connects the guest's network card to a non-blocking tap or socket. If the guest has no card, that is closed.
    pub fn plug(&self, link: OwnedFd, framing: crate::Framing) {
        self.bus().plug(link, framing);
    }

    /// Returns the outbound traffic of the network card, by destination.
    #[must_use]
    pub fn flows(&self) -> Vec<crate::device::virtio::net::flows::Flow> {
        self.bus().flows()
    }

    /// Limits the bytes per second of the disk, and of each direction of the network card.
    pub fn limit_rates(&self, disk_rate: Option<NonZeroU64>, network_rate: Option<NonZeroU64>) {
        self.bus().limit_rates(disk_rate, network_rate);
    }

    /// Returns what to wait for before calling [`Self::serve_devices`].
    #[must_use]
    pub fn device_interest(&self) -> Interest {
        self.bus().interest()
    }

    /// Moves data between the guest's devices and this process's file descriptors without blocking. Call it when a descriptor
    /// is ready, and after a guest event (see `Observer`).
    pub fn serve_devices(&self) {
        let mut bus = self.bus();
        bus.serve();
        bus.report_errors(&mut self.console().clone());
    }

    fn bus(&self) -> parking_lot::MutexGuard<'_, crate::device::Bus> {
        self.frame.core.bus.lock()
    }

    /// Pauses the vCPUs and completes their disk requests, without changing whether the machine counts as running.
    fn pause_vcpus(&self) -> Result<(), PauseError> {
        let timeout = self.pause_timeout;
        if self.frame.monitor.pause(timeout) && self.bus().drain(timeout) {
            return Ok(());
        }
        let detail = format!("a vCPU or a disk request did not pause within {timeout:?}");
        self.frame.monitor.end(Ended { reason: types::Reason::PauseTimeout, detail });
        Err(PauseError { id: self.id, timeout })
    }
}
