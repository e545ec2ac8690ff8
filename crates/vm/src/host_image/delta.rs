//! Scattered changes of a remote image, which are applied to its base before the image is opened.
//!
//! A host image has a layer with the extents that differ from its base. If those are scattered, the limit on runs would make that
//! layer a copy of almost all RAM. Their patches are small, though. So they are fetched first, and [assembled](Assembly) like the
//! changes of a freeze on this node.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use parking_lot::Mutex;
use types::{Digest, EXTENT_LEN, EXTENT_PAGES, ExtentIndex, HashPage, Head, PAGE_SIZE};

use super::difference::Difference;
use super::publish::digest_of_extent;
use crate::image::assembly::{Assembly, Inputs};
use crate::image::changes::Changes;
use crate::image::loose::PAGE_LEN;
use crate::image::{Image, ImageRegion, Policy};
use crate::memfd;

/// Maximum number of changed extents, since children wait for all of them.
const EXTENTS_MAX: usize = 8192;

/// The changes of an image that are being collected.
#[derive(Debug)]
pub struct Delta {
    /// The regions of the base.
    previous: Vec<ImageRegion>,
    layers: Vec<File>,
    policy: Policy,
    progress: Mutex<Progress>,
}

#[derive(Debug)]
struct Progress {
    /// The digests of the extents that have not been added yet, by region and extent.
    missing: BTreeMap<(usize, ExtentIndex), Digest>,
    changes: Vec<Changes>,
}

/// The complete RAM of a remote image, in which every changed extent was verified.
#[derive(Debug)]
pub struct Patched(pub(super) Vec<ImageRegion>);

impl Delta {
    /// Starts collecting the changes from `base` to the image of `head`, whose hash pages are in `pages`. Returns `None` if a
    /// layer suits them, if they are too many, or if they cannot be determined.
    #[must_use]
    pub fn if_scattered(base: &Image, head: &Head, pages: &HashMap<Digest, Arc<HashPage>>, policy: Policy) -> Option<Self> {
        if !policy.allows_loose_pages {
            return None;
        }

        let differences = Difference::of_regions(base, head, pages)?;
        let changed_count: usize = differences.iter().map(|difference| difference.changed.len()).sum();
        let copied_count: usize = differences.iter().map(Difference::layer_extent_count).sum();
        let wasted_bytes = (copied_count - changed_count) as u64 * types::EXTENT_SIZE;
        if changed_count > EXTENTS_MAX || wasted_bytes <= policy.slack_bytes {
            return None;
        }

        let mut missing = BTreeMap::new();
        let mut previous = Vec::new();
        for (region, difference) in differences.into_iter().enumerate() {
            missing.extend(difference.changed.into_iter().map(|(extent, digest)| ((region, ExtentIndex(extent)), digest)));
            previous.push(difference.base);
        }

        let layers = memfd::new_layers(base.class()).ok()?;
        let progress = Progress { missing, changes: vec![Changes::default(); previous.len()] };
        Some(Self { previous, layers, policy, progress: Mutex::new(progress) })
    }

    /// Returns the region and index of each extent that is still to be added.
    #[must_use]
    pub fn missing(&self) -> Vec<(usize, ExtentIndex)> {
        self.progress.lock().missing.keys().copied().collect()
    }

    /// Verifies the new content of a missing extent, and keeps the pages in which it differs from the base.
    ///
    /// # Errors
    /// If the extent is not missing or has other content, or memory is short.
    pub fn add(&self, region: usize, extent: ExtentIndex, bytes: &[u8]) -> io::Result<()> {
        let expected = self.progress.lock().missing.get(&(region, extent)).copied();
        if !expected.is_some_and(|expected| bytes.len() == EXTENT_LEN && digest_of_extent(bytes, expected) == expected) {
            return Err(io::Error::other(format!("extent {extent} of region {region} does not match the image")));
        }

        let mut old = [0; EXTENT_LEN];
        if !self.previous[region].read_extent(extent, &mut old)? {
            return Err(io::Error::other("an extent of the base is absent"));
        }

        let mut written = Vec::new();
        let pairs = bytes.chunks(PAGE_LEN).zip(old.chunks(PAGE_LEN));
        for (page, (new, _)) in (u64::from(extent.0) * EXTENT_PAGES..).zip(pairs).filter(|(_, (new, old))| new != old) {
            self.layers[region].write_all_at(new, page * PAGE_SIZE)?;
            written.push(page);
        }

        let mut progress = self.progress.lock();
        for page in written {
            progress.changes[region].written.insert(page..page + 1);
        }
        progress.missing.remove(&(region, extent));
        Ok(())
    }

    /// Returns the RAM of the image.
    ///
    /// # Errors
    /// If an extent is missing, or memory is short.
    pub fn finish(self) -> io::Result<Patched> {
        let Self { previous, layers, policy, progress } = self;
        let Progress { missing, changes } = progress.into_inner();
        if !missing.is_empty() {
            return Err(io::Error::other(format!("{} changed extents have not arrived", missing.len())));
        }

        let assembly = Assembly::new(Inputs { previous: &previous, changes, layers, copier: None, arriving: None, policy });
        assembly.finish().map(Patched).map_err(io::Error::other)
    }
}
