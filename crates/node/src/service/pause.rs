//! Saves machines to disk, either as a snapshot or in order to pause them.

use control::catalog::names;
use control::state::ImageKey;
use types::{FullName, MachineId, Reason};

use super::{ImageView, Service};
use crate::error::NodeError;
use crate::registry::{Image, MachineGuard, Origin};

impl Service {
    /// Saves a snapshot of a running machine under a name. The machine keeps running.
    ///
    /// # Errors
    /// [`NodeError`] if the machine cannot be frozen or saved. Without `allows_variables`, also if a program holds the machine's
    /// variables. Nothing is left behind.
    pub fn snapshot(&self, id: MachineId, name: &FullName, allows_variables: bool) -> Result<ImageView, NodeError> {
        let image = self.freeze_to_save(id)?;

        if !allows_variables {
            self.machines.check_new_image(&image).inspect_err(|_| self.discard_image(&image))?;
        }
        self.save_frozen(&image, |_| name.clone())?;
        self.images.image(&image.facts.id.to_string())
    }

    /// Stops the vCPUs of a machine that is *pausing*, and saves the machine. The vCPUs stay stopped, so the saved image is its
    /// latest state. The image stays in memory until [`Service::unload`].
    ///
    /// # Errors
    /// [`NodeError`] if the machine cannot be stopped, frozen or saved.
    pub fn stop_and_save(&self, guard: &MachineGuard) -> Result<ImageKey, NodeError> {
        let id = guard.id();
        self.stop_vcpus(guard)?;
        let image = self.freeze_to_save(id)?;
        self.save_frozen(&image, |key| names::paused(id, key))
    }

    pub(super) fn freeze_to_save(&self, id: MachineId) -> Result<Image, NodeError> {
        let (facts, _) = self.machines.freeze(id)?;
        Ok(self.images.register_image(facts, Origin::Machine(id), None))
    }

    /// Saves a new image, or discards it if that fails.
    fn save_frozen(&self, image: &Image, name: impl Fn(&ImageKey) -> FullName) -> Result<ImageKey, NodeError> {
        let save = || {
            let key = ImageKey { tenant: image.facts.tenant.clone(), digest: self.images.digest_of(image.facts.id)? };
            self.images.store_image(&name(&key), &key).map(|()| key)
        };
        save().inspect_err(|_| self.discard_image(image))
    }

    /// Kills and unregisters a machine whose pause is complete. Returns the exit reason if something other than this call ended
    /// the machine.
    pub fn leave(&self, guard: &MachineGuard) -> Option<Reason> {
        self.discard(guard.id())
    }

    /// Like [`Self::leave`], for a machine whose resume or arrival has failed. Returns whether a client has killed it meanwhile.
    pub fn abandon(&self, guard: &MachineGuard) -> bool {
        self.machines.unregister(guard.id()).is_some_and(|machine| machine.is_killed_on_request)
    }

    /// Like [`Self::leave`], for a child whose ID no client was given.
    pub(super) fn discard(&self, id: MachineId) -> Option<Reason> {
        Some(self.machines.unregister(id)?.exit?.ended.reason)
    }

    /// Verifies the data that a paused machine does not share with its template, and repairs it from other copies. Those copies
    /// are deleted once the machine runs again.
    ///
    /// # Errors
    /// [`NodeError`] if the data is corrupt and no other copy delivers it.
    pub fn verify_paused(&self, id: MachineId, key: &ImageKey) -> Result<(), NodeError> {
        Ok(self.engine.saved().verify_changes(&names::paused(id, key))?)
    }

    /// Removes a paused machine's image from memory, if present.
    pub fn unload(&self, key: &ImageKey) {
        if let Ok(view) = self.images.image_of_key(key) {
            self.discard_image(&view.image);
        }
    }

    /// Returns the machines that became due for pausing since the last call. Each is returned only once.
    #[must_use]
    pub fn due_to_pause(&self) -> Vec<MachineId> {
        self.machines.registry.take_to_pause()
    }
}
