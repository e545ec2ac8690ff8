//! The worker's side of [parking](crate::pool::Parked): handing a machine over to the node, and continuing it in another worker.

use std::os::fd::{BorrowedFd, OwnedFd};
use std::time::Instant;

use super::Machine;
use super::freeze::FreezeError;
use crate::device::virtio::net::flows::Flow;
use crate::host::Host;
use crate::image::changes::Changes;
use crate::image::patch::PAGES_MAX;
use crate::state::{self, MachineState};

impl Machine {
    /// Pauses the machine, and writes the pages that may differ from its image to a file. Returns those pages and
    /// its state. Returns `None` if it has written too much, or a device has been in use since `quiet_since`. The machine stays
    /// paused only after a success.
    pub(crate) fn park(
        &mut self,
        host: &Host,
        file: BorrowedFd<'_>,
        quiet_since: Instant,
    ) -> Result<Option<(Vec<Changes>, MachineState)>, FreezeError> {
        if !self.is_running() || !self.bus().is_quiet(quiet_since) {
            return Ok(None);
        }

        self.pause()?;
        let parked = self.capture_quiet(host, file, quiet_since);
        if !matches!(parked, Ok(Some(_))) {
            self.resume();
            self.serve_devices();
        }
        parked
    }

    fn capture_quiet(
        &self,
        host: &Host,
        file: BorrowedFd<'_>,
        quiet_since: Instant,
    ) -> Result<Option<(Vec<Changes>, MachineState)>, FreezeError> {
        // The guest may have sent something just before the pause.
        if self.ended().is_some() || !self.bus().is_quiet(quiet_since) {
            return Ok(None);
        }

        let changes = self.copy_if_few(host, file)?;
        if Changes::written_count(&changes) > PAGES_MAX {
            return Ok(None);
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
