//! Changes to a volume. A commit costs what has changed, plus the head.

use std::collections::BTreeMap;
use std::sync::Arc;

use types::{Digest, EXTENT_SIZE, ExtentIndex, FullName, HashPage, Head};

use crate::hold::Hold;
use crate::names::Entry;
use crate::{StoreError, StoredImage, extent_digest};

/// The next version of a volume that is complete in the store.
#[derive(Debug)]
pub struct Revision<'a> {
    base: &'a StoredImage,
    hold: Hold,
    /// The extent digests of each hash page that was written to.
    pages: BTreeMap<usize, Vec<Digest>>,
    /// Size of the extents that are not all zeros.
    data_bytes: u64,
}

impl<'a> Revision<'a> {
    /// Starts with the content of `base`, which must have a name.
    ///
    /// # Panics
    /// If `base` is not a volume.
    #[must_use]
    pub fn of(base: &'a StoredImage) -> Self {
        assert!(base.head().is_volume(), "only volumes are revised");
        let data_bytes = base.hold().part.names.of_image(base.digest()).first().map_or(0, |entry| entry.data_bytes);
        Self { base, hold: base.hold().sibling(), pages: BTreeMap::new(), data_bytes }
    }

    /// Replaces an extent with 64 KiB of data, or with zeros.
    ///
    /// # Errors
    /// If the store is full, or cannot be read or written.
    ///
    /// # Panics
    /// If the extent is outside the volume.
    pub fn write(&mut self, extent: ExtentIndex, bytes: Option<&[u8]>) -> Result<(), StoreError> {
        let digest = bytes.map_or(Digest::ZERO_CONTENT, extent_digest);
        if let Some(bytes) = bytes.filter(|_| digest != Digest::ZERO_CONTENT) {
            self.hold.put(digest, bytes)?;
        }
        let (number, position) = HashPage::position(extent);
        let before = self.base.page(0, number)?;
        let page = self.pages.entry(number).or_insert_with(|| before.extents().to_vec());
        let size = |digest: Digest| if digest == Digest::ZERO_CONTENT { 0 } else { EXTENT_SIZE };
        self.data_bytes = (self.data_bytes + size(digest)).saturating_sub(size(std::mem::replace(&mut page[position], digest)));
        Ok(())
    }

    /// Makes `name` point at the new version, whether or not the name exists. When this returns, that survives a power failure.
    ///
    /// # Errors
    /// If the store is full or cannot be written. The name then has either the new version or what it had before.
    pub fn commit_as(self, name: &FullName) -> Result<Arc<StoredImage>, StoreError> {
        let Self { base, hold, pages, data_bytes } = self;
        let mut head: Head = base.head().clone();
        for (number, digests) in pages {
            let page = HashPage::new(digests);
            head.regions[0].hash_pages[number] = page.digest();
            if page.data_count() > 0 {
                hold.put(page.digest(), &page.encode())?;
            }
        }
        let frame = head.encode()?;
        let digest = Digest::of(&frame);
        hold.put(digest, &frame)?;
        // The unchanged blobs need no claims of their own: a running collection has seen `base`, or the claims that made it.
        hold.claim_image(digest);
        hold.part.blobs.sync()?;
        if hold.has_lost_writes() {
            let path = hold.part.common.directory.path().to_owned();
            return Err(StoreError::io("syncing", path, std::io::Error::other("a concurrent sync failed")));
        }
        hold.part.names.replace(Entry { name: name.clone(), digest: Some(digest), data_bytes, origin: None, stamp: None })?;
        hold.keep_only_image();
        Ok(Arc::new(StoredImage::new(hold, digest, head)))
    }
}
