//! One machine (microVM): its vCPUs, its memory, and what backs that memory.

pub(crate) mod frame;
pub mod freeze;
pub(crate) mod monitor;
pub(crate) mod vcpu;

use std::fs::File;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::PollFlags;
use thiserror::Error;
use types::{GuestAddress, MachineId, RegionKind};

use crate::class::Class;
use crate::device::serial::Console;
pub use crate::ended::Ended;
use crate::image::Image;
pub use crate::state;
use crate::sys::guest_memory::{GuestMemory, GuestMemoryError};
use crate::sys::slot::Slot;
use frame::Frame;
pub use freeze::{FreezeError, FreezeReport, Freezing, Frozen};

/// How long a vCPU may take to pause. The guest's own code stops at once; what may take long is KVM waiting for a page.
const PAUSE_PATIENCE: Duration = Duration::from_secs(10);

/// The same if KVM may be waiting for a page from another host. If the page does not come, the node ends the machine long
/// before.
const PAUSE_PATIENCE_ABSENT: Duration = Duration::from_secs(600);

/// A virtual machine in this process. Dropping it ends the guest and frees everything, which takes KVM 1-25 ms: do it where
/// nobody waits.
#[derive(Debug)]
pub struct Machine {
    id: MachineId,
    // Before the memory: the VM must be closed before its addresses can be used again.
    pub(crate) frame: Frame,
    memory: GuestMemory,
    backing: Backing,
    class: Class,
    identity_page: Option<GuestAddress>,
    running: bool,
    pause_patience: Duration,
    pub(crate) stages: ForkStages,
}

/// How long the steps of a fork took.
#[derive(Clone, Copy, Debug, Default)]
pub struct ForkStages {
    /// Mapping the image's runs.
    pub map: Duration,
    /// Restoring registers and devices, and writing the identity.
    pub restore: Duration,
}

/// What backs a machine's memory.
#[derive(Debug)]
pub(crate) enum Backing {
    /// The first parent: a shared mapping of a memfd of its own for each region.
    Own(Vec<File>),
    /// A child, or a parent that has been frozen: private pages over an image.
    Image(Arc<Image>),
}

/// The vCPUs of a machine did not pause in time, so the machine has been ended.
#[derive(Debug, Error)]
#[error("machine {id} did not come to rest within {patience:?} and was ended")]
pub struct PauseError {
    /// The machine's id.
    pub id: MachineId,
    /// How long it had to pause.
    pub patience: Duration,
}

impl Machine {
    pub(crate) fn new(id: MachineId, frame: Frame, slots: Vec<(RegionKind, Slot)>, backing: Backing, class: Class) -> Self {
        let memory = GuestMemory::over(slots, frame.core.vm.listener());
        frame.core.bus.lock().set_memory(Some(memory.for_devices()));
        Self {
            id,
            frame,
            memory,
            backing,
            class,
            identity_page: None,
            running: false,
            pause_patience: PAUSE_PATIENCE,
            stages: ForkStages::default(),
        }
    }

    /// Writes the machine's id into guest memory, if the guest has a page for that.
    pub(crate) fn set_identity_page(&mut self, page: Option<GuestAddress>) -> Result<(), GuestMemoryError> {
        self.identity_page = page;
        page.map_or(Ok(()), |page| self.memory.write(page, self.id.as_uuid().as_bytes()))
    }

    /// The machine's id.
    #[must_use]
    pub fn id(&self) -> MachineId {
        self.id
    }

    /// Names a machine that was prepared before its id was known.
    pub(crate) fn set_id(&mut self, id: MachineId) {
        self.id = id;
    }

    /// Its memory size and number of vCPUs.
    #[must_use]
    pub fn class(&self) -> Class {
        self.class
    }

    /// The image it was forked from, or frozen into.
    #[must_use]
    pub fn image(&self) -> Option<&Arc<Image>> {
        match &self.backing {
            Backing::Own(_) => None,
            Backing::Image(image) => Some(image),
        }
    }

    /// Its RAM.
    #[must_use]
    pub fn memory(&self) -> &GuestMemory {
        &self.memory
    }

    /// What it printed on its serial port.
    #[must_use]
    pub fn console(&self) -> &Console {
        &self.frame.console
    }

