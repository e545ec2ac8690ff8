//! The disk of an image that is fetched from other hosts. Its extents go into the local store as they arrive, and those that the
//! store already has are not fetched.

use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Instant;

use store::Wanted;
use types::{Digest, EXTENT_LEN, ExtentIndex, HashPage};

use super::{HostImage, PublishError};
use crate::disk::{Base, DiskError};

/// The disk of a remote host image. Every image that has this disk keeps the host image alive.
#[derive(Debug)]
pub(super) struct RemoteDisk(pub(super) Weak<HostImage>);

impl HostImage {
    /// Returns the position of the disk in the head.
    fn disk_region(&self) -> usize {
        self.regions.len()
    }

    pub(super) fn has_disk_extent(&self, extent: ExtentIndex) -> bool {
        let is_here = |digest| digest == Digest::ZERO_CONTENT || self.hold().is_some_and(|hold| hold.contains(digest));
        self.stored().is_some() || self.digest_of(self.disk_region(), extent).is_some_and(is_here)
    }

    /// Stores a verified extent of the disk. Its hash page has already claimed it.
    pub(super) fn store_disk_extent(&self, digest: Digest, bytes: &[u8]) -> Result<(), PublishError> {
        if digest != Digest::ZERO_CONTENT {
            let hold = self.hold().ok_or_else(|| PublishError::Store("there is no store".to_owned()))?;
            hold.cache(digest, bytes).map_err(|error| PublishError::Store(error.to_string()))?;
        }
        self.notify_waiters();
        Ok(())
    }
}

impl RemoteDisk {
    fn host_image(&self) -> Result<Arc<HostImage>, DiskError> {
        self.0.upgrade().ok_or_else(|| DiskError::Lost("the image was closed".to_owned()))
    }
}

impl Base for RemoteDisk {
    fn data_bytes(&self) -> u64 {
        self.host_image().map_or(0, |host_image| host_image.head.regions[host_image.disk_region()].data_bytes())
    }

    fn page(&self, number: usize) -> Result<Arc<HashPage>, DiskError> {
        let host_image = self.host_image()?;
        host_image.pages[host_image.disk_region()][number].get().cloned().ok_or(DiskError::Absent)
    }

    fn read(&self, extent: ExtentIndex) -> Result<Option<Vec<u8>>, DiskError> {
        let host_image = self.host_image()?;
        let region = host_image.disk_region();
        let digest = host_image.digest_of(region, extent).ok_or(DiskError::Absent)?;
        if digest == Digest::ZERO_CONTENT {
            return Ok(None);
        }
        let hold = host_image.hold().ok_or(DiskError::Absent)?;
        let bytes = match hold.get(digest)? {
            Some(bytes) => bytes,
            // The fetch is over, so the extent was lost in the store.
            None if host_image.is_settled() => {
                let image = host_image.image_digest.get().copied().unwrap_or(host_image.digest);
                hold.read(image, Wanted::extent(region, extent, digest))?
            }
            None => return Err(DiskError::Absent),
        };
        if bytes.len() != EXTENT_LEN {
            return Err(DiskError::Lost(format!("extent {extent} of the disk has {} bytes instead of 64 KiB", bytes.len())));
        }
        Ok(Some(bytes))
    }

    fn wait_for(&self, extents: Range<u32>, deadline: Instant) -> Result<(), DiskError> {
        let host_image = self.host_image()?;
        let region = host_image.disk_region();
        host_image.source.want(region, extents.clone());
        host_image.wait_for(region, ExtentIndex(extents.start), deadline).map_err(|error| DiskError::Lost(error.to_string()))
    }
}
