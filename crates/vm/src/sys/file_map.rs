//! Maps the memfds of images as plain bytes.

use std::fs::File;
use std::io;
use std::ops::Deref;

use rustix::fs::SealFlags;

use crate::memfd;

/// A sealed memfd, mapped for reading.
pub(crate) struct SealedMap(memmap2::Mmap);

impl SealedMap {
    /// Maps `len` bytes at `offset` of an image layer's memfd. The memfd must be sealed against shrinking and writing.
    pub(crate) fn of(memfd: &File, offset: u64, len: usize) -> io::Result<Self> {
        memfd::seal_for_mapping(memfd)?;
        let seals = rustix::fs::fcntl_get_seals(memfd)?;
        if !seals.contains(SealFlags::SHRINK | SealFlags::WRITE) {
            return Err(io::Error::other("only a sealed memfd may be mapped for reading"));
        }

        // The mapping is private, since older kernels refuse even read-only shared mappings of a write-sealed file.
        // SAFETY: a mapped file must not change while it is borrowed as bytes, nor shrink (SIGBUS). The seals just read forbid
        // both, and seals cannot be removed.
        let map = unsafe { memmap2::MmapOptions::new().offset(offset).len(len).map_copy_read_only(memfd) }?;
        Ok(Self(map))
    }
}

impl Deref for SealedMap {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}
