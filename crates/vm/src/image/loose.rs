//! Loose pages: changed pages of an image that are in none of its layers.
//!
//! A layer holds whole extents, and each run of extents costs every child a mapping. For scattered writes, a new layer would
//! therefore be a copy of almost all RAM. Instead the node keeps such pages on its heap, where a series of images shares them, and
//! places them into a child when it touches them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use types::{Digest, EXTENT_LEN, ExtentIndex, PAGE_SIZE};

pub(crate) const PAGE_LEN: usize = 4096;
const EXTENT_PAGES: usize = EXTENT_LEN / PAGE_LEN;

/// The loose pages of a region.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("LoosePages({} extents)", extents.len())]
pub(crate) struct LoosePages {
    extents: BTreeMap<ExtentIndex, Arc<LooseExtent>>,
    /// `None` if there are no loose pages.
    account: Option<Arc<Account>>,
}

/// The loose pages of one extent.
pub(crate) struct LooseExtent {
    pages: [Option<Arc<Page>>; EXTENT_PAGES],
    /// A bit for each page that is set in `pages`.
    mask: u16,
    /// The digest of the whole extent, with the pages of the layer beneath.
    pub(super) digest: OnceLock<Digest>,
}

/// The memory of all loose pages in a family of images. Regions share the account, and pages only its total, so the number of
/// references to the account tells whether a region has the pages for itself.
#[derive(Debug, Default)]
pub(crate) struct Account {
    total_bytes: Arc<AtomicU64>,
}

struct Page {
    bytes: [u8; PAGE_LEN],
    total_bytes: Arc<AtomicU64>,
}

impl LoosePages {
    /// Number of extents that have loose pages.
    pub(crate) fn extent_count(&self) -> usize {
        self.extents.len()
    }

    pub(crate) fn get(&self, extent: ExtentIndex) -> Option<&LooseExtent> {
        self.extents.get(&extent).map(|loose| &**loose)
    }

    /// Returns the extents that have loose pages, in ascending order.
    pub(crate) fn extents(&self) -> impl Iterator<Item = (ExtentIndex, &LooseExtent)> {
        self.extents.iter().map(|(extent, loose)| (*extent, &**loose))
    }

    pub(crate) fn account(&self) -> Option<&Arc<Account>> {
        self.account.as_ref()
    }

    /// Makes the pages in `mask` loose, with their bytes from `content`. A page that equals its loose predecessor stays shared.
    pub(super) fn update(&mut self, extent: ExtentIndex, mask: u16, content: &[u8; EXTENT_LEN]) {
        let account = Arc::clone(self.account.get_or_insert_default());
        let old = self.extents.get(&extent);
        let mut pages = old.map_or_else(Default::default, |old| old.pages.clone());
        let old_mask = old.map_or(0, |old| old.mask);

        let mut has_changed = false;
        for (number, (page, bytes)) in pages.iter_mut().zip(content.as_chunks::<PAGE_LEN>().0).enumerate() {
            if mask >> number & 1 == 1 && page.as_ref().is_none_or(|page| page.bytes != *bytes) {
                *page = Some(Page::new(bytes, &account));
                has_changed = true;
            }
        }

        if has_changed {
            self.extents.insert(extent, Arc::new(LooseExtent { pages, mask: old_mask | mask, digest: OnceLock::new() }));
        }
    }

    /// Starts an extent with the pages that `other` has there, unless one of them is not in `mask`. Both must have the same content
    /// beneath their loose pages. Call this before each [`Self::update`].
    pub(super) fn share(&mut self, other: &Self, extent: ExtentIndex, mask: u16) {
        if self.account.is_none() {
            self.account.clone_from(&other.account);
        }

        if let Some(shared) = other.extents.get(&extent).filter(|shared| shared.mask & !mask == 0) {
            self.extents.insert(extent, Arc::clone(shared));
        }
    }

    /// Returns the loose pages of those extents that `is_kept` selects.
    pub(super) fn filtered(&self, is_kept: impl Fn(ExtentIndex) -> bool) -> Self {
        let kept = self.extents.iter().filter(|(extent, _)| is_kept(**extent));
        let extents: BTreeMap<_, _> = kept.map(|(extent, loose)| (*extent, Arc::clone(loose))).collect();
        let account = self.account.clone().filter(|_| !extents.is_empty());
        Self { extents, account }
    }
}

impl LooseExtent {
    /// Returns a bit for each page of the extent, which is set if the page is loose.
    pub(crate) fn mask(&self) -> u16 {
        self.mask
    }

    /// Returns each loose page with its offset in the extent.
    pub(crate) fn pages(&self) -> impl Iterator<Item = (usize, &[u8; PAGE_LEN])> {
        let pages = self.pages.iter().enumerate();
        pages.filter_map(|(number, page)| Some((number * PAGE_LEN, &page.as_ref()?.bytes)))
    }

    /// Writes the loose pages over `bytes`, which has the layer's content from `offset` in the extent on.
    pub(super) fn apply(&self, offset: usize, bytes: &mut [u8]) {
        for (page_offset, page) in self.pages() {
            let start = page_offset.max(offset);
            let end = (page_offset + PAGE_LEN).min(offset + bytes.len());
            if start < end {
                bytes[start - offset..end - offset].copy_from_slice(&page[start - page_offset..end - page_offset]);
            }
        }
    }
}

impl Account {
    pub(crate) fn bytes(&self) -> u64 {
        self.total_bytes.load(Ordering::Relaxed)
    }
}

impl Page {
    fn new(bytes: &[u8; PAGE_LEN], account: &Account) -> Arc<Self> {
        account.total_bytes.fetch_add(PAGE_SIZE, Ordering::Relaxed);
        Arc::new(Self { bytes: *bytes, total_bytes: Arc::clone(&account.total_bytes) })
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(PAGE_SIZE, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_shared_and_freed_with_their_last_user() {
        let extent = ExtentIndex(3);
        let mut first = LoosePages::default();
        first.update(extent, 0b101, &[1; EXTENT_LEN]);
        let account = Arc::clone(first.account().unwrap());

        let mut second = first.clone();
        second.update(extent, 0b001, &[1; EXTENT_LEN]);
        assert_eq!(account.bytes(), 2 * PAGE_SIZE, "an equal page is not stored again");
        second.update(extent, 0b110, &[2; EXTENT_LEN]);
        assert_eq!(account.bytes(), 4 * PAGE_SIZE);

        let mut bytes = [9; 3 * PAGE_LEN];
        first.get(extent).unwrap().apply(10, &mut bytes);
        assert_eq!([bytes[0], bytes[PAGE_LEN - 10], bytes[2 * PAGE_LEN - 10], bytes[3 * PAGE_LEN - 10]], [1, 9, 1, 9]);

        drop(first);
        assert_eq!(account.bytes(), 3 * PAGE_SIZE);
        drop(second);
        assert_eq!(account.bytes(), 0);
    }
}
