//! Eviction: frees fetched extents of a host image that is not yet fully resident and sealed (settled).

use std::io;

use types::{EXTENT_SIZE, ExtentIndex};

use super::HostImage;
use crate::memfd;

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
            match child.private_extents() {
                Some(mut regions) => private.append(&mut regions[region]),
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
            of.presence.remove(extent);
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
}
