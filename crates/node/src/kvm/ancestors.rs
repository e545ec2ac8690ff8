//! Finds the images that could not share the memory of an ancestor, and makes ancestors resident for later ones.

use std::collections::HashMap;

use types::ImageId;

use super::{KvmEngine, State};
use crate::engine::{EngineError, Unshared};

impl State {
    /// Returns the open images that share no memory with their ancestors, if one of them is new since the last call.
    pub(super) fn take_unshared(&mut self) -> Vec<Unshared> {
        let listed = self.images.values().filter_map(|known| Some((&known.tenant, known.open.as_ref()?)));
        let open = listed.chain(self.bases()).filter(|(_, image)| !image.unshared_ancestors().is_empty());
        let open: HashMap<ImageId, _> = open.map(|(tenant, image)| (image.id(), (tenant, image))).collect();

        let mut unshared = Vec::new();
        if !open.keys().all(|id| self.reported_unshared.contains(id)) {
            unshared.extend(open.iter().map(|(id, (tenant, image))| Unshared {
                tenant: (*tenant).clone(),
                digest: image.digest(),
                ancestors: image.unshared_ancestors().to_vec(),
                is_new: !self.reported_unshared.contains(id),
            }));
        }

        self.reported_unshared = open.into_keys().collect();
        unshared
    }
}

impl KvmEngine {
    /// Opens a stored image, and starts reading all its RAM if that fits.
    pub(super) fn start_filling(&self, id: ImageId) -> Result<(), EngineError> {
        let (known, image) = self.open_for_fork(id, 0, 0)?;
        if let Some(host_image) = image.unsettled() {
            self.pager.handle().fill((known.tenant, host_image.digest()));
        }
        Ok(())
    }
}
