//! The extents in which the RAM of an image differs from that of a resident one, its base.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use types::extents::{MAX_RUNS, Overlay};
use types::{Digest, ExtentIndex, HashPage, Head, RegionHead, Source};

use crate::image::manifest::{pages_of, ranges};
use crate::image::{Image, ImageRegion};

/// The difference in one region.
pub(super) struct Difference {
    /// The region of the base, with the zero runs of the other image as far as they fit.
    pub(super) base: ImageRegion,
    /// The extents that differ from `base`, with their new digests.
    pub(super) changed: BTreeMap<u32, Digest>,
}

impl Difference {
    /// Compares all regions of RAM. Returns `None` unless `base` is fully resident, has the same layout, and all hash pages that
    /// differ are in `pages`.
    pub(super) fn of_regions(base: &Image, head: &Head, pages: &HashMap<Digest, Arc<HashPage>>) -> Option<Vec<Self>> {
        let ram = || head.regions.iter().filter(|region| !region.is_disk());
        let layout = base.regions().iter().map(|region| (region.kind(), region.map().extent_count()));
        if !layout.eq(ram().map(|region| (region.kind, region.map.extent_count()))) || base.unsettled().is_some() {
            return None;
        }

        // Making a manifest would need the hash pages of the disk too, which may have to be read.
        let manifest = base.made_manifest();
        let of_region = |(number, (base, new))| match &manifest {
            Some(manifest) => Self::of_region(base, manifest.pages(number), new, pages),
            None => Self::of_region(base, &pages_of(base).ok()?, new, pages),
        };
        base.regions().iter().zip(ram()).enumerate().map(of_region).collect()
    }

    fn of_region(
        base: &ImageRegion,
        old_pages: &[Arc<HashPage>],
        new: &RegionHead,
        pages: &HashMap<Digest, Arc<HashPage>>,
    ) -> Option<Self> {
        let mut changed = BTreeMap::new();
        for (number, (old, digest)) in old_pages.iter().zip(&new.hash_pages).enumerate() {
            if old.digest() == *digest {
                continue;
            }

            let len = new.page_len(number);
            let page = pages.get(digest).cloned().unwrap_or_else(|| HashPage::zeros(len));
            if page.digest() != *digest || page.extents().len() != len as usize {
                return None;
            }
            let pairs = (HashPage::first_extent(number).0..).zip(old.extents().iter().zip(page.extents()));
            changed.extend(pairs.filter(|(_, (old, new))| old != new).map(|(extent, (_, new))| (extent, *new)));
        }

        // Memory that the guest has freed needs no layer. The map comes from another node, so only the digests count.
        let mut base = base.clone();
        for run in new.map.runs().iter().filter(|run| run.source == Source::Zero) {
            let is_zero = |extent: u32| {
                let (page, position) = HashPage::position(ExtentIndex(extent));
                *changed.get(&extent).unwrap_or(&old_pages[page].extents()[position]) == Digest::ZERO_CONTENT
            };
            let is_freed = changed.range(run.extents()).next().is_some() && run.extents().all(is_zero);
            if let Some(zeroed) = is_freed.then(|| base.with_zeros(&run.extents())).flatten() {
                base = zeroed;
                changed.retain(|extent, _| !run.extents().contains(extent));
            }
        }
        Some(Self { base, changed })
    }

    /// Returns the map with a new layer that has at least these ascending extents.
    pub(super) fn overlay(&self, extents: impl Iterator<Item = u32>) -> Overlay {
        let extents = ranges(extents);
        let layer = self.base.next_layer();

        // An unchanged extent between two changed ones would be held twice. Leave room for the runs of branches.
        let exact = self.base.map().overlay_exactly(&extents, layer).filter(|overlay| overlay.map.runs().len() <= MAX_RUNS / 2);
        exact.unwrap_or_else(|| self.base.map().overlay(&extents, layer))
    }

    /// Returns the number of extents that a layer with the changed ones would have.
    pub(super) fn layer_extent_count(&self) -> usize {
        self.overlay(self.changed.keys().copied()).copied.iter().map(ExactSizeIterator::len).sum()
    }
}
