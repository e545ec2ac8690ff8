//! Origins: the places that supply blobs which the local store lacks, such as other nodes, a bucket or a registry.

use types::{Digest, ExtentIndex, Tenant};

/// The role of a blob in an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[expect(missing_docs, reason = "`region` is a position in the head's list of regions")]
pub enum Place {
    #[display("the manifest head")]
    Head,
    #[display("hash page {page} of region {region}")]
    HashPage { region: u8, page: u32 },
    #[display("extent {extent} of region {region}")]
    Extent { region: u8, extent: ExtentIndex },
}

/// A blob of an image. An origin may look it up by its place or by its digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// The blob's role in the image.
    pub place: Place,
    /// The digest of the blob's content.
    pub digest: Digest,
}

/// A source of blobs. It need not be trusted: the store hashes everything that it delivers. Calls block.
pub trait Origin: Send + Sync {
    /// Calls `deliver` with the uncompressed content of each wanted blob of `image` that this origin has. It may deliver other
    /// blobs of the same tenant too, which the store caches. An origin that does not know the image returns `Ok`.
    /// `deliver` may collect garbage, so it must be called without any lock that [`Origin::keeps`] takes.
    ///
    /// # Errors
    /// A message for users, if the origin may have a wanted blob but could not deliver it.
    fn fetch(&self, tenant: &Tenant, image: Digest, wanted: &[Wanted], deliver: &mut dyn FnMut(&[u8])) -> Result<(), String>;

    /// Whether this origin stores the extent durably, so that the local copy is only a cache. Must not block.
    fn keeps(&self, _tenant: &Tenant, _extent: Digest) -> bool {
        false
    }

    /// Whether this origin has been told to delay its requests for `image`, so that a failed fetch will succeed later. Must not
    /// block.
    fn is_throttled(&self, _tenant: &Tenant, _image: Digest) -> bool {
        false
    }

    /// Whether this origin is asked after all others, because it takes a request to learn that it lacks a blob.
    fn is_last_resort(&self) -> bool {
        false
    }
}

impl Wanted {
    pub(crate) fn head(digest: Digest) -> Self {
        Self { place: Place::Head, digest }
    }

    pub(crate) fn hash_page(region: usize, page: usize, digest: Digest) -> Self {
        let page = u32::try_from(page).expect("a region has at most 4,096 hash pages");
        Self { place: Place::HashPage { region: region_number(region), page }, digest }
    }

    /// Describes an extent.
    #[must_use]
    pub fn extent(region: usize, extent: ExtentIndex, digest: Digest) -> Self {
        Self { place: Place::Extent { region: region_number(region), extent }, digest }
    }
}

fn region_number(region: usize) -> u8 {
    u8::try_from(region).expect("a head has at most 8 regions")
}
