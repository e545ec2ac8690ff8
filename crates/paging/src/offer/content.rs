//! Reads the images that a node serves to others, from memory or from the store.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use pages::server::Extent;
use pages::wire::{EXTENTS_MAX, ExtentId, Refusal, RefusalCode};
use store::StoredImage;
use types::{Digest, EXTENT_LEN, ExtentIndex, Manifest, Source};
use vm::HostImage;
use vm::image::manifest::Content as Read;
use vm::image::{DigestCell, Image, Provisional, SaveError};

use crate::pager::without_peers;

/// Maximum time to wait for the digests of a freshly opened image before telling the reader to retry.
const DIGESTS_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The data of an image. Serving a stored image does not open it.
#[derive(Clone)]
pub enum Content {
    /// An image that is in memory, or is arriving there.
    Open(Arc<Image>),
    /// An image that is only in the store.
    Stored(Arc<StoredImage>),
}

impl Content {
    /// Returns the host image, if this node is still fetching the image from others.
    pub(super) fn arriving(&self) -> Option<&Arc<HostImage>> {
        match self {
            Self::Open(image) => image.unsettled().filter(|host_image| host_image.stored().is_none()),
            Self::Stored(_) => None,
        }
    }

    /// Returns the extents that a child needs for its first instruction, as far as they can be found without reading the disk.
    pub(super) fn first_touches(&self) -> Vec<(usize, ExtentIndex)> {
        match self {
            Self::Open(image) => image.first_touches(),
            Self::Stored(_) => Vec::new(),
        }
    }

    /// Returns the provisional manifest that `image` names, if it names one.
    pub(super) fn provisional(&self, image: Digest) -> Option<&Provisional> {
        match self {
            Self::Open(open) => open.provisional(image),
            Self::Stored(_) => None,
        }
    }

    /// Returns the cell for the image's ordinary digest.
    pub(super) fn digest_cell(&self) -> DigestCell {
        match self {
            Self::Open(image) => image.digest_cell(),
            Self::Stored(stored) => Arc::new(OnceLock::from(stored.digest())),
        }
    }

    /// Returns the digests of extents, which must be within the image. A few are hashed at once; more wait for the manifest.
    pub(super) async fn digests(&self, extents: Vec<ExtentId>) -> Result<Vec<Digest>, Refusal> {
        if let Self::Open(image) = self
            && extents.len() <= EXTENTS_MAX
            && image.digest().is_none()
        {
            let image = Arc::clone(image);
            let hashing = self.blocking(move |_| -> Result<Vec<Digest>, SaveError> {
                extents.iter().map(|id| image.hash_extent(usize::from(id.region), id.extent)).collect()
            });
            return hashing.await?.map_err(failed);
        }

        let manifest = self.manifest().await?;
        Ok(extents.iter().map(|id| manifest.extent_digest(usize::from(id.region), id.extent)).collect())
    }

    /// Returns the image's manifest, hashing the image first if necessary.
    pub(super) async fn manifest(&self) -> Result<Arc<Manifest>, Refusal> {
        if let Self::Open(image) = self
            && let Some(made) = image.made_manifest()
        {
            return Ok(made);
        }
        let deadline = tokio::time::Instant::now() + DIGESTS_TIMEOUT;
        loop {
            let made = self.blocking(|content| match content {
                Self::Open(image) => image.manifest(),
                Self::Stored(stored) => Ok(Arc::new(stored.manifest()?)),
            });
            match made.await? {
                Err(SaveError::Unsettled) if tokio::time::Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
                Err(SaveError::Unsettled) => {
                    return Err(Refusal::new(RefusalCode::Busy, "the holder is still fetching the image's digests"));
                }
                made => return made.map_err(failed),
            }
        }
    }

    /// Reads an extent. Only an extent that is not in memory needs a blocking thread.
    pub(super) async fn read(&self, region: usize, extent: ExtentIndex) -> Result<Extent, Refusal> {
        let mut buffer = Box::new([0; EXTENT_LEN]);
        if let Self::Open(image) = self {
            let read = image.read_resident(region, extent, &mut buffer).map_err(failed)?;
            if read != Read::Absent {
                return Ok(response(read, buffer));
            }
        }
        let read = self.blocking(move |content| -> Result<Extent, SaveError> {
            let read = match content {
                Self::Open(image) => image.read_extent(region, extent, &mut buffer)?,
                Self::Stored(stored) => stored.read_extent(region, extent)?.map_or(Read::Zero, |bytes| {
                    buffer.copy_from_slice(&bytes);
                    Read::Data
                }),
            };
            Ok(response(read, buffer))
        });
        read.await?.map_err(failed)
    }

    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce(Self) -> T + Send + 'static) -> Result<T, Refusal> {
        let content = self.clone();
        tokio::task::spawn_blocking(move || without_peers(|| work(content))).await.map_err(failed)
    }
}

/// Reads an extent of the base of patches, if it is in memory.
pub(super) fn read_base(base: &Image, id: ExtentId) -> Extent {
    let region = usize::from(id.region);
    if base.regions().get(region).is_some_and(|of| of.map().source_of(id.extent) == Some(Source::Zero)) {
        return Extent::Zero;
    }
    base.resident_extent(region, id.extent).map_or(Extent::Absent, |bytes| Extent::Data(Bytes::from(bytes as Box<[u8]>)))
}

fn response(read: Read, buffer: Box<[u8; EXTENT_LEN]>) -> Extent {
    match read {
        Read::Zero => Extent::Zero,
        Read::Absent => Extent::Absent,
        Read::Data => {
            #[cfg(feature = "testing")]
            let buffer = super::testing::corrupt_if_asked(buffer);
            Extent::Data(Bytes::from(Vec::from(buffer as Box<[u8]>)))
        }
    }
}

fn failed(error: impl std::fmt::Display) -> Refusal {
    Refusal::new(RefusalCode::Failed, error)
}
