//! Names in the store that pass to another image.

use store::StoredImage;
use types::{Digest, FullName, Name};

use super::images::Images;
use crate::error::NodeError;

/// When a saved image loses its name to another image, it is renamed to `NAME.old-DIGEST`. This is the middle part.
const ASIDE: &str = ".old-";

impl Images {
    /// Points a template's name at another image of the store. A concurrent fork gets one of the two images.
    ///
    /// # Errors
    /// [`NodeError`] if the image is incomplete, or the store cannot be written. The name then has either image.
    pub fn replace_template(&self, name: &FullName, image: &StoredImage) -> Result<(), NodeError> {
        let _one_at_a_time = self.naming.lock();
        let saved = image.save_replacing(name);
        let _no_lookups = self.loading.lock();
        self.release_name(name);
        saved?;
        if let Some(copy) = self.best_copy(&name.tenant, image.digest()) {
            self.registry.saved_image(copy.facts, name.clone());
        }
        Ok(())
    }

    /// Removes a name from the store, if it still points at the image `outdated`.
    ///
    /// # Errors
    /// [`NodeError`] if the store cannot be written.
    pub fn remove_outdated(&self, name: &FullName, outdated: Digest) -> Result<(), NodeError> {
        let _one_at_a_time = self.naming.lock();
        if self.engine.saved().digest(name).is_ok_and(|stored| stored == outdated) {
            self.engine.saved().delete(name)?;
            let _no_lookups = self.loading.lock();
            self.release_name(name);
        }
        Ok(())
    }

    /// Renames a saved image whose name has been assigned to another image. Returns the new name, or `None` if the name no longer
    /// points at the image `outdated`.
    ///
    /// # Errors
    /// [`NodeError`] if the rename fails. The image keeps its name.
    pub fn set_aside(&self, name: &FullName, outdated: Digest) -> Result<Option<FullName>, NodeError> {
        let _one_at_a_time = self.naming.lock();
        if !self.engine.saved().digest(name).is_ok_and(|stored| stored == outdated) {
            return Ok(None);
        }
        let text = name.name.as_str();
        let kept = &text[..text.len().min(Name::BYTES_MAX - ASIDE.len() - 8)];
        let aside = Name::parse(&format!("{kept}{ASIDE}{}", &outdated.to_string()[..8]))?;
        let aside = FullName { tenant: name.tenant.clone(), name: aside };
        self.engine.saved().rename(name, &aside)?;
        self.damaged().remove(name);
        self.registry.remove_name(name);
        Ok(Some(aside))
    }

    /// Removes a name from the images in memory, but keeps the images, since forks may already have chosen them. An image that has
    /// another name in the store gets that one, so that removing it later also frees the image.
    fn release_name(&self, name: &FullName) {
        self.damaged().remove(name);
        for image in self.registry.images_where(|image| image.name.as_ref() == Some(name)) {
            let entries = image.facts.digest.map(|digest| self.store().names_of(&name.tenant, digest));
            if let Some(other) = entries.into_iter().flatten().find(|entry| entry.name != *name) {
                self.registry.saved_image(image.facts, other.name);
            }
        }
        self.registry.remove_name(name);
    }
}
