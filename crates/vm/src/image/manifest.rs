//! The manifest of an open image. It is computed once, and only the extents that its ancestors have not hashed are read.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use store::StoreError;
use thiserror::Error;
use types::manifest::{HeadError, ManifestError};
use types::{Digest, EXTENT_LEN, ExtentIndex, ExtentMap, HashPage, Head, LayerIndex, Manifest, RegionHead, RegionKind, Source};

use super::hashing::hash_extents;
use super::{Image, ImageRegion};
use crate::disk::{Disk, DiskError};

/// Result of reading an extent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// The extent is all zeros.
    Zero,
    /// The extent has data, which is in the buffer.
    Data,
    /// The extent has not been fetched from another node yet.
    Absent,
}

/// Failure to read, hash or save an image.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum SaveError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot read the image's memory: {source}")]
    Memory { source: io::Error },
    #[error("cannot read the image's disk: {0}")]
    Disk(DiskError),
    #[error("cannot encode the image's manifest: {0}")]
    Head(#[from] HeadError),
    #[error("the image's manifest is inconsistent: {0}")]
    Manifest(#[from] ManifestError),
    #[error("part of the image is still being fetched from another host")]
    Unsettled,
    #[error("{0}")]
    Incomplete(String),
}

impl SaveError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Store(error) => error.remedy(),
            Self::Memory { .. } => "kill other machines to free memory on the host",
            Self::Disk(_) => "check the disk that holds the node's data directory, and run farfork store scrub",
            Self::Unsettled => "wait until the image has settled (farfork watch)",
            Self::Incomplete(_) => "try again, if the machine still runs",
            Self::Head(_) | Self::Manifest(_) => "freeze again: the image exceeds the size limits of a manifest",
        }
    }
}

impl From<DiskError> for SaveError {
    fn from(error: DiskError) -> Self {
        if matches!(error, DiskError::Absent) { Self::Unsettled } else { Self::Disk(error) }
    }
}

impl Image {
    /// Returns the manifest, which determines the digest. The result is cached.
    ///
    /// # Errors
    /// If the image cannot be read, or ([`SaveError::Unsettled`]) the digests of absent extents have not been fetched yet.
    pub fn manifest(&self) -> Result<Arc<Manifest>, SaveError> {
        let _one_at_a_time = self.hashing.lock();
        if let Some(manifest) = self.made_manifest() {
            return Ok(manifest);
        }

        let made = match self.own_host_image() {
            Some(host_image) => match host_image.stored() {
                Some(stored) => stored.manifest()?,
                None => host_image.manifest()?,
            },
            None => self.hash()?,
        };
        let digest = Digest::of(&made.head().encode()?);
        let known = *self.digest.get_or_init(|| digest);
        assert_eq!(known, digest, "the image's digest must not change");
        Ok(Arc::clone(self.manifest.get_or_init(|| Arc::new(made))))
    }

    /// Returns the manifest if it is already computed. Does not wait for another thread that is computing it.
    #[must_use]
    pub fn made_manifest(&self) -> Option<Arc<Manifest>> {
        self.manifest.get().cloned()
    }

    /// Reads an extent of RAM if it is in memory. Does not block.
    ///
    /// # Errors
    /// If the memory cannot be read.
    pub fn read_resident(&self, region: usize, extent: ExtentIndex, buffer: &mut [u8; EXTENT_LEN]) -> io::Result<Content> {
        let Some(memory) = self.regions.get(region) else { return Ok(Content::Absent) };
        let is_completed = || self.assembly.as_ref().is_some_and(|assembly| assembly.has_completed(region, extent));
        match memory.map.source_of(extent) {
            None | Some(Source::Zero) => Ok(Content::Zero),
            Some(Source::Layer(_)) => match memory.read_extent(extent, buffer)? {
                true if store::is_zero(&buffer[..]) => Ok(Content::Zero),
                true => Ok(Content::Data),
                false if is_completed() => self.read_pending(region, extent, buffer).map_err(io::Error::other),
                false => Ok(Content::Absent),
            },
        }
    }

    /// Returns an extent of RAM if it is in memory and can be read. Does not block.
    #[must_use]
    pub fn resident_extent(&self, region: usize, extent: ExtentIndex) -> Option<Box<[u8; EXTENT_LEN]>> {
        let mut buffer = Box::new([0; EXTENT_LEN]);
        (self.read_resident(region, extent, &mut buffer).ok()? != Content::Absent).then_some(buffer)
    }

    /// Reads an extent of RAM or of the disk, from memory or from the store. `region` is a position in the manifest. An extent
    /// that is still being copied from its machine is completed first.
    ///
    /// # Errors
    /// If the extent cannot be read.
    pub fn read_extent(&self, region: usize, extent: ExtentIndex, buffer: &mut [u8; EXTENT_LEN]) -> Result<Content, SaveError> {
        let bytes = match self.disk.as_ref().filter(|_| region == self.regions.len()) {
            Some(disk) => match disk.read_extent(extent) {
                Err(DiskError::Absent) => return Ok(Content::Absent),
                read => read?,
            },
            None => {
                let resident = self.read_resident(region, extent, buffer).map_err(|source| SaveError::Memory { source })?;
                // The store has an ancestor's version of a pending extent, so it is asked last.
                let content = if resident == Content::Absent { self.read_pending(region, extent, buffer)? } else { resident };
                match self.host_image.as_ref().and_then(|host_image| host_image.stored()) {
                    // Any other absent extent is in the host image's own layer.
                    Some(stored) if content == Content::Absent && region < self.regions.len() => {
                        stored.read_extent(region, extent)?
                    }
                    _ => return Ok(content),
                }
            }
        };
        let Some(bytes) = bytes else { return Ok(Content::Zero) };
        buffer.copy_from_slice(&bytes);
        Ok(Content::Data)
    }

