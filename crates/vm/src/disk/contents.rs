//! The content of a disk at one instant: a base, and the extents that were written over it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use types::{Digest, DiskSize, EXTENT_SIZE, ExtentIndex, HashPage};

use super::base::Extended;
use super::scratch::Block;
use super::{Base, DiskError};

/// The content of a disk. A clone shares all data with the original, and takes time in proportion to the hash pages written.
#[derive(Clone, Debug)]
pub struct Disk {
    size: DiskSize,
    base: Arc<dyn Base>,
    /// The written extents, by hash page.
    written: BTreeMap<usize, Arc<WrittenPage>>,
}

#[derive(Clone, Debug, Default)]
struct WrittenPage {
    /// The written extents by their position in the page. `None` is an extent of zeros.
    extents: BTreeMap<usize, Option<Arc<Block>>>,
    /// The base's hash page with these extents applied, once it has been computed.
    hashed: OnceLock<Arc<HashPage>>,
}

impl Disk {
    /// Creates a disk with the content of `base`, which must be of this size.
    #[must_use]
    pub fn new(size: DiskSize, base: Arc<dyn Base>) -> Self {
        Self { size, base, written: BTreeMap::new() }
    }

    /// Returns the disk's size.
    #[must_use]
    pub fn size(&self) -> DiskSize {
        self.size
    }

    /// Returns the size in bytes of the extents that machines on this node have written.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.written.values().map(|page| page.extents.values().flatten().count() as u64).sum::<u64>() * EXTENT_SIZE
    }

    /// Estimates the size in bytes of the extents that are not all zeros, without reading anything.
    #[must_use]
    pub fn data_bytes(&self) -> u64 {
        (self.base.data_bytes() + self.written_bytes()).min(self.size.bytes())
    }

    /// Reads and verifies an extent. Returns `None` if it is known to be all zeros.
    ///
    /// # Errors
    /// [`DiskError::Absent`] if the extent is still to be fetched; other errors if it cannot be read.
    pub fn read_extent(&self, extent: ExtentIndex) -> Result<Option<Vec<u8>>, DiskError> {
        if extent.0 >= self.size.extent_count() {
            return Err(DiskError::Outside);
        }
        match self.written(extent) {
            Some(block) => block.as_deref().map(Block::read).transpose(),
            None => self.base.read(extent),
        }
    }

    /// Returns all hash pages. Only extents that were written since the last call on a clone are hashed.
    ///
    /// # Errors
    /// [`DiskError::Absent`] if a page of the base is still to be fetched; other errors if something cannot be read.
    pub fn pages(&self) -> Result<Vec<Arc<HashPage>>, DiskError> {
        let page = |number: usize| {
            let Some(written) = self.written.get(&number) else { return self.base.page(number) };
            if let Some(page) = written.hashed.get() {
                return Ok(Arc::clone(page));
            }
            let mut digests = self.base.page(number)?.extents().to_vec();
            for (position, block) in &written.extents {
                digests[*position] = block.as_deref().map_or(Ok(Digest::ZERO_CONTENT), Block::digest)?;
            }
            Ok(Arc::clone(written.hashed.get_or_init(|| HashPage::new(digests))))
        };
        (0..HashPage::count_of(self.size.extent_count())).map(page).collect()
    }

    /// Lists the extents that were written over the base.
    pub fn written_extents(&self) -> impl Iterator<Item = ExtentIndex> + '_ {
        self.written.iter().flat_map(|(number, page)| {
            let first = HashPage::first_extent(*number).0;
            page.extents.keys().filter_map(move |position| Some(ExtentIndex(first + u32::try_from(*position).ok()?)))
        })
    }

    /// Lists the extents that may differ from `original`. Returns `None` unless both have the same base.
    pub(crate) fn changes_since(&self, original: &Self) -> Option<BTreeSet<ExtentIndex>> {
        let written = self.written_extents().chain(original.written_extents());
        let changed = written.filter(|extent| !self.has_extent_of(original, *extent));
        Arc::ptr_eq(&self.base, &original.base).then(|| changed.collect())
    }

    /// Lists the extents in a range of bytes that may have data, some of them twice. The range must consist of whole extents.
    pub(super) fn data_extents(&self, bytes: &Range<u64>) -> Vec<ExtentIndex> {
        let extent_count = self.size.extent_count();
        let mut extents: Vec<ExtentIndex> = self.written_extents().collect();
        for number in 0..HashPage::count_of(extent_count) {
            let first = HashPage::first_extent(number);
            let end = ExtentIndex(first.0 + HashPage::len_of(extent_count, number));
            if end.byte_offset() <= bytes.start || first.byte_offset() >= bytes.end {
                continue;
            }
            match self.base.page(number) {
                Ok(page) => extents.extend(page.data(number).map(|(extent, _)| extent)),
                // The page is still to be fetched.
                Err(_) => extents.extend((first.0..end.0).map(ExtentIndex)),
            }
        }

        extents.retain(|extent| bytes.contains(&extent.byte_offset()));
        extents
    }

    /// Appends zeros, so that the disk has this size.
    pub(super) fn extend(&mut self, size: DiskSize) {
        if let Some(last) = self.written.get_mut(&(HashPage::count_of(self.size.extent_count()) - 1)) {
            change(last);
        }
        self.base = Arc::new(Extended { inner: Arc::clone(&self.base), inner_size: self.size, size });
        self.size = size;
    }

    pub(super) fn base(&self) -> &Arc<dyn Base> {
        &self.base
    }

    /// Returns what was written to an extent, or `None` if it has the content of the base.
    pub(super) fn written(&self, extent: ExtentIndex) -> Option<&Option<Arc<Block>>> {
        let (page, position) = HashPage::position(extent);
        self.written.get(&page)?.extents.get(&position)
    }

    /// Whether an extent is still as it is in `original`, of which this disk began as a clone.
    pub(super) fn has_extent_of(&self, original: &Self, extent: ExtentIndex) -> bool {
        let address = |disk: &Self| disk.written(extent).map(|block| block.as_ref().map(Arc::as_ptr));
        extent.0 < original.size.extent_count() && address(self) == address(original)
    }

    /// Returns an extent's block for writing, if no other disk refers to it.
    pub(super) fn exclusive_block(&mut self, extent: ExtentIndex) -> Option<&mut Block> {
        let (page, position) = HashPage::position(extent);
        Arc::get_mut(change(self.written.get_mut(&page)?).get_mut(&position)?.as_mut()?)
    }

    /// Replaces an extent with a block or with zeros.
    pub(super) fn set(&mut self, extent: ExtentIndex, block: Option<Block>) {
        let (page, position) = HashPage::position(extent);
        // Record no zeros over zeros, so that trimming a large empty disk takes no memory.
        if block.is_none() && self.base.page(page).is_ok_and(|page| page.extents()[position] == Digest::ZERO_CONTENT) {
            if self.written(extent).is_some() {
                change(self.written.entry(page).or_default()).remove(&position);
            }
        } else {
            change(self.written.entry(page).or_default()).insert(position, block.map(Arc::new));
        }
    }
}

/// Returns a page's extents for changing. Copies the page first if another disk shares it.
fn change(page: &mut Arc<WrittenPage>) -> &mut BTreeMap<usize, Option<Arc<Block>>> {
    let page = Arc::make_mut(page);
    page.hashed.take();
    &mut page.extents
}
