//! Archives: the format of exported images, and of the image files of releases without a store. An archive holds one image.
//!
//! ```text
//! offset 0      preamble, 4 KiB: magic, version, length of the head, digest of the head; zeros
//! offset 4 KiB  the manifest's head, padded to 64 KiB (256 KiB for version 3, and 320 KiB for version 4)
//! then          the hash pages of each region, each padded to 4 KiB
//! then          the extents of each region
//! ```
//!
//! Version 2 of the archive omits the extents that are all zeros, and the hash pages that list only such extents. Version 1,
//! which is still read, has all of them. Each part's position follows from the parts before it, so an archive can be read and
//! written as a stream.
//!
//! In the export of a template that has mounted volumes, the archive of each volume follows that of the image.

mod read;
mod write;

use std::io;

use thiserror::Error;
use types::manifest::{HEAD_SIZE_MAX, HashPageError, HeadError, ManifestError, RegionHead};
use types::{Digest, EXTENT_SIZE, ExtentIndex, HashPage, Head, Manifest, PAGE_SIZE};

use crate::StoreError;
pub use read::Import;
pub use write::Export;

const PREAMBLE_LEN: usize = 4096;
const VERSION: u16 = 2;
/// The version that has every hash page and extent, at the offsets of [`Layout`].
const VERSION_FULL: u16 = 1;
const MAGIC: [u8; 8] = *b"ffimage\x1a";

/// Failure to read an archive.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum ArchiveError {
    #[error("not a farfork image")]
    NotAnImage,
    #[error("unsupported image version {version}; this farfork reads versions up to {VERSION}")]
    UnknownVersion { version: u16 },
    #[error("the image's preamble is corrupt")]
    DamagedPreamble,
    #[error("the file is truncated: it ends after {actual_bytes} bytes, expected {expected_bytes}")]
    Truncated { expected_bytes: u64, actual_bytes: u64 },
    #[error("the file is longer than the {expected_bytes} bytes that its manifest describes")]
    TooLong { expected_bytes: u64 },
    #[error("invalid manifest: {0}")]
    Head(#[from] HeadError),
    #[error("invalid hash page {page} of region {region}: {source}")]
    HashPage { region: usize, page: usize, source: HashPageError },
    #[error("inconsistent manifest: {0}")]
    Manifest(#[from] ManifestError),
    #[error("extent {extent} of region {region} is corrupt: digest {actual}, expected {expected}")]
    Extent { region: usize, extent: ExtentIndex, expected: Digest, actual: Digest },
    #[error("reading the archive failed after {offset} bytes: {source}")]
    Read { offset: u64, source: io::Error },
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl ArchiveError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::NotAnImage => "use a file that was created by farfork template export or farfork volume export",
            Self::UnknownVersion { .. } | Self::Head(HeadError::UnknownVersion { .. }) => {
                "use the farfork version that wrote the file, or a newer version"
            }
            Self::Read { .. } => "upload the archive again",
            Self::Store(error) => error.remedy(),
            _ => "copy the file again from where it was saved",
        }
    }
}

fn encode_preamble(frame: &[u8]) -> Vec<u8> {
    let mut page = vec![0; PREAMBLE_LEN];
    page[..8].copy_from_slice(&MAGIC);
    page[8..10].copy_from_slice(&VERSION.to_le_bytes());
    page[12..16].copy_from_slice(&u32::try_from(frame.len()).expect("at most HEAD_SIZE_MAX").to_le_bytes());
    page[16..48].copy_from_slice(Digest::of(frame).as_bytes());
    page
}

/// Returns the archive's version, and the length and the digest of the head.
fn decode_preamble(page: &[u8; PREAMBLE_LEN]) -> Result<(u16, usize, Digest), ArchiveError> {
    if page[..8] != MAGIC {
        return Err(ArchiveError::NotAnImage);
    }
    let version = u16::from_le_bytes([page[8], page[9]]);
    if !(VERSION_FULL..=VERSION).contains(&version) {
        return Err(ArchiveError::UnknownVersion { version });
    }
    let head_len = u32::from_le_bytes([page[12], page[13], page[14], page[15]]) as usize;
    if head_len == 0 || head_len > HEAD_SIZE_MAX || !crate::is_zero(&page[10..12]) || !crate::is_zero(&page[48..]) {
        return Err(ArchiveError::DamagedPreamble);
    }
    Ok((version, head_len, Digest::from_bytes(std::array::from_fn(|index| page[16 + index]))))
}

/// Returns whether a hash page lists only extents of zeros.
fn is_zero_page(region: &RegionHead, page: usize) -> bool {
    region.hash_pages[page] == HashPage::zeros(region.page_len(page)).digest()
}

/// Returns the bytes that a hash page takes in an archive.
fn padded_page_bytes(region: &RegionHead, page: usize) -> u64 {
    (u64::from(region.page_len(page)) * 32).next_multiple_of(PAGE_SIZE)
}

/// Returns the offset of the first extent in an archive of version 2.
fn extents_offset(head: &Head) -> u64 {
    let pages = head.regions.iter().flat_map(|region| {
        let present = (0..region.hash_pages.len()).filter(move |page| !is_zero_page(region, *page));
        present.map(move |page| padded_page_bytes(region, page))
    });
    (PREAMBLE_LEN + head.size_max()) as u64 + pages.sum::<u64>()
}

/// Returns the length of an archive of version 2.
fn archive_bytes(manifest: &Manifest) -> u64 {
    let pages = (0..manifest.head().regions.len()).flat_map(|region| manifest.pages(region));
    extents_offset(manifest.head()) + pages.map(|page| u64::from(page.data_count()) * EXTENT_SIZE).sum::<u64>()
}

/// The offsets of all parts in an archive of version 1.
#[derive(Clone, Debug)]
pub struct Layout {
    /// For each region, the offset of each hash page.
    pub hash_pages: Vec<Vec<u64>>,
    /// For each region, the offset of its first extent.
    pub regions: Vec<u64>,
    /// Length of the archive in bytes.
    pub len: u64,
}

impl Layout {
    /// Computes the layout for an image with this head.
    #[must_use]
    pub fn of(head: &Head) -> Self {
        let mut len = (PREAMBLE_LEN + head.size_max()) as u64;
        let mut append = |bytes: u64| {
            let offset = len;
            len += bytes.next_multiple_of(PAGE_SIZE);
            offset
        };
        let mut hash_pages = Vec::new();
        for region in &head.regions {
            hash_pages.push((0..region.hash_pages.len()).map(|page| append(u64::from(region.page_len(page)) * 32)).collect());
        }
        let regions = head.regions.iter().map(|region| append(region.size_bytes())).collect();
        Self { hash_pages, regions, len }
    }
}
