//! A whole manifest: a head together with all of its hash pages.

use std::sync::Arc;

use thiserror::Error;

use super::{HashPage, Head, HeadError};
use crate::{Digest, ExtentIndex, Source};

/// A head and its hash pages, checked against each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    head: Head,
    pages: Vec<Vec<Arc<HashPage>>>,
}

impl Manifest {
    /// Combines a head with the hash pages of each region.
    ///
    /// # Errors
    /// [`ManifestError`] if they do not belong to the same image.
    pub fn new(head: Head, pages: Vec<Vec<Arc<HashPage>>>) -> Result<Self, ManifestError> {
        head.validate()?;
        let (expected, actual) = (head.regions.len(), pages.len());
        if expected != actual {
            return Err(ManifestError::RegionCount { expected, actual });
        }
        for (number, (region, pages)) in head.regions.iter().zip(&pages).enumerate() {
            let fits = |(index, page): (usize, &Arc<HashPage>)| {
                page.digest() == region.hash_pages[index] && page.extents().len() == region.page_len(index) as usize
            };
            if pages.len() != region.hash_pages.len() || !pages.iter().enumerate().all(fits) {
                return Err(ManifestError::OtherDigests { region: number });
            }
            for run in region.map.runs().iter().filter(|run| run.source == Source::Zero) {
                let [first, last] = [run.start, ExtentIndex(run.extents().end - 1)].map(|at| HashPage::position(at).0);
                let mut data = (first..=last).flat_map(|index| pages[index].data(index));
                if let Some((extent, _)) = data.find(|(extent, _)| run.extents().contains(&extent.0)) {
                    return Err(ManifestError::NotZero { region: number, extent });
                }
            }
        }
        Ok(Self { head, pages })
    }

    /// Returns the head.
    #[must_use]
    pub fn head(&self) -> &Head {
        &self.head
    }

    /// Returns the hash pages of a region.
    ///
    /// # Panics
    /// If there is no such region.
    #[must_use]
    pub fn pages(&self, region: usize) -> &[Arc<HashPage>] {
        &self.pages[region]
    }

    /// Returns the digest of an extent.
    ///
    /// # Panics
    /// If there is no such extent.
    #[must_use]
    pub fn extent_digest(&self, region: usize, extent: ExtentIndex) -> Digest {
        let (page, position) = HashPage::position(extent);
        self.pages[region][page].extents()[position]
    }

    /// Lists the extents of a region that are not all zeros, with their digests.
    ///
    /// # Panics
    /// If there is no such region.
    pub fn data(&self, region: usize) -> impl Iterator<Item = (ExtentIndex, Digest)> + '_ {
        self.pages[region].iter().enumerate().flat_map(|(number, page)| page.data(number))
    }
}

/// Mismatch between a head and its extent digests.
#[derive(Clone, Debug, PartialEq, Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the fields")]
pub enum ManifestError {
    #[error(transparent)]
    Head(#[from] HeadError),
    #[error("got extent digests for {actual} regions, but the manifest has {expected} regions")]
    RegionCount { expected: usize, actual: usize },
    #[error("the digests of region {region} do not match the head")]
    OtherDigests { region: usize },
    #[error("extent {extent} of region {region} has content, but the extent map marks it as zero")]
    NotZero { region: usize, extent: ExtentIndex },
}
