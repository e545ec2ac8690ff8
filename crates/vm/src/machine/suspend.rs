//! Suspends a machine: a pause in which its clocks stop too.

use std::sync::mpsc::sync_channel;

use types::Reason;

use super::{Ended, Machine};
use crate::state::{self, RestorePhase};

impl Machine {
    /// Pauses the guest, so that no time has passed for it when it resumes. Its devices must get no input until then. Returns
    /// `false` if that failed, which stops the machine.
    pub(crate) fn suspend(&mut self) -> bool {
        if self.pause().is_err() {
            return false;
        }
        match state::capture(&self.frame.core) {
            Ok(state) => self.suspended = Some(Box::new(state)),
            Err(error) => self.fail(format!("cannot read the clocks: {error}")),
        }
        self.suspended.is_some()
    }

    /// Sets the clocks of a suspended machine back. The jail lets only a vCPU's thread do that.
    pub(super) fn restore_clocks(&mut self) {
        let Some(state) = self.suspended.take().filter(|_| self.ended().is_none()) else { return };
        let (core, (sender, receiver)) = (self.frame.core.clone(), sync_channel(1));
        let task = move || sender.send(state::restore(&core, &state, None, RestorePhase::Clocks)).unwrap_or_default();
        self.frame.monitor.give_task(Box::new(task));
        // Wait, because an interrupt that a device raised meanwhile would be overwritten.
        match receiver.recv_timeout(self.pause_timeout) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => self.fail(format!("cannot set the clocks: {error}")),
            Err(error) => self.fail(format!("cannot set the clocks: {error}")),
        }
    }

    fn fail(&self, detail: String) {
        self.frame.monitor.end(Ended { reason: Reason::KvmInternal, detail });
    }
}
