//! The steps with which the machines of a group are frozen at one instant: all are interrupted, then all are captured, and only
//! then does any of them run again. A branch of a single machine takes the same steps in one call.

use std::sync::Arc;

use types::{FullName, ImageId};

use super::machines::Machines;
use super::{Offer, Service};
use crate::error::NodeError;
use crate::lifecycle::{Step, transition};
use crate::registry::{Image, MachineGuard};

/// Keeps a machine's vCPUs stopped. Dropping it restarts them, and blocks until the worker responds.
#[must_use = "the machine runs again once this is dropped"]
pub struct Interruption {
    machines: Arc<Machines>,
    guard: MachineGuard,
}

impl Drop for Interruption {
    fn drop(&mut self) {
        if let Err(error) = self.machines.engine.set_running(self.guard.id(), true) {
            tracing::debug!(machine = %self.guard.id(), %error, "cannot restart the machine; it has probably exited");
        }
    }
}

/// The image of a machine's state. It must be kept, offered, saved or discarded.
#[derive(Clone, Debug)]
pub struct Capture(Image);

impl Capture {
    /// Returns the ID by which this node forks the image.
    #[must_use]
    pub fn image(&self) -> ImageId {
        self.0.facts.id
    }
}

impl Service {
    /// Stops the vCPUs of a running machine for a moment.
    ///
    /// # Errors
    /// [`NodeError`] if the machine has ended, is in a transition, or cannot be stopped.
    pub fn interrupt(&self, guard: &MachineGuard) -> Result<Interruption, NodeError> {
        // After an abandoned pause or move, another node may run the machine. So it must not be restarted here.
        transition(self.machines.running(guard.id())?.lifecycle, Step::Copy)?;

        let interruption = Interruption { machines: Arc::clone(&self.machines), guard: guard.clone() };
        self.engine.interrupt(guard.id())?;
        Ok(interruption)
    }

    /// Freezes a machine. Its memory may still be copied after this has returned. With `is_branch`, the image's children inherit
    /// the machine's history.
    ///
    /// # Errors
    /// [`NodeError`] if the machine has ended or cannot be frozen.
    pub fn capture(&self, guard: &MachineGuard, is_branch: bool) -> Result<Capture, NodeError> {
        let image = if is_branch { self.freeze_branch(guard.id())?.0 } else { self.freeze_to_save(guard.id())? };
        Ok(Capture(image))
    }

    /// Records that all children of a capture have been started on this node. Does not block.
    pub fn keep_capture(&self, capture: &Capture) {
        self.images.record_branch(capture.image());
    }

    /// Like [`Self::offer`], for a capture.
    ///
    /// # Errors
    /// [`NodeError`] if the image cannot be hashed, or this node is not reachable by others.
    pub fn offer_capture(&self, capture: &Capture, allows_provisional: bool) -> Result<Offer, NodeError> {
        self.offer_image(&capture.0, true, allows_provisional)
    }

    /// Saves a capture under a name of its tenant.
    ///
    /// # Errors
    /// [`NodeError`] if the name is taken, or the store cannot be written. Without `allows_variables`, also if a program holds its
    /// machine's variables.
    pub fn save_capture(&self, capture: &Capture, name: &FullName, allows_variables: bool) -> Result<(), NodeError> {
        if !allows_variables {
            self.machines.check_new_image(&capture.0)?;
        }
        self.images.digest_of(capture.image())?;
        self.images.save(&capture.image().to_string(), &name.name).map(drop)
    }

    /// Removes the image of a capture, unless that has been done.
    pub fn discard_capture(&self, capture: &Capture) {
        if self.images.image(&capture.image().to_string()).is_ok() {
            self.discard_image(&capture.0);
        }
    }
}
