//! The disk of a running machine.

use std::ops::Range;
use std::sync::Arc;

use types::{DiskSize, EXTENT_LEN, EXTENT_SIZE, ExtentIndex};

use super::load::{Load, Loaded};
use super::scratch::{Scratch, Space};
use super::{Base, Disk, DiskError};

/// A disk that one machine reads and writes. Offsets and lengths are in bytes. After an error, a write may be partly done.
#[derive(Debug)]
pub struct Drive {
    disk: Disk,
    space: Arc<Space>,
    /// The machine's scratch file, created by its first write.
    scratch: Option<Arc<Scratch>>,
    /// Number of the disk's blocks that are in `scratch`.
    own_blocks: u64,
    /// The extent that was read last, since guests read an extent in several small requests.
    cached: Option<(ExtentIndex, Option<Vec<u8>>)>,
}

impl Drive {
    /// Creates a drive that starts with the content of `disk`.
    #[must_use]
    pub fn new(disk: Disk, space: Arc<Space>) -> Self {
        Self { disk, space, scratch: None, own_blocks: 0, cached: None }
    }

    /// Returns the current content. A clone of it is a snapshot, which later writes do not change.
    #[must_use]
    pub fn disk(&self) -> &Disk {
        &self.disk
    }

    /// Returns the bytes that count towards the machine's limit.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.own_blocks * EXTENT_SIZE
    }

    /// Fills `buffer` from the disk.
    ///
    /// # Errors
    /// If the range is outside the disk, or an extent cannot be read.
    pub fn read(&mut self, offset: u64, mut buffer: &mut [u8]) -> Result<(), DiskError> {
        for (extent, range) in self.pieces(offset, buffer.len() as u64)? {
            let (piece, rest) = buffer.split_at_mut(range.len());
            match self.content(extent)? {
                Some(bytes) => piece.copy_from_slice(&bytes[range]),
                None => piece.fill(0),
            }
            buffer = rest;
        }
        Ok(())
    }

    /// Writes to the disk.
    ///
    /// # Errors
    /// If the range is outside the disk, space is short, or the rest of a partly written extent cannot be read.
    pub fn write(&mut self, offset: u64, mut bytes: &[u8]) -> Result<(), DiskError> {
        for (extent, range) in self.pieces(offset, bytes.len() as u64)? {
            let (piece, rest) = bytes.split_at(range.len());
            self.write_piece(extent, range.start, piece)?;
            bytes = rest;
        }
        Ok(())
    }

    /// Writes zeros, which take no space in whole extents.
    ///
    /// # Errors
    /// As [`Drive::write`].
    pub fn write_zeros(&mut self, offset: u64, len: u64) -> Result<(), DiskError> {
        self.pieces(offset, len)?.try_for_each(|(extent, range)| self.zero_piece(extent, range))
    }

    /// Frees a range. Afterwards each of its bytes is either zero or unchanged.
    ///
    /// # Errors
    /// If the range is outside the disk, or a written extent cannot be read.
    pub fn discard(&mut self, offset: u64, len: u64) -> Result<(), DiskError> {
        for (extent, range) in self.pieces(offset, len)? {
            // Zeroing part of an extent that is shared would take space instead of freeing any.
            if range.len() == EXTENT_LEN || self.disk.exclusive_block(extent).is_some() {
                self.zero_piece(extent, range)?;
            }
        }
        Ok(())
    }

    /// Writes zeros to a range of whole extents, in a time that depends on its data rather than on its size.
    pub(super) fn clear(&mut self, bytes: &Range<u64>) -> Result<(), DiskError> {
        self.disk.data_extents(bytes).into_iter().try_for_each(|extent| self.replace(extent, &[]))
    }

    /// Appends zeros, so that the disk has this size.
    pub(super) fn extend(&mut self, size: DiskSize) {
        self.disk.extend(size);
    }

    /// Replaces the base with one that includes everything that was written, and frees the blocks.
    pub(super) fn rebase(&mut self, base: Arc<dyn Base>) {
        (self.disk, self.own_blocks) = (Disk::new(self.disk.size(), base), 0);
    }

    /// Frees the memory that only a busy disk needs.
    pub(super) fn drop_cache(&mut self) {
        self.cached = None;
    }

    /// Returns what to load before reading a range, if its first extent would be read from the base.
    pub(super) fn load_for(&self, offset: u64, len: u64) -> Option<Load> {
        let (first, _) = self.pieces(offset, len).ok()?.next()?;
        let end = u32::try_from((offset + len).div_ceil(EXTENT_SIZE)).ok()?;
        let is_known = self.disk.written(first).is_some() || self.cached.as_ref().is_some_and(|(cached, _)| *cached == first);
        (!is_known).then(|| Load::Extent(Arc::clone(self.disk.base()), first.0..end))
    }

    /// Keeps an extent for the next request, if it is this disk's current content.
    pub(super) fn keep(&mut self, Loaded { base, extent, content }: &Loaded) {
        if Arc::ptr_eq(base, self.disk.base()) && self.disk.written(*extent).is_none() {
            self.cached = Some((*extent, content.clone()));
        }
    }

    /// Splits a range of the disk into extents and the ranges within them.
    pub(super) fn pieces(
        &self,
        offset: u64,
        len: u64,
    ) -> Result<impl Iterator<Item = (ExtentIndex, Range<usize>)> + use<>, DiskError> {
        let end = offset.checked_add(len).filter(|end| *end <= self.disk.size().bytes()).ok_or(DiskError::Outside)?;
        let extents = if len == 0 { 0..0 } else { offset / EXTENT_SIZE..end.div_ceil(EXTENT_SIZE) };
        Ok(extents.map(move |extent| {
            let extent = ExtentIndex(u32::try_from(extent).expect("an extent of the disk"));
            let within = |at: u64| usize::try_from(at.saturating_sub(extent.byte_offset())).map_or(0, |at| at.min(EXTENT_LEN));
            (extent, within(offset)..within(end))
        }))
    }

    fn content(&mut self, extent: ExtentIndex) -> Result<Option<&[u8]>, DiskError> {
        if self.cached.as_ref().is_none_or(|(cached, _)| *cached != extent) {
            self.cached = Some((extent, self.disk.read_extent(extent)?));
        }
        Ok(self.cached.as_ref().and_then(|(_, bytes)| bytes.as_deref()))
    }

    fn write_piece(&mut self, extent: ExtentIndex, offset: usize, piece: &[u8]) -> Result<(), DiskError> {
        if let Some(block) = self.disk.exclusive_block(extent) {
            self.cached = None;
            return block.write(offset, piece);
        }
        if piece.len() == EXTENT_LEN {
            return self.replace(extent, piece);
        }
        let mut bytes = self.content(extent)?.map_or_else(|| vec![0; EXTENT_LEN], <[u8]>::to_vec);
        bytes[offset..offset + piece.len()].copy_from_slice(piece);
        self.replace(extent, &bytes)
    }

    fn zero_piece(&mut self, extent: ExtentIndex, range: Range<usize>) -> Result<(), DiskError> {
        let is_rest_zero = |bytes: &[u8]| store::is_zero(&bytes[..range.start]) && store::is_zero(&bytes[range.end..]);
        if range.len() == EXTENT_LEN || self.content(extent)?.is_none_or(is_rest_zero) {
            return self.replace(extent, &[]);
        }
        self.write_piece(extent, range.start, &vec![0; range.len()])
    }

    /// Gives an extent a new block with `bytes`, or no block if they are empty or all zeros.
    fn replace(&mut self, extent: ExtentIndex, bytes: &[u8]) -> Result<(), DiskError> {
        let block = self.disk.written(extent).and_then(Option::as_ref);
        let was_own = block.zip(self.scratch.as_ref()).is_some_and(|(block, scratch)| block.is_in(scratch));
        let block = if store::is_zero(bytes) {
            None
        } else {
            let is_over = |limit: &u64| !was_own && self.written_bytes() + EXTENT_SIZE > *limit;
            if let Some(limit_bytes) = self.space.settings.limit_bytes.filter(is_over) {
                return Err(DiskError::Limit { limit_bytes });
            }
            let scratch = match &self.scratch {
                Some(scratch) => scratch,
                None => self.scratch.insert(Scratch::create(&self.space)?),
            };
            Some(scratch.store(bytes)?)
        };
        self.own_blocks = self.own_blocks + u64::from(block.is_some()) - u64::from(was_own);
        self.cached = None;
        self.disk.set(extent, block);
        Ok(())
    }
}
