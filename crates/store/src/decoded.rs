//! The parts of manifests that are in memory. They stand in for records that have become corrupt since they were read.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use types::Digest;

/// Weak references to decoded blobs, by digest.
#[derive(Debug)]
pub(crate) struct Decoded<T>(Mutex<HashMap<Digest, Vec<Weak<T>>>>);

impl<T> Decoded<T> {
    pub(crate) fn new() -> Self {
        Self(Mutex::default())
    }

    pub(crate) fn add(&self, digest: Digest, value: &Arc<T>) {
        let mut all = self.0.lock();
        let copies = all.entry(digest).or_default();
        copies.retain(|copy| copy.strong_count() > 0 && copy.as_ptr() != Arc::as_ptr(value));
        copies.push(Arc::downgrade(value));
    }

    pub(crate) fn get(&self, digest: Digest) -> Option<Arc<T>> {
        self.0.lock().get(&digest)?.iter().find_map(Weak::upgrade)
    }

    /// Frees the entries of values that have been dropped.
    pub(crate) fn prune(&self) {
        self.0.lock().retain(|_, copies| copies.iter().any(|copy| copy.strong_count() > 0));
    }
}
