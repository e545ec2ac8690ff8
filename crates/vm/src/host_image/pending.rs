//! The pending extents of a host image that was opened by a [provisional manifest](crate::image::Provisional).
//!
//! The head's hash pages list a marker for them. Their digests are collected here, and an ordinary hash page is made as soon as all
//! of its markers are resolved. Layers and manifests get only ordinary pages.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use types::{Digest, ExtentIndex, HashPage, Manifest};

use super::{HostImage, Pages};
use crate::image::SaveError;

pub(super) struct Pending {
    marker: Digest,
    /// The ordinary hash pages of each region of RAM.
    pub(super) pages: Vec<Pages>,
    /// The resolved digests for which there is no ordinary page yet, by region and extent. Locked while a page is made.
    resolved: Mutex<HashMap<(usize, ExtentIndex), Digest>>,
}

impl Pending {
    /// `listed` has the head's hash pages of each region of RAM.
    pub(super) fn new(marker: Digest, listed: &[Pages]) -> Self {
        let pages: Vec<Pages> = listed.iter().map(|pages| pages.iter().map(|_| OnceLock::new()).collect()).collect();
        let pending = Self { marker, pages, resolved: Mutex::default() };

        for (region, pages) in listed.iter().enumerate() {
            for (number, page) in pages.iter().enumerate() {
                if let Some(page) = page.get() {
                    pending.complete_page(region, number, page);
                }
            }
        }
        pending
    }

    /// Returns the digest of an extent for which the head's hash page has the entry `listed`.
    pub(super) fn digest_of(&self, region: usize, extent: ExtentIndex, listed: Digest) -> Option<Digest> {
        if listed != self.marker || region >= self.pages.len() {
            return Some(listed);
        }

        let (page, position) = HashPage::position(extent);
        let resolved = self.resolved.lock();
        match self.pages[region][page].get() {
            Some(page) => Some(page.extents()[position]),
            None => resolved.get(&(region, extent)).copied(),
        }
    }

    /// Makes the ordinary version of one of the head's hash pages, if all of its markers are resolved.
    pub(super) fn complete_page(&self, region: usize, number: usize, listed: &Arc<HashPage>) {
        let mut resolved = self.resolved.lock();
        let Some(slot) = self.pages.get(region).map(|pages| &pages[number]).filter(|slot| slot.get().is_none()) else { return };
        if !listed.extents().contains(&self.marker) {
            slot.get_or_init(|| Arc::clone(listed));
            return;
        }

        let mut digests = Vec::with_capacity(listed.extents().len());
        for (extent, entry) in (HashPage::first_extent(number).0..).zip(listed.extents()) {
            let digest = if *entry == self.marker { resolved.get(&(region, ExtentIndex(extent))) } else { Some(entry) };
            let Some(digest) = digest else { return };
            digests.push(*digest);
        }

        slot.get_or_init(|| HashPage::new(digests));
        resolved.retain(|(other, extent), _| *other != region || HashPage::position(*extent).0 != number);
    }
}

impl HostImage {
    /// Whether the host image was opened by a provisional manifest.
    #[must_use]
    pub fn is_provisional(&self) -> bool {
        self.pending.is_some()
    }

    /// Whether an extent of RAM is listed with the marker, and its digest has not been resolved yet.
    #[must_use]
    pub fn is_pending(&self, region: usize, extent: ExtentIndex) -> bool {
        let is_listed = self.is_provisional() && self.listed_entry(region, extent).is_some();
        is_listed && self.digest_of(region, extent).is_none()
    }

    /// Records the digest of a pending extent, which must come from the node that froze the image. It cannot be changed later.
    pub fn resolve(&self, region: usize, extent: ExtentIndex, digest: Digest) {
        let Some(pending) = self.pending.as_ref().filter(|_| self.is_pending(region, extent)) else { return };
        if digest == pending.marker {
            return;
        }
        pending.resolved.lock().entry((region, extent)).or_insert(digest);

        // Digests arrive in ascending order, so this avoids a pass over the page for each of them.
        let (number, position) = HashPage::position(extent);
        let listed = self.pages[region][number].get().expect("a pending extent is listed");
        let mut later = (extent.0..).zip(&listed.extents()[position..]);
        if !later.any(|(other, entry)| *entry == pending.marker && self.is_pending(region, ExtentIndex(other))) {
            pending.complete_page(region, number, listed);
        }
    }

    /// Returns the image's ordinary manifest, once all digests are known.
    pub(crate) fn manifest(&self) -> Result<Manifest, SaveError> {
        let mut head = self.head.clone();
        let mut all = Vec::with_capacity(self.pages.len());
        for (number, (region, listed)) in head.regions.iter_mut().zip(&self.pages).enumerate() {
            let slots = self.pending.as_ref().and_then(|pending| pending.pages.get(number)).unwrap_or(listed);
            let pages: Option<Vec<Arc<HashPage>>> = slots.iter().map(|page| page.get().cloned()).collect();
            let pages = pages.ok_or(SaveError::Unsettled)?;

            region.hash_pages = pages.iter().map(|page| page.digest()).collect();
            all.push(pages);
        }
        Ok(Manifest::new(head, all)?)
    }
}
