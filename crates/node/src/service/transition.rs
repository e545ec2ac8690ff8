//! A pause, resume, move, rollback or adoption in progress.

use std::sync::Arc;

use super::Service;
use super::machines::Machines;
use crate::error::NodeError;
use crate::lifecycle::Step;
use crate::registry::MachineGuard;

/// An operation in progress on a machine. Dropping it cancels the operation, unless it is fenced.
///
/// If the operation has stopped the machine's vCPUs, a return to *running* restarts them, and blocks until the worker responds.
#[must_use = "dropping a transition cancels it"]
pub struct Transition {
    machines: Arc<Machines>,
    guard: MachineGuard,
    cancels_on_drop: bool,
}

impl Service {
    /// Begins an operation on a machine. The machine stays locked at least until the result is dropped.
    ///
    /// # Errors
    /// [`NodeError`] if the machine is unknown, or its state does not allow the step.
    pub fn begin(&self, guard: &MachineGuard, step: Step) -> Result<Transition, NodeError> {
        self.machines.registry.advance(guard, step)?;
        Ok(self.begin_arrival(guard))
    }

    /// Like [`Self::begin`], for a machine that is not on this node yet, and will be registered in the middle of its operation.
    pub fn begin_arrival(&self, guard: &MachineGuard) -> Transition {
        Transition { machines: Arc::clone(&self.machines), guard: guard.clone(), cancels_on_drop: true }
    }

    /// Stops the vCPUs of a machine that is in a [`Transition`], until that returns it to *running*.
    ///
    /// # Errors
    /// [`NodeError`] if the machine has ended or cannot be stopped.
    pub fn stop_vcpus(&self, guard: &MachineGuard) -> Result<(), NodeError> {
        self.machines.registry.change(guard, |machine| machine.is_stopped = true)?;
        Ok(self.engine.set_running(guard.id(), false)?)
    }
}

impl Transition {
    /// Leaves the machine stopped if the transition is dropped. From now on the cluster may let another node run the machine, so only
    /// its decision may lead to [`Self::cancel`].
    pub fn fence(&mut self) {
        self.cancels_on_drop = false;
    }

    /// Records that the operation has succeeded.
    pub fn finish(mut self) {
        self.take_step(Step::Finish);
    }

    /// Returns the machine to its state before the operation.
    pub fn cancel(mut self) {
        self.take_step(Step::Cancel);
    }

    fn take_step(&mut self, step: Step) {
        self.cancels_on_drop = false;
        // The step fails if the machine has ended or left meanwhile, or has never arrived.
        if self.machines.registry.advance(&self.guard, step) == Ok(true)
            && let Err(error) = self.machines.engine.set_running(self.guard.id(), true)
        {
            tracing::debug!(machine = %self.guard.id(), %error, "cannot restart the machine; it has probably exited");
        }
    }
}

impl Drop for Transition {
    fn drop(&mut self) {
        if self.cancels_on_drop {
            self.take_step(Step::Cancel);
        }
    }
}
