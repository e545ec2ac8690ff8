//! Makes a machine's writes to a persistent volume durable.

use std::sync::Arc;

use parking_lot::Mutex;
use store::{Revision, StoredImage};
use types::{Digest, FullName, Name};
use vm::disk::{Base, Disk, DiskError, Store};

use super::{Content, FrozenVersion, Volumes};

/// A machine's access to a volume of which this node has a complete copy. Once it is closed or dropped, its file no longer changes.
#[derive(Debug)]
pub struct Writer {
    volumes: Arc<Volumes>,
    /// The name of the volume.
    volume: Name,
    file: FullName,
    /// `None` once the writer is closed.
    flushed: Mutex<Option<Arc<StoredImage>>>,
}

impl Writer {
    /// Creates a writer that starts from a version of `volume`. `file` exists from the first flush on.
    #[must_use]
    pub fn new(volumes: Arc<Volumes>, volume: Name, file: FullName, content: &Content) -> Arc<Self> {
        Arc::new(Self { volumes, volume, file, flushed: Mutex::new(Some(Arc::clone(content.stored()))) })
    }

    /// Returns the version that was flushed last, unless the writer is closed.
    #[must_use]
    pub fn digest(&self) -> Option<Digest> {
        self.flushed.lock().as_ref().map(|flushed| flushed.digest())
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
        let flushed = flushed
            .as_mut()
            .ok_or_else(|| DiskError::Commit("the node is shutting down, or the machine has left it".to_owned()))?;
        let mut revision = Revision::of(flushed);
        for extent in disk.written_extents() {
            revision.write(extent, disk.read_extent(extent)?.as_deref()).map_err(failed)?;
        }
        *flushed = revision.commit_as(&self.file).map_err(failed)?;
        Ok(Arc::clone(flushed) as _)
    }

    fn keep(&self) -> Option<Digest> {
        let stored = self.flushed.lock().as_ref()?.reopen();
        let digest = stored.digest();
        self.volumes.keep_frozen(FrozenVersion { volume: self.volume.clone(), stored });
        Some(digest)
    }
}
