//! Eviction: frees fetched extents of a host image that is not yet fully resident and sealed (settled).

use std::io;

use types::{EXTENT_PAGES, EXTENT_SIZE, ExtentIndex, PAGE_SIZE, PageIndex};

use super::HostImage;
use crate::memfd;
use crate::page_set::{PageSet, bit_runs};

impl HostImage {
    /// Frees the memory of `extents`, which can be fetched again later. Skips extents in which a child has a private page.
    /// Returns the evicted extents.
    ///
    /// # Errors
    /// If an error occurs before any extent was freed.
    pub fn evict(&self, region: usize, extents: &[u32]) -> io::Result<Vec<ExtentIndex>> {
        let aliases = self.lock_aliases();
        if aliases.is_none() || self.failed.get().is_some() {
            return Ok(Vec::new());
        }
        let mut private = Vec::new();
        for child in self.children() {
            match child.private_pages() {
                Some(regions) => private.extend(
                    regions[region]
                        .iter()
                        .map(|pages| PageIndex(pages.start).extent().0..PageIndex(pages.end - 1).extent().0 + 1),
                ),
                // This child's private pages are unknown, so no extent is safe to evict.
                None => return Ok(Vec::new()),
            }
        }
        let of = &self.regions[region];
        let mut evicted = Vec::new();
        for extent in extents.iter().copied().map(ExtentIndex) {
            if !of.presence.has(extent) || private.iter().any(|range| range.contains(&extent.0)) {
                continue;
            }
            // Mark the extent as absent before freeing it, so that a concurrent access either finds the page or faults on an
            // extent that is known to be absent.
            of.presence.remove(extent, u16::MAX);
            if let Err(error) = memfd::punch(of.layer.memfd(), extent.byte_offset(), EXTENT_SIZE) {
                // Nothing was freed, so the extent is still resident.
                of.presence.add(extent, u16::MAX);
                return if evicted.is_empty() { Err(error) } else { Ok(evicted) };
            }
            evicted.push(extent);
        }
        drop(aliases);
        Ok(evicted)
    }

    /// Frees the pages of which the only child has private copies, in at most `extents_max` extents. Returns the region and index
    /// of those extents, which count as absent until they are read again. Skips extents with a single private page, and does
    /// nothing unless there is exactly one child.
    #[must_use]
    pub fn free_overwritten(&self, extents_max: usize) -> Vec<(usize, ExtentIndex)> {
        let (aliases, mut freed) = (self.lock_aliases(), Vec::new());
        let [child] = &self.children()[..] else { return freed };
        let Some(private) = child.private_pages().filter(|_| aliases.is_some() && self.failed.get().is_none()) else {
            return freed;
        };
        for (region, (of, ranges)) in self.regions.iter().zip(private).enumerate() {
            let mut pages = PageSet::default();
            for range in ranges {
                pages.insert(range);
            }

            // On KVM, a read also leaves a single private page. The next freeze compares it with the image's copy.
            for (extent, mask) in pages.extents().filter(|(_, mask)| !mask.is_power_of_two()) {
                let mask = mask & of.presence.pages(extent);
                if mask == 0 {
                    continue;
                }
                if freed.len() == extents_max {
                    return freed;
                }
                freed.push((region, extent));

                for run in bit_runs(mask.into()) {
                    let run_mask = u16::MAX >> (EXTENT_PAGES - (run.end - run.start)) << run.start;
                    let offset = extent.byte_offset() + run.start * PAGE_SIZE;
                    of.presence.remove(extent, run_mask);
                    if memfd::punch(of.layer.memfd(), offset, (run.end - run.start) * PAGE_SIZE).is_err() {
                        of.presence.add(extent, run_mask);
                    }
                }
            }
        }
        freed
    }
}