    /// Records that the guest runs: the thread that restored it has started it.
    pub(crate) fn mark_running(&mut self) {
        self.running = true;
    }

    /// Allows for long pauses. Some memory is absent, so KVM itself may wait for a page, for as long as the node lets it.
    pub(crate) fn may_wait_for_pages(&mut self) {
        self.pause_patience = PAUSE_PATIENCE_ABSENT;
    }

    /// Address of the page in which its guest finds the machine's id.
    pub(crate) fn identity_page(&self) -> Option<GuestAddress> {
        self.identity_page
    }

    /// Lets the guest run.
    pub fn resume(&mut self) {
        self.running = true;
        self.frame.monitor.run();
    }

    /// Pauses the guest between two instructions.
    ///
    /// # Errors
    /// [`PauseError`] if a vCPU does not come out in time; the machine has been ended with `PAUSE_TIMEOUT`.
    pub fn pause(&mut self) -> Result<(), PauseError> {
        self.rest()?;
        self.running = false;
        Ok(())
    }

    /// Whether the guest runs (or would, had it not ended).
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.running
    }

    /// Why the machine ended, if it has.
    #[must_use]
    pub fn ended(&self) -> Option<Ended> {
        self.frame.monitor.ended()
    }

    /// When its first instruction was observed, which is its first exit.
    #[must_use]
    pub fn first_exit(&self) -> Option<Instant> {
        self.frame.monitor.first_exit()
    }

    /// Waits for the first instruction to be observed. `None` if it is not within `patience`, or the machine ended before.
    #[must_use]
    pub fn wait_for_first_exit(&self, patience: Duration) -> Option<Instant> {
        self.frame.monitor.wait_for_first_exit(patience)
    }

    /// The longest time for which the last pause (also that of a freeze) kept a vCPU from running: from leaving the guest until
    /// entering it again. `None` if a vCPU that ran before does not run again within `patience`.
    #[must_use]
    pub fn last_stall(&self, patience: Duration) -> Option<Duration> {
        self.frame.monitor.stall(patience)
    }

    /// How long the steps of its fork took.
    #[must_use]
    pub fn stages(&self) -> ForkStages {
        self.stages
    }

    /// Raises a message-signalled interrupt on vCPU 0, as a device would. While the machine is paused it stays pending.
    ///
    /// # Errors
    /// If the VM does not take it.
    pub fn interrupt(&self, vector: u8) -> std::io::Result<()> {
        self.frame.core.vm.send_message(vector).map_err(Into::into)
    }

    /// Types on its serial port.
    ///
    /// # Errors
    /// If the port's input buffer has no room for all of it.
    pub fn type_in(&self, input: &[u8]) -> std::io::Result<()> {
        self.frame.core.bus.lock().serial.type_in(input)
    }

    /// Connects a socket, which must be non-blocking, to a vsock port of the guest. If that is impossible the socket is closed.
    pub fn connect(&self, port: u32, socket: OwnedFd) {
        self.bus().connect(port, socket);
    }

    /// Connects its network card to a tap device, which must be non-blocking. Without a card the tap is closed.
    pub fn plug(&self, tap: OwnedFd) {
        self.bus().plug(tap);
    }

    /// The descriptors to poll before calling [`Self::serve_devices`], and for which events.
    #[must_use]
    pub fn device_descriptors(&self) -> Vec<(Arc<OwnedFd>, PollFlags)> {
        self.bus().descriptors()
    }

    /// Transfers what data it can between the guest's devices and the descriptors of this process. Call it when one of them is
    /// ready, and when the guest has done something (see `Witness`).
    pub fn serve_devices(&self) {
        let mut bus = self.bus();
        bus.serve();
        bus.complain(&mut self.console().clone());
    }

    fn bus(&self) -> parking_lot::MutexGuard<'_, crate::device::Bus> {
        self.frame.core.bus.lock()
    }

    /// Pauses the vCPUs without changing whether the machine counts as running.
    fn rest(&self) -> Result<(), PauseError> {
        let patience = self.pause_patience;
        if self.frame.monitor.pause(patience) {
            return Ok(());
        }
        let detail = format!("a vCPU did not come to rest within {patience:?}");
        self.frame.monitor.end(Ended { reason: types::Reason::PauseTimeout, detail });
        Err(PauseError { id: self.id, patience })
    }
}
