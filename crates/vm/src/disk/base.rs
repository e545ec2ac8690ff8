//! The base of a disk: the content that no machine on this node has written.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use store::{Hold, StoreError, StoredImage};
use types::{Digest, DiskSize, EXTENT_LEN, ExtentIndex, HashPage};

use super::{Disk, DiskError};

/// Timeout for an extent that a copy needs from another node.
const FETCH_TIMEOUT: Duration = Duration::from_secs(60);

/// The immutable content beneath a disk's written extents. Callers pass only pages and extents that lie on the disk.
pub trait Base: fmt::Debug + Send + Sync {
    /// Returns a hash page of the content.
    ///
    /// # Errors
    /// [`DiskError::Absent`] if the page is still to be fetched; other errors if it cannot be read.
    fn page(&self, number: usize) -> Result<Arc<HashPage>, DiskError>;

    /// Reads and verifies an extent. Returns `None` if it is all zeros.
    ///
    /// # Errors
    /// [`DiskError::Absent`] if the extent is still to be fetched; other errors if it cannot be read.
    fn read(&self, extent: ExtentIndex) -> Result<Option<Vec<u8>>, DiskError>;

    /// Estimates the size in bytes of the extents that are not all zeros, without reading anything.
    fn data_bytes(&self) -> u64 {
        0
    }

    /// Whether the source of absent extents is waiting out a rate limit.
    fn is_throttled(&self) -> bool {
        false
    }

    /// Announces that these extents are about to be read in order.
    fn will_read(&self, _extents: Range<u32>) {}

    /// Requests absent extents, and waits until the first of them has arrived.
    ///
    /// # Errors
    /// If the deadline passes, or the extent can no longer be fetched.
    fn wait_for(&self, _extents: Range<u32>, _deadline: Instant) -> Result<(), DiskError> {
        Ok(())
    }
}

/// The disk of a stored image, which is its last region.
impl Base for StoredImage {
    fn page(&self, number: usize) -> Result<Arc<HashPage>, DiskError> {
        Ok(Arc::clone(Self::page(self, self.head().regions.len() - 1, number)?))
    }

    fn read(&self, extent: ExtentIndex) -> Result<Option<Vec<u8>>, DiskError> {
        Ok(self.read_extent(self.head().regions.len() - 1, extent)?)
    }

    fn data_bytes(&self) -> u64 {
        self.head().data_bytes() - self.head().ram_data_bytes()
    }

    fn is_throttled(&self) -> bool {
        Self::is_throttled(self)
    }
}

/// A base followed by zeros.
#[derive(Debug)]
pub(super) struct Extended {
    pub(super) inner: Arc<dyn Base>,
    pub(super) inner_size: DiskSize,
    pub(super) size: DiskSize,
}

impl Base for Extended {
    fn page(&self, number: usize) -> Result<Arc<HashPage>, DiskError> {
        let len = HashPage::len_of(self.size.extent_count(), number);
        match HashPage::len_of(self.inner_size.extent_count(), number) {
            0 => Ok(HashPage::zeros(len)),
            inner_len if inner_len == len => self.inner.page(number),
            _ => {
                let mut digests = self.inner.page(number)?.extents().to_vec();
                digests.resize(len as usize, Digest::ZERO_CONTENT);
                Ok(HashPage::new(digests))
            }
        }
    }

    fn read(&self, extent: ExtentIndex) -> Result<Option<Vec<u8>>, DiskError> {
        if extent.0 < self.inner_size.extent_count() { self.inner.read(extent) } else { Ok(None) }
    }

    fn data_bytes(&self) -> u64 {
        self.inner.data_bytes()
    }

    fn is_throttled(&self) -> bool {
        self.inner.is_throttled()
    }

    fn wait_for(&self, extents: Range<u32>, deadline: Instant) -> Result<(), DiskError> {
        let inner = extents.start..extents.end.min(self.inner_size.extent_count());
        if inner.is_empty() { Ok(()) } else { self.inner.wait_for(inner, deadline) }
    }
}

