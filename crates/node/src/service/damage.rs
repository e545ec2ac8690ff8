//! Saved images whose files are damaged: what is known of them, and how they are replaced.

use std::collections::BTreeMap;

use parking_lot::MutexGuard;
use types::{FullName, Name};
use uuid::Uuid;

use super::images::Images;
use crate::engine::{EngineError, ErrorKind, ImageFacts};
use crate::error::NodeError;

impl Images {
    /// What is wrong with the file of a saved image, if the last attempt to load it found it damaged.
    #[must_use]
    pub fn damage(&self, name: &FullName) -> Option<String> {
        // A name that is in memory has been loaded or made since.
        self.named_image(name).is_none().then(|| self.damaged().get(name).cloned()).flatten()
    }

    /// Checks whether a saved image that is not in memory is damaged. This reads all of its file.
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

    /// Has `replace` save an image under the name of a damaged one. It returns whether it has; if not, the damaged file stays.
    ///
    /// # Errors
    /// Those of `replace`, or of the store.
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

    /// Has the engine load a saved image, and notes whether its file is damaged.
    pub(super) fn load_file(&self, name: &FullName, progress: &mut dyn FnMut(u64, u64)) -> Result<ImageFacts, EngineError> {
        match self.engine.load(name, progress) {
            Err(error) if error.kind == ErrorKind::Damaged => {
                self.damaged().insert(name.clone(), error.message.clone());
                // The file of a paused machine is no template.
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

/// The error for a template whose file has this damage.
#[must_use]
pub fn damaged_template(name: &FullName, damage: &str) -> EngineError {
    EngineError {
        kind: ErrorKind::Damaged,
        message: format!("template {name} is damaged: {damage}"),
        remedy: format!("replace it with a backup (farfork template import {name} FILE), or remove it and build it again"),
    }
}
