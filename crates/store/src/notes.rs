//! Small JSON records about the store's images that are not in a cluster's log. They are inside the store, so they stay with its
//! images when a node loses its log or joins again.
//!
//! A note is the file `NOTES/KIND.KEY.json`. A kind ends with the number of its format, and other kinds are left alone.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::StoreError;
use crate::directory::{Directory, TEMPORARY};
use crate::tenant::Common;

/// No tenant can have this name.
const DIRECTORY: &str = "NOTES";
const FILE_BYTES_MAX: usize = 256 << 20;

/// The notes of a store. Reading does not block on the disk.
pub struct Notes {
    common: Arc<Common>,
    by_file: Mutex<BTreeMap<String, Vec<u8>>>,
    /// Serializes changes, so that readers need not wait for the disk.
    changing: Mutex<()>,
}

impl Notes {
    pub(crate) fn open(common: &Arc<Common>) -> Result<Self, StoreError> {
        let mut by_file = BTreeMap::new();

        if common.directory.path().join(DIRECTORY).is_dir() {
            let directory = common.directory.subdirectory(DIRECTORY)?;
            for file in directory.list()? {
                if file.ends_with(TEMPORARY) {
                    directory.remove(&file)?;
                    continue;
                }

                // An unreadable file counts as corrupt, so that it does not keep the node from starting.
                let bytes = directory.file(&file).and_then(|file| file.read_all(FILE_BYTES_MAX)).unwrap_or_default();
                if let Err(error) = serde_json::from_slice::<serde::de::IgnoredAny>(&bytes) {
                    tracing::error!(file = %directory.path().join(&file).display(), %error, "a note of the store is corrupt");
                }
                by_file.insert(file, bytes);
            }
        }

        Ok(Self { common: Arc::clone(common), by_file: Mutex::new(by_file), changing: Mutex::new(()) })
    }

    /// Reads a note of the store in `parent` without opening that store.
    ///
    /// # Errors
    /// If the note exists, but cannot be read or is corrupt.
    pub fn peek<T: DeserializeOwned>(parent: &Path, kind: &str, key: impl Display) -> io::Result<Option<T>> {
        match std::fs::read(parent.join("store").join(DIRECTORY).join(file_of(kind, key))) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns whether a note exists, even if it is corrupt.
    pub fn contains(&self, kind: &str, key: impl Display) -> bool {
        self.by_file.lock().contains_key(&file_of(kind, key))
    }

    /// Returns a note, unless it is absent or corrupt.
    pub fn get<T: DeserializeOwned>(&self, kind: &str, key: impl Display) -> Option<T> {
        serde_json::from_slice(self.by_file.lock().get(&file_of(kind, key))?).ok()
    }

    /// Returns the intact notes of a kind, in the order of their keys.
    pub fn all<T: DeserializeOwned>(&self, kind: &str) -> Vec<T> {
        let prefix = format!("{kind}.");
        let by_file = self.by_file.lock();
        let of_kind = by_file.iter().filter(|(file, _)| file.starts_with(&prefix));
        of_kind.filter_map(|(_, bytes)| serde_json::from_slice(bytes).ok()).collect()
    }

    /// Adds or replaces a note durably.
    ///
    /// # Errors
    /// If the store cannot be written. The note then has either content.
    pub fn put(&self, kind: &str, key: impl Display, note: &impl Serialize) -> Result<(), StoreError> {
        let file = file_of(kind, key);
        let bytes = serde_json::to_vec(note).expect("notes are plain data");

        let _one_at_a_time = self.changing.lock();
        let directory = self.directory()?;
        directory.replace(&file, &bytes)?;
        self.by_file.lock().insert(file, bytes);
        directory.sync()
    }

    /// Removes a note durably, if it exists.
    ///
    /// # Errors
    /// If the store cannot be written.
    pub fn remove(&self, kind: &str, key: impl Display) -> Result<(), StoreError> {
        let file = file_of(kind, key);

        let _one_at_a_time = self.changing.lock();
        if !self.by_file.lock().contains_key(&file) {
            return Ok(());
        }

        let directory = self.directory()?;
        directory.remove(&file)?;
        directory.sync()?;
        self.by_file.lock().remove(&file);
        Ok(())
    }

    fn directory(&self) -> Result<Directory, StoreError> {
        self.common.directory.subdirectory(DIRECTORY)
    }
}

fn file_of(kind: &str, key: impl Display) -> String {
    format!("{kind}.{key}.json")
}
