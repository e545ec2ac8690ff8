//! Scratch files: unlinked files on the host's disk that hold the extents which machines have written.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use rustix::fs::FallocateFlags;
use types::{Digest, EXTENT_LEN, EXTENT_SIZE};

use super::DiskError;

/// Where the writes of machines go, and how much space they may take.
#[derive(Clone, Debug)]
pub struct Settings {
    /// A directory on the file system that holds the scratch files.
    pub directory: PathBuf,
    /// Bytes of that file system that machines must leave free.
    pub reserve_bytes: u64,
    /// Bytes that each machine's writes may take. With `None`, the size of its disk is the limit.
    pub limit_bytes: Option<u64>,
}

impl Default for Settings {
    fn default() -> Self {
        Self { directory: std::env::temp_dir(), reserve_bytes: 0, limit_bytes: None }
    }
}

/// The scratch files of all machines.
#[derive(Debug)]
pub struct Space {
    pub(super) settings: Settings,
    /// The files that have released blocks whose disk space is still allocated.
    to_reclaim: Mutex<Vec<Weak<Scratch>>>,
    /// Size of the extents in all disk caches.
    pub(super) cached_bytes: AtomicU64,
    /// Whether a machine has mapped a disk cache that needs a sync.
    pub(super) has_dirty_cache: AtomicBool,
}

/// One machine's scratch file, divided into slots of one extent. It outlives the machine while images refer to its blocks.
#[derive(Debug)]
pub(super) struct Scratch {
    file: File,
    space: Arc<Space>,
    slots: Mutex<Slots>,
    is_listed: AtomicBool,
}

#[derive(Debug, Default)]
struct Slots {
    /// Unused slots that still take disk space.
    released: Vec<u64>,
    /// Unused slots that are holes.
    empty: Vec<u64>,
    count: u64,
}

/// A written extent. It is immutable while several disks refer to it, and its slot is released when the last one is dropped.
#[derive(Debug)]
pub(super) struct Block {
    scratch: Arc<Scratch>,
    slot: u64,
    digest: OnceLock<Digest>,
}

impl Space {
    /// Creates the space. No file exists until a machine writes.
    #[must_use]
    pub fn new(settings: Settings) -> Arc<Self> {
        Arc::new(Self {
            settings,
            to_reclaim: Mutex::default(),
            cached_bytes: AtomicU64::new(0),
            has_dirty_cache: AtomicBool::new(false),
        })
    }

    /// Returns the bytes that machines may still take on the file system of `file`.
    pub(super) fn free_bytes(&self, file: &File) -> io::Result<u64> {
        let of = rustix::fs::fstatvfs(file)?;
        Ok(of.f_bavail.saturating_mul(of.f_frsize).saturating_sub(self.settings.reserve_bytes))
    }

    /// Whether [`Space::reclaim`] has work to do.
    pub(super) fn has_released(&self) -> bool {
        !self.to_reclaim.lock().is_empty()
    }

    /// Returns the disk space of released blocks to the file system.
    pub fn reclaim(&self) {
        let files = std::mem::take(&mut *self.to_reclaim.lock());
        files.iter().filter_map(Weak::upgrade).for_each(|scratch| scratch.reclaim());
    }
}

impl Scratch {
    pub(super) fn create(space: &Arc<Space>) -> Result<Arc<Self>, DiskError> {
        let file = tempfile::tempfile_in(&space.settings.directory).map_err(write_error)?;
        Ok(Arc::new(Self { file, space: Arc::clone(space), slots: Mutex::default(), is_listed: AtomicBool::new(false) }))
    }

    /// Stores an extent in a new block.
    pub(super) fn store(self: &Arc<Self>, bytes: &[u8]) -> Result<Block, DiskError> {
        assert_eq!(bytes.len(), EXTENT_LEN, "a slot is overwritten whole, so that nothing of its last block remains");
        let block = Block { scratch: Arc::clone(self), slot: self.allocate()?, digest: OnceLock::new() };
        self.file.write_all_at(bytes, block.slot * EXTENT_SIZE).map_err(write_error)?;
        Ok(block)
    }

    fn allocate(&self) -> Result<u64, DiskError> {
        let mut slots = self.slots.lock();
        if let Some(slot) = slots.released.pop() {
            return Ok(slot);
        }
        if self.space.free_bytes(&self.file).map_err(write_error)? < EXTENT_SIZE {
            return Err(DiskError::HostFull);
        }
        Ok(slots.empty.pop().unwrap_or_else(|| {
            slots.count += 1;
            slots.count - 1
        }))
    }

    fn reclaim(&self) {
        self.is_listed.store(false, Ordering::SeqCst);
        let mut released = std::mem::take(&mut self.slots.lock().released);
        released.sort_unstable();
        for run in released.chunk_by(|slot, next| slot + 1 == *next) {
            let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            // On a file system without holes, the slots keep their space until they are used again.
            rustix::fs::fallocate(&self.file, hole, run[0] * EXTENT_SIZE, run.len() as u64 * EXTENT_SIZE).unwrap_or_default();
        }
        self.slots.lock().empty.extend(released);
    }
}

impl Block {
    pub(super) fn is_in(&self, scratch: &Arc<Scratch>) -> bool {
        Arc::ptr_eq(&self.scratch, scratch)
    }

    /// Reads the extent, and verifies it if it has been hashed.
    pub(super) fn read(&self) -> Result<Vec<u8>, DiskError> {
        let mut bytes = vec![0; EXTENT_LEN];
        let read = self.scratch.file.read_exact_at(&mut bytes, self.slot * EXTENT_SIZE);
        read.map_err(|error| DiskError::Lost(format!("cannot read a written extent from the host's disk: {error}")))?;
        if self.digest.get().is_some_and(|digest| *digest != store::extent_digest(&bytes)) {
            return Err(DiskError::Lost("a written extent is corrupt on the host's disk".to_owned()));
        }
        Ok(bytes)
    }

    /// Overwrites part of a block that no other disk refers to.
    pub(super) fn write(&mut self, offset: usize, bytes: &[u8]) -> Result<(), DiskError> {
        assert!(offset + bytes.len() <= EXTENT_LEN, "a write stays within its slot");
        self.digest.take();
        self.scratch.file.write_all_at(bytes, self.slot * EXTENT_SIZE + offset as u64).map_err(write_error)
    }

    /// Returns the extent's digest, which is computed once.
    pub(super) fn digest(&self) -> Result<Digest, DiskError> {
        if let Some(digest) = self.digest.get() {
            return Ok(*digest);
        }
        let digest = store::extent_digest(&self.read()?);
        Ok(*self.digest.get_or_init(|| digest))
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        self.scratch.slots.lock().released.push(self.slot);
        if !self.scratch.is_listed.swap(true, Ordering::SeqCst) {
            self.scratch.space.to_reclaim.lock().push(Arc::downgrade(&self.scratch));
        }
    }
}

fn write_error(error: io::Error) -> DiskError {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => DiskError::HostFull,
        _ => DiskError::Write(error),
    }
}
