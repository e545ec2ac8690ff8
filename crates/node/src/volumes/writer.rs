//! Makes a machine's writes to a persistent volume durable.

use std::sync::Arc;

use parking_lot::Mutex;
use store::{Revision, StoredImage};
use types::{Digest, FullName};
use vm::disk::{Base, Disk, DiskError, Store};

use super::Content;

/// A machine's access to a volume of which this node has a complete copy. Once it is closed or dropped, its file no longer changes.
#[derive(Debug)]
pub struct Writer {
    file: FullName,
    /// `None` once the writer is closed.
    flushed: Mutex<Option<Arc<StoredImage>>>,
}

impl Writer {
    /// Creates a writer, and returns it with the content that it starts from. `file` exists from the first flush on.
    #[must_use]
    pub fn new(file: FullName, content: &Content) -> (Arc<Self>, Arc<dyn Base>) {
        let stored = content.stored();
        (Arc::new(Self { file, flushed: Mutex::new(Some(Arc::clone(stored))) }), Arc::clone(stored) as _)
    }

    /// Waits for a running commit, and makes all later ones fail.
    pub fn close(&self) {
        *self.flushed.lock() = None;
    }
}

impl Store for Writer {
    fn commit(&self, disk: &Disk) -> Result<Arc<dyn Base>, DiskError> {
        let failed = |error: store::StoreError| DiskError::Commit(error.to_string());
        let mut flushed = self.flushed.lock();
        let flushed = flushed.as_mut().ok_or_else(|| DiskError::Commit("the node is shutting down".to_owned()))?;
        let mut revision = Revision::of(flushed);
        for extent in disk.written_extents() {
            revision.write(extent, disk.read_extent(extent)?.as_deref()).map_err(failed)?;
        }
        *flushed = revision.commit_as(&self.file).map_err(failed)?;
        Ok(Arc::clone(flushed) as _)
    }

    fn digest(&self) -> Option<Digest> {
        self.flushed.lock().as_ref().map(|flushed| flushed.digest())
    }
}
