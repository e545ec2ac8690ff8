//! Machines that go to the disk: this node's part of pausing them, and snapshots.

use std::time::{Duration, Instant};

use control::state::ImageKey;
use types::{FullName, MachineId, Reason};

pub use super::paused_file::file_of;
use super::paused_file::is_file;
use super::{ImageView, Service};
use crate::error::NodeError;
use crate::metrics;
use crate::registry::{Image, MachineState, Origin};

impl Service {
    /// Saves a machine, which goes on, under a name.
    ///
    /// # Errors
    /// [`NodeError`]; nothing is left behind.
    pub fn snapshot(&self, id: MachineId, name: &FullName) -> Result<ImageView, NodeError> {
        let (image, _) = self.frozen_and_saved(id, |_| name.clone())?;
        self.images.image(&image.facts.id.to_string())
    }

    /// Stops a machine, and saves it. Its image stays in memory until [`Service::unload`], and it stands still until
    /// [`Service::go_on`] or [`Service::leave`]: nothing that it does is lost.
    ///
    /// # Errors
    /// [`NodeError`]; the machine goes on.
    pub fn stop_and_save(&self, id: MachineId) -> Result<ImageKey, NodeError> {
        let ends = self.stand_still(id)?;
        let saved = self.frozen_and_saved(id, |key| file_of(id, key));
        saved.map(|(_, key)| key).inspect_err(|_| self.go_on(id, ends))
    }

    fn frozen_and_saved(&self, id: MachineId, name: impl Fn(&ImageKey) -> FullName) -> Result<(Image, ImageKey), NodeError> {
        let (facts, freeze) = self.engine.freeze(self.machines.registry.running_machine(&id.to_string())?)?;
        metrics::frozen(&freeze);
        let image = self.images.note_image(facts, Origin::Machine(id), None);
        let save = || {
            let key = ImageKey { tenant: image.facts.tenant.clone(), digest: self.images.digest_of(image.facts.id)? };
            self.images.store_image(&name(&key), &key).map(|()| key)
        };
        let key = save().inspect_err(|_| self.forget_made(&image))?;
        Ok((image, key))
    }

    /// Lets a machine run again that was not paused after all, until the end of its lifetime.
    pub fn go_on(&self, id: MachineId, ends: Option<Instant>) {
        let noted = self.machines.registry.change(&id.to_string(), |machine| machine.ends = ends);
        if let Err(error) = noted.and_then(|id| Ok(self.engine.set_running(id, true)?)) {
            tracing::debug!(machine = %id, %error, "it has ended meanwhile");
        }
    }

    /// Stops a machine and its lifetime, whose end is returned.
    ///
    /// # Errors
    /// [`NodeError`]; the machine goes on.
    pub fn stand_still(&self, id: MachineId) -> Result<Option<Instant>, NodeError> {
        let mut ends = None;
        self.machines.registry.change(&id.to_string(), |machine| ends = machine.ends.take())?;
        self.engine.set_running(id, false).inspect_err(|_| self.go_on(id, ends))?;
        Ok(ends)
    }

    /// Ends a machine that is paused, and forgets it. If it has ended in another way, says why.
    pub fn leave(&self, id: MachineId) -> Option<Reason> {
        let mut is_own_end = false;
        loop {
            if let Ok(id) = self.machines.registry.claim(&id.to_string()) {
                is_own_end = self.machines.end_claimed(id, "it was paused").is_ok();
            }
            if let MachineState::Ended { ended, .. } = self.machines.known(id)?.state {
                self.machines.registry.forget_ended(id);
                return (!is_own_end).then_some(ended.reason);
            }
            // Somebody else is ending it.
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Removes the image of a paused machine from memory, if it is there.
    pub fn unload(&self, key: &ImageKey) {
        if let Ok(view) = self.images.image_of_key(key) {
            self.forget_made(&view.image);
        }
    }

    /// Machines that are due to be paused since the last call.
    #[must_use]
    pub fn due_to_pause(&self) -> Vec<MachineId> {
        self.machines.registry.take_to_pause()
    }

    /// The files of paused machines in the store.
    ///
    /// # Errors
    /// [`NodeError`] if it cannot be read.
    pub fn paused_files(&self) -> Result<Vec<FullName>, NodeError> {
        Ok(self.engine.stored()?.into_iter().map(|(name, _)| name).filter(is_file).collect())
    }
}
