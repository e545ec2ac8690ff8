//! Produces the archive of a stored image as a stream.

use std::io::{self, Read};
use std::sync::Arc;

use types::{EXTENT_LEN, ExtentIndex, Manifest};

use super::{Layout, PREAMBLE_LEN, encode_preamble};
use crate::{StoreError, StoredImage};

/// Number of extents that are requested at once if only an origin has them.
const READ_AHEAD: u32 = 256;

/// The archive of a stored image. A read fails if an extent is lost.
#[derive(Debug)]
pub struct Export {
    image: Arc<StoredImage>,
    manifest: Manifest,
    layout: Layout,
    /// The part of the archive that is being read.
    part: io::Cursor<Vec<u8>>,
    next: Next,
}

#[derive(Clone, Copy, Debug)]
enum Next {
    HashPage { region: usize, page: usize },
    Extent { region: usize, extent: u32 },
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
        let layout = Layout::of(image.head());
        Ok(Self { image, manifest, layout, part: io::Cursor::new(start), next: Next::HashPage { region: 0, page: 0 } })
    }

    /// Returns the archive's length in bytes.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.layout.len
    }

    /// Returns the next hash page or extent, or nothing at the end.
    fn next_part(&mut self) -> Result<Vec<u8>, StoreError> {
        let regions = &self.manifest.head().regions;
        match self.next {
            Next::HashPage { region, page } => {
                let mut bytes = self.manifest.pages(region)[page].encode();
                bytes.resize(bytes.len().next_multiple_of(4096), 0);
                self.next = match (page + 1 < regions[region].hash_pages.len(), region + 1 < regions.len()) {
                    (true, _) => Next::HashPage { region, page: page + 1 },
                    (false, true) => Next::HashPage { region: region + 1, page: 0 },
                    (false, false) => Next::Extent { region: 0, extent: 0 },
                };
                Ok(bytes)
            }
            Next::Extent { region, extent } => {
                let Some(count) = regions.get(region).map(|region| region.map.extent_count()) else { return Ok(Vec::new()) };
                if extent.is_multiple_of(READ_AHEAD) {
                    // After a failure, reading the extent itself tries again and reports the cause.
                    let ahead = (extent..count.min(extent + READ_AHEAD)).map(|extent| (region, ExtentIndex(extent)));
                    self.image.prefetch(ahead).unwrap_or_default();
                }
                let bytes = self.image.read_extent(region, ExtentIndex(extent))?;
                self.next = match extent + 1 {
                    next if next < count => Next::Extent { region, extent: next },
                    _ => Next::Extent { region: region + 1, extent: 0 },
                };
                Ok(bytes.unwrap_or_else(|| vec![0; EXTENT_LEN]))
            }
        }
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
