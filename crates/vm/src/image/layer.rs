//! Layers: the memfds that hold the RAM of images.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use types::{Digest, EXTENT_LEN, EXTENT_SIZE, ExtentIndex, HashPage};

use crate::host_image::{Pages, Presence};
use crate::sys::file_map::SealedMap;

/// A memfd as large as its region. The region's extent map says which extents are read from this layer.
#[derive(Debug)]
pub struct Layer {
    pub(super) memfd: File,
    /// The same memfd, opened read-only when first needed.
    read_only: OnceLock<File>,
    /// Residency bitmap, if the layer's pages are read on demand.
    presence: Option<Arc<Presence>>,
    digests: Digests,
}

/// The known digests of a layer's extents.
#[derive(Debug)]
enum Digests {
    /// A machine wrote the layer. These are the extents that have been hashed so far.
    Hashed(Mutex<HashMap<u32, Digest>>),
    /// The layer holds an image from the store or from another node, which has these hash pages.
    Listed(Pages),
}

impl Layer {
    pub(crate) fn new(memfd: File) -> Self {
        Self { memfd, read_only: OnceLock::new(), presence: None, digests: Digests::Hashed(Mutex::default()) }
    }

    /// Creates a layer that was loaded from the store, with the hash pages of its region.
    pub(crate) fn loaded(memfd: File, pages: Pages) -> Self {
        Self { digests: Digests::Listed(pages), ..Self::new(memfd) }
    }

    /// Creates a layer whose pages are still being fetched from other hosts.
    pub(crate) fn arriving(memfd: File, presence: Arc<Presence>, pages: Pages) -> Self {
        Self { presence: Some(presence), ..Self::loaded(memfd, pages) }
    }

    /// Whether the layer is permanently and fully resident.
    pub(crate) fn is_whole(&self) -> bool {
        self.presence.as_ref().is_none_or(|presence| presence.is_settled())
    }

    /// Whether all of these extents are resident now.
    pub(crate) fn has_all(&self, extents: Range<u32>) -> bool {
        self.presence.as_ref().is_none_or(|presence| presence.has_all(extents))
    }

    /// Reads bytes that lie within one extent. Returns `false` if the extent is not fully resident.
    pub(super) fn read_at(&self, offset: u64, bytes: &mut [u8]) -> bool {
        let extent = ExtentIndex(u32::try_from(offset / EXTENT_SIZE).expect("at most 32 GiB"));
        self.while_resident(extent, || self.memfd.read_exact_at(bytes, offset)).unwrap_or(false)
    }

    /// Calls `read`, and returns whether the extent stayed resident throughout. Checking afterwards is not enough, since the
    /// extent may have been evicted and fetched again.
    fn while_resident(&self, extent: ExtentIndex, read: impl FnOnce() -> io::Result<()>) -> io::Result<bool> {
        let look = || (self.presence.as_ref().map(|presence| presence.evictions()), self.has_all(extent.0..extent.0 + 1));
        let before = look();
        if !before.1 {
            return Ok(false);
        }
        read()?;
        Ok(look() == before)
    }

    /// Reads an extent without allocating pages in the memfd. Returns `false` if the extent is not fully resident.
    pub(crate) fn read_extent(&self, extent: ExtentIndex, buffer: &mut [u8; EXTENT_LEN]) -> io::Result<bool> {
        self.while_resident(extent, || self.memfd.read_exact_at(buffer, extent.byte_offset()))
    }

    /// Returns a read-only file descriptor of the layer's memfd, to pass to workers.
    pub(crate) fn read_only(&self) -> io::Result<&File> {
        if let Some(file) = self.read_only.get() {
            return Ok(file);
        }
        // Reopen the memfd through `/proc/self/fd`, since it has no path of its own.
        let file = File::open(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&self.memfd)))?;
        Ok(self.read_only.get_or_init(|| file))
    }

    pub(crate) fn memfd(&self) -> &File {
        &self.memfd
    }

    /// Writes the digests of `extents` to `digests`. An extent is hashed at most once, for all images that share the layer.
    /// Returns `false` if a digest is still to be fetched.
    pub(super) fn digests(&self, extents: Range<u32>, digests: &mut [Digest]) -> io::Result<bool> {
        match &self.digests {
            Digests::Listed(pages) => {
                for (extent, digest) in extents.zip(digests) {
                    let (page, position) = HashPage::position(ExtentIndex(extent));
                    let Some(page) = pages[page].get() else { return Ok(false) };
                    *digest = page.extents()[position];
                }
            }
            Digests::Hashed(known) => {
                let mut known = known.lock();
                if !extents.clone().all(|extent| known.contains_key(&extent)) {
                    let map = SealedMap::of(&self.memfd, ExtentIndex(extents.start).byte_offset(), extents.len() * EXTENT_LEN)?;
                    for (extent, bytes) in extents.clone().zip(map.chunks_exact(EXTENT_LEN)) {
                        known.entry(extent).or_insert_with(|| store::extent_digest(bytes));
                    }
                }
                extents.zip(digests).for_each(|(extent, digest)| *digest = known[&extent]);
            }
        }
        Ok(true)
    }
}
