//! The worker's side of [parking](crate::pool::Parked): handing a machine over to the node, and continuing it in another worker.

use std::os::fd::{AsFd, OwnedFd};
use std::time::Instant;

use types::PAGE_SIZE;

use super::Machine;
use super::freeze::{FreezeError, step};
use crate::device::virtio::net::flows::Flow;
use crate::host::Host;
use crate::image::changes::Changes;
use crate::image::patch::PAGES_MAX;
use crate::state::{self, MachineState};
use crate::sys::copier::{self, CopyJob};

impl Machine {
    /// Pauses the machine, and writes the pages that differ from its image to a file for each region. Returns those pages and
    /// its state. Returns `None` if it has written too much, or a device has been in use since `quiet_since`. The machine stays
    /// paused only after a success.
    pub(crate) fn park(
        &mut self,
        host: &Host,
        files: &[OwnedFd],
        quiet_since: Instant,
    ) -> Result<Option<(Vec<Changes>, MachineState)>, FreezeError> {
        if !self.is_running() || !self.bus().is_quiet(quiet_since) {
            return Ok(None);
        }

        self.pause()?;
        let parked = self.capture_small(host, files, quiet_since);
        if !matches!(parked, Ok(Some(_))) {
            self.resume();
            self.serve_devices();
        }
        parked
    }

    fn capture_small(
        &self,
        host: &Host,
        files: &[OwnedFd],
        quiet_since: Instant,
    ) -> Result<Option<(Vec<Changes>, MachineState)>, FreezeError> {
        // The guest may have sent something just before the pause.
        if self.ended().is_some() || !self.bus().is_quiet(quiet_since) {
            return Ok(None);
        }

        let mut changes = Vec::new();
        for region in 0..self.memory.slots().len() {
            let written =
                self.written_pages(host, region, self.pages_of_region(region)).map_err(step("reading the pagemap"))?;
            changes.push(Changes { written, freed: Vec::new() });
        }
        if Changes::written_count(&changes) > PAGES_MAX {
            return Ok(None);
        }

        for (region, (changes, file)) in changes.iter().zip(files).enumerate() {
            for pages in changes.written.ranges() {
                let (from, bytes) = self.host_range(region, &pages);
                let len = usize::try_from(bytes).expect("64-bit host");
                let job = CopyJob { from, len, to: file.as_fd(), at: pages.start * PAGE_SIZE };
                copier::copy_in_place(&self.memory, &job).map_err(step("copying the written pages"))?;
            }
        }

        // This comes last, because the caller notes the time of the state's clocks.
        Ok(Some((changes, state::capture(&self.frame.core)?)))
    }

    /// Whether the network card has a link.
    pub(crate) fn is_plugged(&self) -> bool {
        self.bus().is_plugged()
    }

    /// Gives a machine that has not run yet the link and the flows of a parked one. Its state must be restored afterwards.
    pub(crate) fn continue_with(&self, link: Option<OwnedFd>, flows: &[Flow]) {
        self.bus().continue_with(link, flows);
    }
}
