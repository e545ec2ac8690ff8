//! Applies the steps of the [lifecycle](crate::lifecycle) to the registry's machines.

use api::wire::Lifecycle;

use super::{MachineGuard, Registry, unknown};
use crate::error::NodeError;
use crate::lifecycle::{Step, transition};

impl Registry {
    /// Applies a step of an operation. Returns whether the caller must restart the machine's vCPUs.
    ///
    /// # Errors
    /// [`NodeError`] if the machine is unknown, or its state does not allow the step.
    pub(crate) fn advance(&self, guard: &MachineGuard, step: Step) -> Result<bool, NodeError> {
        let id = guard.id();
        let mut inner = self.lock();
        let machine = inner.machines.get_mut(&id).ok_or_else(|| unknown(id))?;
        let has_exited = machine.exit.is_some();
        // Only a replacement brings back a machine that has exited, and that has a new entry.
        let step = if has_exited && matches!(step, Step::Finish | Step::Cancel) { Step::End } else { step };
        machine.lifecycle = match transition(machine.lifecycle, step) {
            Ok(next) => next,
            Err(_) if has_exited => return Err(inner.ended_error(id)),
            Err(refused) => return Err(refused.into()),
        };
        let must_restart = machine.lifecycle == Lifecycle::Running && std::mem::take(&mut machine.is_stopped);
        let ends = machine.ends;
        inner.expect_end(ends);
        Ok(must_restart)
    }
}
