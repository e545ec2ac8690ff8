//! Detects and replaces saved images whose files are corrupt.

use std::collections::BTreeMap;

use parking_lot::MutexGuard;
use types::{FullName, Name};
use uuid::Uuid;

use super::images::Images;
use crate::engine::{EngineError, ErrorKind, ImageFacts};
use crate::error::NodeError;

impl Images {
    /// Describes the corruption of a saved image, if the last attempt to load it found any.
    #[must_use]
    pub fn damage(&self, name: &FullName) -> Option<String> {
        // Ignore the recorded corruption if an image with this name is in memory: it has since been loaded or rebuilt.
        self.named_image(name).is_none().then(|| self.damaged().get(name).cloned()).flatten()
    }

    /// Checks whether a saved image that is not in memory is corrupt. Reads the whole file.
    #[must_use]
    pub fn is_damaged(&self, name: &FullName) -> bool {
        if self.named_image(name).is_some() {
            return false;
        }
        match self.load_file(name, &mut |_, _| {}) {
            Ok(facts) => {
                self.engine.forget(facts.id).unwrap_or_else(|error| tracing::warn!(%error, "cannot free a verified image"));
                false
            }
            Err(error) => error.kind == ErrorKind::Damaged,
        }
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
        self.engine.rename(name, &aside)?;
        let damage = self.damaged().remove(name);
        let replaced = replace();
        if matches!(replaced, Ok(true)) {
            self.engine.delete(&aside)?;
        } else {
            self.engine.rename(&aside, name)?;
            self.damaged().extend(damage.map(|damage| (name.clone(), damage)));
        }
        replaced
    }

    /// Loads a saved image and records whether its file is corrupt.
    pub(super) fn load_file(&self, name: &FullName, progress: &mut dyn FnMut(u64, u64)) -> Result<ImageFacts, EngineError> {
        match self.engine.load(name, progress) {
            Err(error) if error.kind == ErrorKind::Damaged => {
                self.damaged().insert(name.clone(), error.message.clone());
                // Reword the error as "template is damaged", unless the file belongs to a paused machine.
                Err(if super::paused_file::is_file(name) { error } else { damaged_template(name, &error.message) })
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

/// Returns the error for a template whose file is corrupt.
#[must_use]
pub fn damaged_template(name: &FullName, damage: &str) -> EngineError {
    EngineError {
        kind: ErrorKind::Damaged,
        message: format!("template {name} is damaged: {damage}"),
        remedy: format!("replace it with a backup (farfork template import {name} FILE), or remove it and build it again"),
    }
}
