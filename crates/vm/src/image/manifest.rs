//! The manifest of an image in memory. The image is hashed once, when its manifest or digest is first needed.

use std::io;
use std::sync::Arc;

use types::manifest::hash_page_digests;
use types::{Digest, ExtentIndex, ExtentMap, Head, LayerIndex, Manifest, RegionHead, Source};

use super::save::{SaveError, each_extent, is_zero};
use super::{Image, ImageRegion};
use crate::host_image::EXTENT_LEN;

/// Result of reading an extent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// All zeros.
    Zero,
    /// The extent holds data, which was copied into the caller's buffer.
    Data,
    /// The extent has not been fetched yet.
    Absent,
}

impl Image {
    /// Returns the manifest, which determines the digest. The first call hashes the image's data; the result is cached.
    ///
    /// # Errors
    /// If memory cannot be read, or ([`SaveError::Unsettled`]) the digests of absent extents have not been fetched yet.
    pub fn manifest(&self, mut progress: impl FnMut(u64, u64)) -> Result<Arc<Manifest>, SaveError> {
        let mut manifest = self.manifest.lock();
        if let Some(manifest) = &*manifest {
            return Ok(Arc::clone(manifest));
        }
        let made = match &self.host_image {
            // A fetched image already has its digests, and need not be fully resident.
            Some(host_image) if self.digest() == Some(host_image.digest()) => self.arrived_manifest(host_image.head())?,
            _ => self.hash(&mut progress)?,
        };
        let digest = Digest::of(&made.head().encode()?);
        let known = *self.digest.get_or_init(|| digest);
        assert_eq!(known, digest, "the image's digest must not change");
        Ok(Arc::clone(manifest.insert(Arc::new(made))))
    }

    /// Returns the manifest if it is already computed. Does not wait for another thread that is computing it.
    #[must_use]
    pub fn made_manifest(&self) -> Option<Arc<Manifest>> {
        self.manifest.try_lock()?.clone()
    }

    /// Reads an extent of a region, if it is resident.
    ///
    /// # Errors
    /// If its memory cannot be read.
    ///
    /// # Panics
    /// If there is no such region.
    pub fn read_extent(&self, region: usize, extent: ExtentIndex, buffer: &mut [u8; EXTENT_LEN]) -> io::Result<Content> {
        let region = &self.regions[region];
        match region.map.source_of(extent) {
            None | Some(Source::Zero) => Ok(Content::Zero),
            Some(Source::Layer(layer)) => match region.layers[usize::from(layer.0)].read_extent(extent, buffer)? {
                true if is_zero(&buffer[..]) => Ok(Content::Zero),
                true => Ok(Content::Data),
                false => Ok(Content::Absent),
            },
        }
    }

    fn arrived_manifest(&self, head: &Head) -> Result<Manifest, SaveError> {
        let all = |(number, region): (usize, &RegionHead)| {
            let extents = (0..region.map.extent_count()).map(ExtentIndex);
            extents.map(|extent| self.arrived_digest(number, extent)).collect::<Result<Vec<_>, _>>()
        };
        let digests: Result<Vec<_>, _> = head.regions.iter().enumerate().map(all).collect();
        Ok(Manifest::new(head.clone(), digests?)?)
    }

    /// Returns an extent's digest from the fetched hash pages of the backing host image. The extent need not be resident.
    fn arrived_digest(&self, region: usize, extent: ExtentIndex) -> Result<Digest, SaveError> {
        let host_image = self.host_image.as_ref().ok_or(SaveError::Unsettled)?;
        host_image.digest_of(region, extent).ok_or(SaveError::Unsettled)
    }

    fn hash(&self, progress: &mut impl FnMut(u64, u64)) -> Result<Manifest, SaveError> {
        let total: u64 = self.regions.iter().map(|region| u64::from(region.map.data_extent_count())).sum();
        let mut done = 0;
        let mut extent_digests = Vec::with_capacity(self.regions.len());
        let mut regions = Vec::with_capacity(self.regions.len());
        for (number, region) in self.regions.iter().enumerate() {
            let mut digests = vec![Digest::ZERO_CONTENT; region.map.extent_count() as usize];
            // List the extents that are still being fetched before hashing the others. If one becomes resident meanwhile, it is
            // hashed as well, which gives the same digest.
            let arriving: Vec<_> = region.arriving_runs().flatten().collect();
            let hashed = each_extent(region, |extent, bytes| {
                if !is_zero(bytes) {
                    digests[extent.0 as usize] = Digest::of(bytes);
                }
                done += 1;
                progress(done, total);
                Ok(())
            });
            hashed.map_err(|source| SaveError::Memory { source })?;
            for extent in arriving {
                digests[extent as usize] = self.arrived_digest(number, ExtentIndex(extent))?;
            }
            let map = flat(region);
            regions.push(RegionHead { kind: region.kind, map, hash_pages: hash_page_digests(&digests) });
            extent_digests.push(digests);
        }
        let head = Head {
            cpu: self.cpu.profile.clone(),
            vcpu_count: self.class.vcpu_count(),
            state: self.state.encode(),
            regions,
            identity_page: self.identity_page,
            working_set: self.working_set().to_vec(),
            parents: self.parents.clone(),
            cpuid: self.cpu.told.clone(),
        };
        Ok(Manifest::new(head, extent_digests)?)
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
