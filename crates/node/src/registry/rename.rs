//! Gives a running machine the ID of one that is gone.

use api::wire::Lifecycle;
use types::MachineId;

use super::{Machine, MachineGuard, Registry};
use crate::error::NodeError;
use crate::lifecycle::{Step, transition};

impl Registry {
    /// Keeps a machine from being killed, paused or moved until [`Self::rename`] or [`Self::release_successor`]. It stays
    /// *replacing* after either.
    ///
    /// # Errors
    /// If the machine is not running, or another operation on it has begun.
    pub(crate) fn hold_successor(&self, id: MachineId) -> Result<(), NodeError> {
        let mut inner = self.lock();
        let machine = inner.live(id)?;
        if machine.lifecycle != Lifecycle::Replacing {
            machine.lifecycle = transition(machine.lifecycle, Step::Replace)?;
        }
        machine.is_successor = true;
        Ok(())
    }

    /// Lets a machine be killed again, if it still has this ID.
    pub(crate) fn release_successor(&self, id: MachineId) {
        if let Some(machine) = self.lock().machines.get_mut(&id) {
            machine.is_successor = false;
        }
    }

    /// Moves a running machine's entry to an unused ID. `change` runs under the registry's lock, so that the machine cannot be
    /// killed while the engine knows it under another ID. It must not block.
    ///
    /// # Errors
    /// If the machine is not running, or `change` fails.
    pub fn rename(
        &self,
        from: MachineId,
        to: &MachineGuard,
        change: impl FnOnce(&mut Machine) -> Result<(), NodeError>,
    ) -> Result<(), NodeError> {
        let mut inner = self.lock();
        let running = inner.machines.get(&from).filter(|machine| machine.is_live());
        let mut machine = running.cloned().ok_or_else(|| inner.ended_error(from))?;
        change(&mut machine)?;
        machine.forked.id = to.id();
        machine.is_successor = false;
        inner.expect_end(machine.ends);
        if let Some(old) = inner.machines.remove(&from) {
            inner.accounts.rename(&old, &machine, &self.events);
        }
        inner.machines.insert(to.id(), machine);
        Ok(())
    }
}
