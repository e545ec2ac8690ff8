//! Reads a version of a volume, from the store or on demand from other nodes.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};
use store::{Store, StoreError, StoredImage};
use types::{Digest, DiskSize, ExtentIndex, HashPage};
use vm::disk::{Base, DiskError};

/// Maximum number of extents that are fetched ahead of a sequential reader.
const READ_AHEAD_MAX: u32 = 64;
/// Number of sequential readers that are recognized at a time.
const STREAMS_MAX: usize = 32;
/// Offsets of `s_feature_incompat` and `s_last_orphan` in an ext4 file system, and the former's flag `needs_recovery`.
const INCOMPATIBLE_AT: usize = 1024 + 0x60;
const LAST_ORPHAN_AT: usize = 1024 + 0xE8;
const NEEDS_RECOVERY: u8 = 0x4;

/// An open version of a volume, which all of this node's readers share.
#[derive(Debug)]
pub struct Content {
    stored: Arc<StoredImage>,
    store: Arc<Store>,
    size: DiskSize,
    is_clean: bool,
    /// The ranges that were fetched last.
    streams: Mutex<VecDeque<Range<u32>>>,
    /// The ranges that are being fetched. Other readers wait for them, so that no extent is fetched twice.
    fetching: Mutex<Vec<Range<u32>>>,
    fetched: Condvar,
}

impl Content {
    pub(super) fn new(stored: Arc<StoredImage>, store: Arc<Store>) -> Result<Arc<Self>, StoreError> {
        let size = DiskSize::from_bytes(stored.head().regions[0].size_bytes()).ok().filter(|_| stored.head().is_volume());
        let size = size.ok_or_else(|| StoreError::Damaged { what: format!("image {} is not a volume", stored.digest()) })?;
        let is_clean = stored
            .read_extent(0, ExtentIndex(0))?
            .is_none_or(|first| first[INCOMPATIBLE_AT] & NEEDS_RECOVERY == 0 && store::is_zero(&first[LAST_ORPHAN_AT..][..4]));
        let (streams, fetching, fetched) = Default::default();
        Ok(Arc::new(Self { stored, store, size, is_clean, streams, fetching, fetched }))
    }

    /// Returns the volume's size.
    #[must_use]
    pub fn size(&self) -> DiskSize {
        self.size
    }

    /// Whether a guest can mount the file system without writing to it. It cannot if the last writer was still running or has crashed.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.is_clean
    }

    /// Returns the version in the store.
    #[must_use]
    pub fn stored(&self) -> &Arc<StoredImage> {
        &self.stored
    }

    /// Returns the range to fetch for a read. It doubles for as long as reads continue where an earlier range has ended.
    fn read_ahead(&self, wanted: Range<u32>) -> Range<u32> {
        let mut streams = self.streams.lock();
        let continues = |fetched: &Range<u32>| (fetched.end..fetched.end + 2).contains(&wanted.start);
        let before = streams.iter().position(continues).and_then(|position| streams.remove(position));
        let ahead = before.map_or(0, |before| (2 * (before.end - before.start)).min(READ_AHEAD_MAX));
        let range = wanted.start..wanted.end.max(wanted.start + ahead).min(self.size.extent_count());
        streams.truncate(STREAMS_MAX - 1);
        streams.push_front(range.clone());
        range
    }

    /// Without a local copy, a missing blob means that the nodes with one are down, and they may return.
    fn convert(&self, error: StoreError) -> DiskError {
        match error {
            StoreError::Damaged { .. } if self.store.names_of(self.stored.tenant(), self.stored.digest()).is_empty() => {
                DiskError::Unavailable("no node with a copy of the volume is reachable".to_owned())
            }
            other => other.into(),
        }
    }
}

impl Base for Content {
    fn page(&self, number: usize) -> Result<Arc<HashPage>, DiskError> {
        self.stored.page(0, number).cloned().map_err(|error| self.convert(error))
    }

    fn read(&self, extent: ExtentIndex) -> Result<Option<Vec<u8>>, DiskError> {
        self.stored.read_extent(0, extent).map_err(|error| self.convert(error))
    }

    fn will_read(&self, extents: Range<u32>) {
        let is_missing = |digest: Digest| digest != Digest::ZERO_CONTENT && !self.stored.hold().contains(digest);
        let is_needed = || self.stored.extent_digest(0, ExtentIndex(extents.start)).is_ok_and(is_missing);
        if !is_needed() {
            return;
        }
        let mut fetching = self.fetching.lock();
        self.fetched.wait_while(&mut fetching, |ranges| ranges.iter().any(|range| range.contains(&extents.start)));
        if !is_needed() {
            return;
        }
        let range = self.read_ahead(extents.clone());
        fetching.push(range.clone());
        drop(fetching);
        // The read that follows reports a failure.
        self.stored.prefetch(range.clone().map(|extent| (0, ExtentIndex(extent)))).unwrap_or_default();
        self.fetching.lock().retain(|other| *other != range);
        self.fetched.notify_all();
    }
}