    /// Returns the size in bytes of the RAM that is not in zero runs, resident or not.
    #[must_use]
    pub fn ram_data_bytes(&self) -> u64 {
        self.regions.iter().map(|region| u64::from(region.map.data_extent_count())).sum::<u64>() * types::EXTENT_SIZE
    }

    fn hash(&self) -> Result<Manifest, SaveError> {
        self.wait_for_copy().map_err(|error| SaveError::Incomplete(error.to_string()))?;
        self.build_manifest(None)
    }

    /// Hashes the image. With a `marker`, lists that for the extents of the top layers, which are not read.
    pub(super) fn build_manifest(&self, marker: Option<Digest>) -> Result<Manifest, SaveError> {
        let (mut regions, mut pages) = (Vec::new(), Vec::new());
        let mut add = |kind: RegionKind, map: ExtentMap, own: Vec<Arc<HashPage>>| {
            regions.push(RegionHead { kind, map, hash_pages: own.iter().map(|page| page.digest()).collect() });
            pages.push(own);
        };
        for region in &self.regions {
            add(region.kind, flat(region), marked_pages_of(region, marker)?);
        }
        if let Some(disk) = &self.disk {
            let own = disk.pages()?;
            add(RegionKind::Disk(0), map_of(disk, &own), own);
        }
        let head = Head {
            cpu: self.cpu.profile.clone(),
            vcpu_count: self.class.vcpu_count(),
            state: self.state.encode(),
            regions,
            identity_page: self.identity_page,
            working_set: self.working_set().to_vec(),
            parents: self.parents.clone(),
            cpuid: self.cpu.leaves.clone(),
        };
        Ok(Manifest::new(head, pages)?)
    }
}

/// Returns the hash pages of a region of RAM.
pub(crate) fn pages_of(region: &ImageRegion) -> Result<Vec<Arc<HashPage>>, SaveError> {
    marked_pages_of(region, None)
}

fn marked_pages_of(region: &ImageRegion, marker: Option<Digest>) -> Result<Vec<Arc<HashPage>>, SaveError> {
    let unreadable = |source| SaveError::Memory { source };
    let mut by_layer: Vec<Vec<ExtentIndex>> = vec![Vec::new(); region.layers.len()];
    for run in region.map.runs() {
        let Source::Layer(layer) = run.source else { continue };
        let extents = run.extents().map(ExtentIndex).filter(|extent| region.loose.get(*extent).is_none());
        by_layer[usize::from(layer.0)].extend(extents);
    }

    let mut digests = vec![Digest::ZERO_CONTENT; region.map.extent_count() as usize];
    if let Some(marker) = marker {
        for extent in by_layer.pop().unwrap_or_default() {
            digests[extent.0 as usize] = marker;
        }
    }
    for (layer, extents) in region.layers.iter().zip(by_layer) {
        if !layer.digests(&extents, &mut digests).map_err(unreadable)? {
            return Err(SaveError::Unsettled);
        }
    }

    let (unknown, entries): (Vec<_>, Vec<_>) = region.loose.extents().filter(|(_, loose)| loose.digest.get().is_none()).unzip();
    let hashed = hash_extents(&unknown, &|extent, buffer| region.read_extent(extent, buffer)).map_err(unreadable)?;
    for (loose, digest) in entries.into_iter().zip(hashed) {
        loose.digest.get_or_init(|| digest);
    }
    for (extent, loose) in region.loose.extents() {
        digests[extent.0 as usize] = *loose.digest.get().expect("hashed above");
    }
    Ok(HashPage::split(&digests))
}

/// Returns the extent map of a disk with these hash pages.
fn map_of(disk: &Disk, pages: &[Arc<HashPage>]) -> ExtentMap {
    let mut data = Vec::new();
    for (number, page) in pages.iter().enumerate() {
        let first = HashPage::first_extent(number).0;
        // Most pages of a large disk are full, and need not be read.
        if page.data_count() as usize == page.extents().len() {
            append(&mut data, first..first + page.data_count());
        } else {
            page.data(number).for_each(|(extent, _)| append(&mut data, extent.0..extent.0 + 1));
        }
    }
    ExtentMap::from_data(disk.size().extent_count(), &data, LayerIndex(0))
}

/// Joins ascending extents into ranges.
pub(crate) fn ranges(extents: impl Iterator<Item = u32>) -> Vec<Range<u32>> {
    let mut ranges = Vec::new();
    extents.for_each(|extent| append(&mut ranges, extent..extent + 1));
    ranges
}

fn append(ranges: &mut Vec<Range<u32>>, next: Range<u32>) {
    match ranges.last_mut() {
        Some(last) if last.end == next.start => last.end = next.end,
        _ => ranges.push(next),
    }
}

/// Returns the region's extent map with all layers merged into one, which is the form that manifests store.
fn flat(region: &ImageRegion) -> ExtentMap {
    let mut joined: Vec<(u32, Source)> = Vec::new();
    for run in region.map.runs() {
        let source = if run.source == Source::Zero { Source::Zero } else { Source::Layer(LayerIndex(0)) };
        match joined.last_mut() {
            Some(last) if last.1 == source => last.0 += run.count,
            _ => joined.push((run.count, source)),
        }
    }
    ExtentMap::from_lengths(joined).expect("fewer runs than a valid map had")
}
