//! Detects and replaces saved images whose files are corrupt.

use std::collections::BTreeMap;

use control::catalog::Kind;
use parking_lot::MutexGuard;
use types::{FullName, Name};
use uuid::Uuid;

use super::images::Images;
use crate::engine::named::damaged_template;
use crate::engine::{EngineError, ErrorKind, ImageFacts};
use crate::error::NodeError;

impl Images {
    /// Describes the corruption of a saved image, if a read, a scrub or the last attempt to load it found any.
    #[must_use]
    pub fn damage(&self, name: &FullName) -> Option<String> {
        let in_store = self.store().entry(name).and_then(|entry| self.store().damage(&name.tenant, entry.digest?));
        // If the name is registered, the image has been loaded or rebuilt since that attempt.
        in_store.or_else(|| self.damaged().get(name).cloned().filter(|_| self.named_image(name).is_none()))
    }

    /// Checks whether a saved image is corrupt and cannot be repaired from another copy. Reads the whole image.
    #[must_use]
    pub fn is_damaged(&self, name: &FullName) -> bool {
        let error = self.engine.saved().verify(name).err().filter(|error| error.kind == ErrorKind::Damaged);
        error.map(|error| self.damaged().insert(name.clone(), error.message)).is_some()
    }

    /// Replaces a corrupt saved image by calling `replace`, which returns whether it saved a new image. If `replace` saves
    /// nothing or fails, the corrupt file is kept.
    ///
    /// # Errors
    /// The error from `replace`, or from renaming or deleting in the store.
    pub fn replace_damaged(
        &self,
        name: &FullName,
        replace: impl FnOnce() -> Result<bool, NodeError>,
    ) -> Result<bool, NodeError> {
        let aside = Name::parse(&format!("damaged.{}", Uuid::now_v7().simple()))?;
        let aside = FullName { tenant: name.tenant.clone(), name: aside };
        self.engine.saved().rename(name, &aside)?;
        while let Some(image) = self.named_image(name) {
            self.forget_image(image.facts.id)?;
        }
        let damage = self.damaged().remove(name);
        let replaced = replace();
        if matches!(replaced, Ok(true)) {
            self.engine.saved().delete(&aside)?;
        } else {
            self.engine.saved().rename(&aside, name)?;
            self.damaged().extend(damage.map(|damage| (name.clone(), damage)));
        }
        replaced
    }

    /// Loads a saved image and records whether its file is corrupt.
    pub(super) fn load_file(&self, name: &FullName) -> Result<ImageFacts, EngineError> {
        match self.engine.saved().open_name(name).and_then(|stored| self.engine.load(&stored, name)) {
            Err(error) if error.kind == ErrorKind::Damaged => {
                self.damaged().insert(name.clone(), error.message.clone());
                // Reword the error as "template is damaged", unless the file belongs to a paused machine.
                Err(if Kind::of(&name.name) == Kind::Paused { error } else { damaged_template(name, &error.message) })
            }
            loaded => {
                self.damaged().remove(name);
                loaded
            }
        }
    }

    pub(super) fn damaged(&self) -> MutexGuard<'_, BTreeMap<FullName, String>> {
        self.damaged.lock()
    }
}
