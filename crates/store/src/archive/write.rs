//! Produces the archive of a stored image as a stream.

use std::io::{self, Read};
use std::sync::Arc;

use types::{EXTENT_LEN, ExtentIndex, HashPage};

use super::{PREAMBLE_LEN, archive_bytes, encode_preamble};
use crate::{StoreError, StoredImage};

/// Number of extents that are requested at once if only an origin has them.
const READ_AHEAD: usize = 256;

/// The archive of a stored image. A read fails if an extent is lost.
#[derive(Debug)]
pub struct Export {
    image: Arc<StoredImage>,
    size_bytes: u64,
    /// The part of the archive that is being read.
    part: io::Cursor<Vec<u8>>,
    /// The hash pages that are still to be read.
    pages: std::vec::IntoIter<Arc<HashPage>>,
    /// The extents that hold data, each with the number of its region.
    extents: Vec<(usize, ExtentIndex)>,
    /// Index into `extents`.
    next_extent: usize,
}

impl Export {
    /// Starts an archive.
    ///
    /// # Errors
    /// If the image's manifest cannot be read.
    pub fn new(image: Arc<StoredImage>) -> Result<Self, StoreError> {
        let manifest = image.manifest()?;
        let frame = image.head().encode()?;
        let mut start = [encode_preamble(&frame), frame].concat();
        start.resize(PREAMBLE_LEN + image.head().size_max(), 0);
        let mut pages = Vec::new();
        let mut extents = Vec::new();
        for region in 0..manifest.head().regions.len() {
            pages.extend(manifest.pages(region).iter().filter(|page| page.data_count() > 0).cloned());
            extents.extend(manifest.data(region).map(|(extent, _)| (region, extent)));
        }
        let size_bytes = archive_bytes(&manifest);
        Ok(Self { image, size_bytes, part: io::Cursor::new(start), pages: pages.into_iter(), extents, next_extent: 0 })
    }

    /// Returns the archive's length in bytes.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Returns the next hash page or extent, or nothing at the end.
    fn next_part(&mut self) -> Result<Vec<u8>, StoreError> {
        if let Some(page) = self.pages.next() {
            let mut bytes = page.encode();
            bytes.resize(bytes.len().next_multiple_of(4096), 0);
            return Ok(bytes);
        }
        let rest = &self.extents[self.next_extent..];
        let Some(&(region, extent)) = rest.first() else { return Ok(Vec::new()) };
        if self.next_extent.is_multiple_of(READ_AHEAD) {
            // After a failure, reading the extent itself tries again and reports the cause.
            self.image.prefetch(rest.iter().copied().take(READ_AHEAD)).unwrap_or_default();
        }
        let bytes = self.image.read_extent(region, extent)?;
        self.next_extent += 1;
        Ok(bytes.unwrap_or_else(|| vec![0; EXTENT_LEN]))
    }
}

impl Read for Export {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.part.position() == self.part.get_ref().len() as u64 {
            self.part = io::Cursor::new(self.next_part().map_err(io::Error::other)?);
        }
        self.part.read(buffer)
    }
}