/// Puts a root file system into the store, as the base of a machine that is about to boot.
#[derive(Debug)]
pub struct Importer {
    hold: Hold,
    size: DiskSize,
    /// The extent digests of each hash page that is not all zeros.
    digests: Mutex<BTreeMap<usize, Vec<Digest>>>,
}

#[derive(Debug)]
struct Imported {
    hold: Hold,
    pages: Vec<Arc<HashPage>>,
}

impl Importer {
    /// Starts with a disk of zeros.
    #[must_use]
    pub fn new(hold: Hold, size: DiskSize) -> Self {
        Self { hold, size, digests: Mutex::default() }
    }

    /// Sets the content of an extent. Writes nothing if the store already has that content.
    ///
    /// # Errors
    /// If the store is full or cannot be written.
    ///
    /// # Panics
    /// If the extent is outside the disk.
    pub fn add(&self, extent: ExtentIndex, bytes: &[u8; EXTENT_LEN]) -> Result<(), StoreError> {
        let digest = store::extent_digest(bytes);
        if digest != Digest::ZERO_CONTENT {
            self.hold.put(digest, bytes)?;
            self.set(extent, digest);
        }
        Ok(())
    }

    /// Sets the start of the disk to the content of another disk. Reads only the extents that the store lacks.
    ///
    /// # Errors
    /// If an extent cannot be read or fetched, or the store cannot be written.
    ///
    /// # Panics
    /// If the other disk has data beyond the end of this one.
    pub fn copy(&self, from: &Disk) -> Result<(), DiskError> {
        for (number, page) in from.pages()?.iter().enumerate() {
            let missing = self.hold.claim_page(page);
            let is_missing = |extent: ExtentIndex| missing.binary_search(&HashPage::position(extent).1).is_ok();
            for (extent, digest) in page.data(number).filter(|(extent, _)| is_missing(*extent)) {
                let read = match from.read_extent(extent) {
                    Err(DiskError::Absent) => {
                        from.base().wait_for(extent.0..extent.0 + 1, Instant::now() + FETCH_TIMEOUT)?;
                        from.read_extent(extent)
                    }
                    read => read,
                };
                self.hold.put(digest, &read?.unwrap_or_default())?;
            }
            page.data(number).for_each(|(extent, digest)| self.set(extent, digest));
        }
        Ok(())
    }

    fn set(&self, extent: ExtentIndex, digest: Digest) {
        let (page, position) = HashPage::position(extent);
        let len = HashPage::len_of(self.size.extent_count(), page) as usize;
        self.digests.lock().entry(page).or_insert_with(|| vec![Digest::ZERO_CONTENT; len])[position] = digest;
    }

    /// Returns the base. Its extents stay in the store for as long as it lives.
    #[must_use]
    pub fn finish(mut self) -> Arc<dyn Base> {
        let count = self.size.extent_count();
        let page = |number: usize| match self.digests.get_mut().remove(&number) {
            Some(digests) => HashPage::new(digests),
            None => HashPage::zeros(HashPage::len_of(count, number)),
        };
        let pages = (0..HashPage::count_of(count)).map(page).collect();
        Arc::new(Imported { hold: self.hold, pages })
    }
}

impl Base for Imported {
    fn data_bytes(&self) -> u64 {
        self.pages.iter().map(|page| u64::from(page.data_count())).sum::<u64>() * types::EXTENT_SIZE
    }

    fn page(&self, number: usize) -> Result<Arc<HashPage>, DiskError> {
        Ok(Arc::clone(&self.pages[number]))
    }

    fn read(&self, extent: ExtentIndex) -> Result<Option<Vec<u8>>, DiskError> {
        let (page, position) = HashPage::position(extent);
        let digest = self.pages[page].extents()[position];
        if digest == Digest::ZERO_CONTENT {
            return Ok(None);
        }
        let lost = || DiskError::Lost(format!("extent {extent} of the root file system is corrupt in the store"));
        self.hold.get(digest)?.ok_or_else(lost).map(Some)
    }
}
