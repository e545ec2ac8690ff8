//! The disk cache of an image: an unlinked file with the layout of its disk, which holds the extents that its children have read.
//! Workers map it copy-on-write into guest memory, so the children share what they read. See decision 60.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use types::{EXTENT_SIZE, ExtentIndex};

use super::{Disk, Space};

/// All caches together, with the growing one counted twice, stay below this fraction of the space that is left for machines'
/// writes. So one image cannot take all of it.
const FREE_SPACE_DIVISOR: u64 = 4;

/// A cache. An extent never changes once it has been added, since running guests have it in their memory.
#[derive(Debug)]
pub(crate) struct Cache {
    disk: Disk,
    file: File,
    read_only: File,
    space: Arc<Space>,
    extents: Mutex<HashSet<u32>>,
    /// Size of the extents that are not holes.
    bytes: AtomicU64,
    /// Number of running machines that have this cache.
    users: AtomicU64,
    is_dirty: AtomicBool,
    has_failed: AtomicBool,
}

/// A machine's use of a cache.
#[derive(Debug)]
pub(super) struct CacheUser(Arc<Cache>);

impl Cache {
    /// Creates an empty cache of an image's disk.
    pub(crate) fn create(disk: Disk, space: Arc<Space>) -> io::Result<Self> {
        let file = tempfile::tempfile_in(&space.settings.directory)?;
        file.set_len(disk.size().bytes())?;
        let read_only = File::open(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
        Ok(Self {
            disk,
            file,
            read_only,
            space,
            extents: Mutex::default(),
            bytes: AtomicU64::new(0),
            users: AtomicU64::new(0),
            is_dirty: AtomicBool::new(false),
            has_failed: AtomicBool::new(false),
        })
    }

    /// Returns the descriptor for workers.
    pub(crate) fn read_only(&self) -> BorrowedFd<'_> {
        self.read_only.as_fd()
    }

    /// Writes new extents to the host's disk. After an error they may read as zeros, so the cache provides nothing more, and
    /// the caller must end its machines.
    pub(super) fn sync(&self) -> io::Result<()> {
        if !self.is_dirty.swap(false, Ordering::SeqCst) {
            return Ok(());
        }
        self.file.sync_data().inspect_err(|_| self.has_failed.store(true, Ordering::SeqCst))
    }

    /// Adds extents. Returns `false` if space is short, or an extent cannot be read yet.
    pub(super) fn add_all(&self, extents: &[ExtentIndex]) -> bool {
        let is_added = !self.has_failed.load(Ordering::SeqCst) && extents.iter().all(|extent| self.add(*extent));
        if self.is_dirty.load(Ordering::SeqCst) {
            self.space.has_dirty_cache.store(true, Ordering::SeqCst);
        }
        is_added
    }

    fn add(&self, extent: ExtentIndex) -> bool {
        if self.extents.lock().contains(&extent.0) {
            return true;
        }
        let used_bytes = self.space.cached_bytes.load(Ordering::Relaxed) + self.bytes.load(Ordering::Relaxed);
        if !self.space.free_bytes(&self.file).is_ok_and(|free| used_bytes < free / FREE_SPACE_DIVISOR) {
            return false;
        }
        let Ok(content) = self.disk.read_extent(extent) else { return false };
        // Two children may add the same extent at once. They write the same bytes.
        if content.as_ref().is_some_and(|bytes| self.file.write_all_at(bytes, extent.byte_offset()).is_err()) {
            return false;
        }
        if self.extents.lock().insert(extent.0) && content.is_some() {
            self.bytes.fetch_add(EXTENT_SIZE, Ordering::Relaxed);
            self.space.cached_bytes.fetch_add(EXTENT_SIZE, Ordering::Relaxed);
            self.is_dirty.store(true, Ordering::SeqCst);
        }
        true
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        self.space.cached_bytes.fetch_sub(*self.bytes.get_mut(), Ordering::Relaxed);
    }
}

impl CacheUser {
    pub(super) fn new(cache: Arc<Cache>) -> Self {
        cache.users.fetch_add(1, Ordering::Relaxed);
        Self(cache)
    }

    /// Returns the cache, unless the machine has written one of these extents of its disk, or has no running sibling.
    pub(super) fn cache_for(&self, disk: &Disk, extents: &[ExtentIndex]) -> Option<&Arc<Cache>> {
        let cache = &self.0;
        let is_shared = cache.users.load(Ordering::Relaxed) > 1;
        (is_shared && extents.iter().all(|extent| disk.has_extent_of(&cache.disk, *extent))).then_some(cache)
    }
}

impl Drop for CacheUser {
    fn drop(&mut self) {
        self.0.users.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests;
