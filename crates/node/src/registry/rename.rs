//! Gives a running machine the ID of one that is gone.

use types::MachineId;

use super::{Machine, MachineGuard, Registry};
use crate::error::NodeError;

impl Registry {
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
        inner.expect_end(machine.ends);
        if let Some(old) = inner.machines.remove(&from) {
            inner.accounts.rename(&old, &machine, &self.events);
        }
        inner.machines.insert(to.id(), machine);
        Ok(())
    }
}
