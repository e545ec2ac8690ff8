//! The two block devices of a machine, and their connection to the node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::PollFlags;

use super::virtio::Transport;
use super::virtio::disk::{Disk, VolumeDisk};
use crate::disk::client::Client;
use crate::sys::guest_memory::Ram;

/// The block devices.
#[derive(Debug)]
pub(crate) struct Disks {
    pub(crate) root: Option<Transport<Disk>>,
    pub(crate) volumes: Option<Transport<VolumeDisk>>,
    pub(crate) client: Arc<Mutex<Client>>,
}

impl Disks {
    /// Returns the events of the node's socket to wait for before [`Self::serve`].
    pub(crate) fn events(&self) -> PollFlags {
        self.root.iter().map(Transport::events).chain(self.volumes.iter().map(Transport::events)).collect()
    }

    /// Returns the time until [`Self::serve`] has work even without such an event.
    pub(crate) fn delay(&self) -> Option<Duration> {
        self.root.iter().map(Transport::delay).chain(self.volumes.iter().map(Transport::delay)).flatten().min()
    }

    /// Continues the requests as far as that is possible without waiting. Only the control thread may call this.
    pub(crate) fn serve(&mut self, ram: &Ram) {
        self.root.iter_mut().for_each(|root| root.serve(ram));
        self.volumes.iter_mut().for_each(|volumes| volumes.serve(ram));
    }

    /// Calls `write`, which writes to a register on a vCPU's thread, and returns whether the control thread must be woken.
    pub(crate) fn on_vcpu(&mut self, write: impl FnOnce(&mut Self) -> bool) -> bool {
        self.client.lock().enter_vcpu();
        let has_changed = write(self);
        self.client.lock().leave_vcpu();
        has_changed && (!self.events().is_empty() || self.delay().is_some())
    }

    /// Completes all requests of a paused guest, except those that a rate limit defers. Returns `false` after the timeout.
    pub(crate) fn drain(&mut self, ram: &Ram, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        loop {
            self.serve(ram);
            let (events, is_due) = (self.events(), self.delay() == Some(Duration::ZERO));
            let (mut client, left) = (self.client.lock(), deadline.saturating_duration_since(Instant::now()));
            if events.is_empty() && !is_due && client.is_open() {
                return true;
            }
            if left.is_zero() {
                return false;
            }
            if !is_due && !client.receive() {
                client.wait(events | PollFlags::IN, left);
            }
        }
    }
}
