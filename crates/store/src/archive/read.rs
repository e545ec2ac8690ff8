//! Reads an archive from an untrusted stream into the store.

use std::io::{self, Read};
use std::sync::Arc;

use types::{Digest, EXTENT_LEN, EXTENT_SIZE, HashPage, Head, Manifest};

use super::{
    ArchiveError, Layout, PREAMBLE_LEN, VERSION_FULL, archive_bytes, decode_preamble, extents_offset, is_zero_page,
    padded_page_bytes,
};
use crate::{Hold, StoredImage};

/// An archive whose head has been read and verified.
#[derive(Debug)]
pub struct Import<R> {
    stream: Stream<R>,
    digest: Digest,
    head: Head,
    /// `None` if the archive omits the zeros.
    layout: Option<Layout>,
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
        let (version, head_len, digest) = decode_preamble(&page)?;
        let mut frame = vec![0; head_len];
        stream.expected_bytes = (PREAMBLE_LEN + head_len) as u64;
        stream.read_at(PREAMBLE_LEN as u64, &mut frame)?;
        let head = Head::decode(&frame, digest)?;
        let layout = (version == VERSION_FULL).then(|| Layout::of(&head));
        stream.expected_bytes = layout.as_ref().map_or_else(|| extents_offset(&head), |layout| layout.len);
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
        let image = self.store_part(hold)?;
        let len = self.stream.expected_bytes;
        match self.stream.read_at(len, &mut [0]) {
            Ok(()) => Err(ArchiveError::TooLong { expected_bytes: len }),
            Err(ArchiveError::Truncated { .. }) => Ok(image),
            Err(error) => Err(error),
        }
    }

    /// Like [`Self::store`], for an archive that is followed by another one.
    ///
    /// # Errors
    /// As [`Self::store`].
    pub fn store_part(&mut self, hold: Hold) -> Result<Arc<StoredImage>, ArchiveError> {
        let manifest = self.read_manifest()?;
        let image = StoredImage::create(hold, &manifest)?;
        let mut bytes = vec![0; EXTENT_LEN];
        let len = self.layout.as_ref().map_or_else(|| archive_bytes(&manifest), |layout| layout.len);
        self.stream.expected_bytes = len;
        let mut next_offset = extents_offset(&self.head);
        for region in 0..self.head.regions.len() {
            for (extent, expected) in manifest.data(region) {
                let offset = self.layout.as_ref().map_or(next_offset, |layout| layout.regions[region] + extent.byte_offset());
                self.stream.read_at(offset, &mut bytes)?;
                next_offset += EXTENT_SIZE;
                let actual = Digest::of(&bytes);
                if actual != expected {
                    return Err(ArchiveError::Extent { region, extent, expected, actual });
                }
                // Reading removes a corrupt copy from the index, so that importing a backup repairs the image.
                image.hold().get(expected)?;
                image.hold().put(expected, &bytes)?;
            }
        }
        self.stream.read_at(len, &mut [])?;
        Ok(image)
    }

    fn read_manifest(&mut self) -> Result<Manifest, ArchiveError> {
        let mut all = Vec::new();
        let mut offset = (PREAMBLE_LEN + self.head.size_max()) as u64;
        for (number, region) in self.head.regions.iter().enumerate() {
            let mut pages = Vec::new();
            for (page, expected) in region.hash_pages.iter().enumerate() {
                let count = region.page_len(page);
                if self.layout.is_none() && is_zero_page(region, page) {
                    pages.push(HashPage::zeros(count));
                    continue;
                }
                let mut bytes = vec![0; count as usize * 32];
                self.stream.read_at(offset, &mut bytes)?;
                offset += padded_page_bytes(region, page);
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
