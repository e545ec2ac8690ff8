//! Reads an archive from an untrusted stream into the store.

use std::io::{self, Read};
use std::sync::Arc;

use types::{Digest, EXTENT_LEN, HashPage, Head, Manifest};

use super::{ArchiveError, Layout, PREAMBLE_LEN, decode_preamble};
use crate::{Hold, StoredImage};

/// An archive whose head has been read and verified.
#[derive(Debug)]
pub struct Import<R> {
    stream: Stream<R>,
    digest: Digest,
    head: Head,
    layout: Layout,
}

#[derive(Debug)]
struct Stream<R> {
    reader: R,
    offset: u64,
    /// The archive's length, as far as it is known.
    expected_bytes: u64,
}

impl<R: Read> Import<R> {
    /// Reads the head, so that the caller can check it before anything is stored.
    ///
    /// # Errors
    /// If the stream fails or does not begin with a valid head.
    pub fn begin(reader: R) -> Result<Self, ArchiveError> {
        let mut stream = Stream { reader, offset: 0, expected_bytes: 0 };
        let mut page = [0; PREAMBLE_LEN];
        // Nothing shows that a file shorter than a preamble is a truncated image.
        stream.read_at(0, &mut page).map_err(|error| match error {
            ArchiveError::Truncated { .. } => ArchiveError::NotAnImage,
            other => other,
        })?;
        let (head_len, digest) = decode_preamble(&page)?;
        let mut frame = vec![0; head_len];
        stream.expected_bytes = (PREAMBLE_LEN + head_len) as u64;
        stream.read_at(PREAMBLE_LEN as u64, &mut frame)?;
        let head = Head::decode(&frame, digest)?;
        let layout = Layout::of(&head);
        stream.expected_bytes = layout.len;
        Ok(Self { stream, digest, head, layout })
    }

    /// Returns the image's digest.
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// Returns the head of the image's manifest.
    pub fn head(&self) -> &Head {
        &self.head
    }

    /// Reads only the hash pages.
    ///
    /// # Errors
    /// If the stream fails or the hash pages are invalid.
    pub fn into_manifest(mut self) -> Result<Manifest, ArchiveError> {
        self.read_manifest()
    }

    /// Reads and verifies the rest of the archive, and stores the blobs that the store lacks. The image has no name yet.
    ///
    /// # Errors
    /// If the stream fails, the archive is corrupt, or the store cannot be written.
    pub fn store(mut self, hold: Hold) -> Result<Arc<StoredImage>, ArchiveError> {
        let manifest = self.read_manifest()?;
        let image = StoredImage::create(hold, &manifest)?;
        let mut bytes = vec![0; EXTENT_LEN];
        for (region, start) in self.layout.regions.iter().enumerate() {
            for (extent, expected) in manifest.data(region) {
                self.stream.read_at(start + extent.byte_offset(), &mut bytes)?;
                let actual = Digest::of(&bytes);
                if actual != expected {
                    return Err(ArchiveError::Extent { region, extent, expected, actual });
                }
                // Reading removes a corrupt copy from the index, so that importing a backup repairs the image.
                image.hold().get(expected)?;
                image.hold().put(expected, &bytes)?;
            }
        }
        self.stream.read_at(self.layout.len, &mut [])?;
        match self.stream.read_at(self.layout.len, &mut [0]) {
            Ok(()) => Err(ArchiveError::TooLong { expected_bytes: self.layout.len }),
            Err(ArchiveError::Truncated { .. }) => Ok(image),
            Err(error) => Err(error),
        }
    }

    fn read_manifest(&mut self) -> Result<Manifest, ArchiveError> {
        let mut all = Vec::new();
        for (number, (region, offsets)) in self.head.regions.iter().zip(&self.layout.hash_pages).enumerate() {
            let mut pages = Vec::new();
            for (page, (offset, expected)) in offsets.iter().zip(&region.hash_pages).enumerate() {
                let count = region.page_len(page);
                let mut bytes = vec![0; count as usize * 32];
                self.stream.read_at(*offset, &mut bytes)?;
                let decoded = HashPage::decode(&bytes, count, *expected);
                let decoded = decoded.map_err(|source| ArchiveError::HashPage { region: number, page, source })?;
                pages.push(if decoded.data_count() == 0 { HashPage::zeros(count) } else { decoded });
            }
            all.push(pages);
        }
        Ok(Manifest::new(self.head.clone(), all)?)
    }
}

impl<R: Read> Stream<R> {
    /// Skips to `offset`, which must not lie before the current offset, and fills `buffer`.
    fn read_at(&mut self, offset: u64, buffer: &mut [u8]) -> Result<(), ArchiveError> {
        let end = offset + buffer.len() as u64;
        let failed = |source| ArchiveError::Read { offset, source };
        self.offset += io::copy(&mut self.reader.by_ref().take(offset - self.offset), &mut io::sink()).map_err(failed)?;
        if self.offset == offset {
            self.offset += io::copy(&mut self.reader.by_ref().take(end - offset), &mut &mut *buffer).map_err(failed)?;
        }
        if self.offset == end {
            return Ok(());
        }
        Err(ArchiveError::Truncated { expected_bytes: self.expected_bytes, actual_bytes: self.offset })
    }
}
