//! Hash pages: the digests of up to 1,024 consecutive extents.

use std::sync::{Arc, LazyLock};

use thiserror::Error;

use crate::{Digest, ExtentIndex};

/// Number of extent digests in a full hash page.
pub const HASH_PAGE_DIGESTS: u32 = 1024;

/// The digests of up to 1,024 consecutive extents. An image shares its unchanged pages with its parent.
#[derive(Debug, PartialEq, Eq)]
pub struct HashPage {
    digest: Digest,
    extents: Box<[Digest]>,
    data_count: u32,
}

impl HashPage {
    /// Creates a page from extent digests. An all-zero extent has [`Digest::ZERO_CONTENT`].
    #[must_use]
    pub fn new(extents: Vec<Digest>) -> Arc<Self> {
        if extents.iter().all(|digest| *digest == Digest::ZERO_CONTENT) {
            return Self::zeros(u32::try_from(extents.len()).unwrap_or(u32::MAX));
        }
        Self::with_digest(Digest::of(&encode_hash_page(&extents)), extents)
    }

    fn with_digest(digest: Digest, extents: Vec<Digest>) -> Arc<Self> {
        let data_count = extents.iter().map(|digest| u32::from(*digest != Digest::ZERO_CONTENT)).sum();
        Arc::new(Self { digest, extents: extents.into(), data_count })
    }

    /// Returns the page of `count` all-zero extents. All full pages of zeros share one allocation.
    #[must_use]
    pub fn zeros(count: u32) -> Arc<Self> {
        fn create(count: u32) -> Arc<HashPage> {
            let extents = vec![Digest::ZERO_CONTENT; count as usize];
            HashPage::with_digest(Digest::of(&encode_hash_page(&extents)), extents)
        }
        static FULL: LazyLock<Arc<HashPage>> = LazyLock::new(|| create(HASH_PAGE_DIGESTS));
        if count == HASH_PAGE_DIGESTS { Arc::clone(&FULL) } else { create(count) }
    }

    /// Splits the extent digests of a region into pages.
    #[must_use]
    pub fn split(extents: &[Digest]) -> Vec<Arc<Self>> {
        extents.chunks(HASH_PAGE_DIGESTS as usize).map(|page| Self::new(page.to_vec())).collect()
    }

    /// Decodes and verifies a page of `count` extents.
    ///
    /// # Errors
    /// [`HashPageError`] if the length is wrong, or the digest is not `expected`.
    pub fn decode(bytes: &[u8], count: u32, expected: Digest) -> Result<Arc<Self>, HashPageError> {
        decode_hash_page(bytes, count, expected).map(|extents| Self::with_digest(expected, extents))
    }

    /// Returns the page's bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        encode_hash_page(&self.extents)
    }

    /// Returns the digest of the page's bytes.
    #[must_use]
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// Returns the digest of each extent.
    #[must_use]
    pub fn extents(&self) -> &[Digest] {
        &self.extents
    }

    /// Returns the number of extents that are not all zeros.
    #[must_use]
    pub fn data_count(&self) -> u32 {
        self.data_count
    }

    /// Lists the extents that are not all zeros, given that this is page number `page` of its region.
    pub fn data(&self, page: usize) -> impl Iterator<Item = (ExtentIndex, Digest)> + '_ {
        let extents = if self.data_count == 0 { &[][..] } else { &self.extents };
        let all = (Self::first_extent(page).0..).map(ExtentIndex).zip(extents.iter().copied());
        all.filter(|(_, digest)| *digest != Digest::ZERO_CONTENT)
    }

    /// Returns the number of the page that covers an extent, and the extent's position in that page.
    #[must_use]
    pub fn position(extent: ExtentIndex) -> (usize, usize) {
        ((extent.0 / HASH_PAGE_DIGESTS) as usize, (extent.0 % HASH_PAGE_DIGESTS) as usize)
    }

    /// Returns the first extent that page number `page` covers.
    #[must_use]
    pub fn first_extent(page: usize) -> ExtentIndex {
        ExtentIndex(u32::try_from(page).unwrap_or(u32::MAX).saturating_mul(HASH_PAGE_DIGESTS))
    }

    /// Returns the number of pages of a region of `extent_count` extents.
    #[must_use]
    pub fn count_of(extent_count: u32) -> usize {
        extent_count.div_ceil(HASH_PAGE_DIGESTS) as usize
    }

    /// Returns the number of extents that page number `page` covers in a region of `extent_count` extents.
    #[must_use]
    pub fn len_of(extent_count: u32, page: usize) -> u32 {
        extent_count.saturating_sub(Self::first_extent(page).0).min(HASH_PAGE_DIGESTS)
    }
}

/// Computes the digests of a region's hash pages, as stored in the head.
#[must_use]
pub fn hash_page_digests(extent_digests: &[Digest]) -> Vec<Digest> {
    extent_digests.chunks(HASH_PAGE_DIGESTS as usize).map(|page| Digest::of(&encode_hash_page(page))).collect()
}

/// Serializes extent digests into a hash page.
#[must_use]
pub fn encode_hash_page(extent_digests: &[Digest]) -> Vec<u8> {
    extent_digests.iter().flat_map(|digest| *digest.as_bytes()).collect()
}

/// Decodes a hash page of `count` extent digests, and checks that it hashes to `expected`, its digest in the head.
///
/// # Errors
/// [`HashPageError`] if the length or the digest is wrong.
pub fn decode_hash_page(bytes: &[u8], count: u32, expected: Digest) -> Result<Vec<Digest>, HashPageError> {
    if bytes.len() as u64 != u64::from(count) * 32 {
        return Err(HashPageError::Length { expected_digests: count, actual_bytes: bytes.len() });
    }
    let actual = Digest::of(bytes);
    if actual != expected {
        return Err(HashPageError::WrongDigest { expected, actual });
    }
    let digests = bytes.as_chunks().0.iter().copied().map(Digest::from_bytes);
    Ok(digests.collect())
}

/// Error verifying a hash page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum HashPageError {
    /// The hash page is too short or too long for the expected number of digests.
    #[error("a hash page has the wrong length: {actual_bytes} bytes for {expected_digests} digests; copy the image again")]
    Length {
        /// The number of digests expected.
        expected_digests: u32,
        /// The number of bytes received.
        actual_bytes: usize,
    },
    /// The hash page does not hash to the digest that the head records for it.
    #[error("a hash page is corrupt: expected digest {expected}, found {actual}; copy the image again")]
    WrongDigest {
        /// The digest in the head.
        expected: Digest,
        /// The digest computed from the received bytes.
        actual: Digest,
    },
}
