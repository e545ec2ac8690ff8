//! The disk cache of an image: an unlinked file with the layout of its disk, which holds the extents that its children have read.
//! Workers map it copy-on-write into guest memory, so the children share what they read. See decision 60.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use types::{EXTENT_SIZE, ExtentIndex};

use super::{Disk, Space};

/// All caches together stay below this fraction of the space that is left for machines' writes.
const FREE_SPACE_DIVISOR: u64 = 4;

/// A cache. An extent never changes once it has been added, since running guests have it in their memory.
#[derive(Debug)]
pub(crate) struct Cache {
    disk: Disk,
    file: File,
    read_only: File,
    space: Arc<Space>,
    extents: Mutex<HashSet<u32>>,
    /// Number of machines that have been given this cache.
    users: AtomicU64,
}

impl Cache {
    /// Creates an empty cache of an image's disk.
    pub(crate) fn create(disk: Disk, space: Arc<Space>) -> io::Result<Self> {
        let file = tempfile::tempfile_in(&space.settings.directory)?;
        file.set_len(disk.size().bytes())?;
        let read_only = File::open(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
        Ok(Self { disk, file, read_only, space, extents: Mutex::default(), users: AtomicU64::new(0) })
    }

    /// Returns the descriptor for workers.
    pub(crate) fn read_only(&self) -> BorrowedFd<'_> {
        self.read_only.as_fd()
    }

    pub(super) fn add_user(&self) {
        self.users.fetch_add(1, Ordering::Relaxed);
    }

    /// Adds extents of a child's disk, and returns whether the cache now has the child's content of all of them. It has not if
    /// the child has written one, space is short, or an extent cannot be read yet. An only child has nothing to share.
    pub(super) fn provide(&self, child: &Disk, extents: &[ExtentIndex]) -> bool {
        self.users.load(Ordering::Relaxed) > 1
            && extents.iter().all(|extent| child.has_extent_of(&self.disk, *extent))
            && extents.iter().all(|extent| self.add(*extent))
    }

    fn add(&self, extent: ExtentIndex) -> bool {
        if self.extents.lock().contains(&extent.0) {
            return true;
        }
        let cached_bytes = &self.space.cached_bytes;
        if !self.space.free_bytes(&self.file).is_ok_and(|free| cached_bytes.load(Ordering::Relaxed) < free / FREE_SPACE_DIVISOR)
        {
            return false;
        }
        // Two children may add the same extent at once. They write the same bytes.
        let write = |bytes: Vec<u8>| self.file.write_all_at(&bytes, extent.byte_offset()).is_ok();
        let is_added = self.disk.read_extent(extent).is_ok_and(|bytes| bytes.is_none_or(write));
        if is_added && self.extents.lock().insert(extent.0) {
            cached_bytes.fetch_add(EXTENT_SIZE, Ordering::Relaxed);
        }
        is_added
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        self.space.cached_bytes.fetch_sub(self.extents.get_mut().len() as u64 * EXTENT_SIZE, Ordering::Relaxed);
    }
}
