//! Layers: the memfds that hold the RAM of images.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use types::{Digest, EXTENT_LEN, EXTENT_SIZE, ExtentIndex, HashPage};

use super::hashing::hash_extents;
use crate::host_image::{Pages, Presence};
use crate::huge_pages::{HugePages, Parts};
use crate::memfd;

/// A memfd as large as its region. The region's extent map says which extents are read from this layer.
#[derive(Debug)]
pub struct Layer {
    memfd: File,
    /// The same memfd, opened read-only when first needed.
    read_only: OnceLock<File>,
    /// Residency bitmap, if the layer's pages are read on demand.
    presence: Option<Arc<Presence>>,
    /// Whether a freeze is still writing the layer, or has failed to.
    is_pending: AtomicBool,
    /// The memory of the layer, once it is whole.
    size_bytes: OnceLock<u64>,
    digests: Digests,
    huge_pages: HugePages,
}

/// The known digests of a layer's extents.
#[derive(Debug)]
enum Digests {
    /// A machine wrote the layer. These are the extents that have been hashed so far.
    Hashed(Mutex<HashMap<ExtentIndex, Digest>>),
    /// The layer holds an image from the store or from another node, which has these hash pages.
    Listed(Pages),
}

impl Layer {
    pub(crate) fn new(memfd: File) -> Self {
        Self {
            memfd,
            read_only: OnceLock::new(),
            presence: None,
            is_pending: AtomicBool::new(false),
            size_bytes: OnceLock::new(),
            digests: Digests::Hashed(Mutex::default()),
            huge_pages: HugePages::default(),
        }
    }

    /// Creates the layer of a freeze. Its extents count as absent until [`Layer::mark_complete`].
    pub(super) fn pending(memfd: File) -> Self {
        Self { is_pending: AtomicBool::new(true), ..Self::new(memfd) }
    }

    /// Creates a layer that was loaded from the store, with the hash pages of its region.
    pub(crate) fn loaded(memfd: File, pages: Pages) -> Self {
        Self { digests: Digests::Listed(pages), ..Self::new(memfd) }
    }

    /// Creates a layer whose pages are still being fetched from other hosts.
    pub(crate) fn arriving(memfd: File, presence: Arc<Presence>, pages: Pages) -> Self {
        Self { presence: Some(presence), ..Self::loaded(memfd, pages) }
    }

    pub(super) fn mark_complete(&self) {
        self.is_pending.store(false, Ordering::Release);
    }

    /// Whether the layer belongs to a host image that has not settled.
    pub(crate) fn is_arriving(&self) -> bool {
        self.presence.as_ref().is_some_and(|presence| !presence.is_settled())
    }

    /// Whether the layer is permanently and fully resident.
    pub(crate) fn is_whole(&self) -> bool {
        !self.is_arriving() && !self.is_pending.load(Ordering::Acquire)
    }

    /// Whether all of these extents are resident now.
    pub(crate) fn has_all(&self, extents: Range<u32>) -> bool {
        !self.is_pending.load(Ordering::Acquire) && self.presence.as_ref().is_none_or(|presence| presence.has_all(extents))
    }

    /// Bytes of memory that the layer uses.
    pub(crate) fn size_bytes(&self) -> u64 {
        // `fstat` does not fail on an open memfd.
        let measure = || memfd::stored_bytes(&self.memfd).unwrap_or(0);
        if self.is_whole() { *self.size_bytes.get_or_init(measure) } else { measure() }
    }

    /// Counts a child that maps the layer, so that a much used one gets [huge pages](crate::huge_pages).
    pub(crate) fn note_child(&self) {
        if self.is_whole() {
            self.huge_pages.note_child(&self.memfd, self.size_bytes(), Parts::WithoutHoles);
        }
    }

    /// Reads bytes that lie within one extent, without allocating pages in the memfd. Returns `false` unless the extent was fully
    /// resident throughout. Checking afterwards is not enough, since it may have been evicted and fetched again.
    pub(super) fn read_at(&self, offset: u64, bytes: &mut [u8]) -> io::Result<bool> {
        let extent = u32::try_from(offset / EXTENT_SIZE).expect("at most 32 GiB");
        let evictions = || self.presence.as_ref().map(|presence| presence.evictions());
        let evictions_before = evictions();
        if !self.has_all(extent..extent + 1) {
            return Ok(false);
        }

        self.memfd.read_exact_at(bytes, offset)?;
        Ok(evictions() == evictions_before && self.has_all(extent..extent + 1))
    }

    /// Reads an extent, as [`Layer::read_at`] does.
    pub(crate) fn read_extent(&self, extent: ExtentIndex, buffer: &mut [u8; EXTENT_LEN]) -> io::Result<bool> {
        self.read_at(extent.byte_offset(), buffer)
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

    /// Writes the digests of `extents` to their places in `digests`, which has one for each extent of the region. An extent is
    /// hashed at most once, for all images that share the layer. Returns `false` if a digest is still to be fetched.
    pub(super) fn digests(&self, extents: &[ExtentIndex], digests: &mut [Digest]) -> io::Result<bool> {
        match &self.digests {
            Digests::Listed(pages) => {
                for extent in extents {
                    let (page, position) = HashPage::position(*extent);
                    let Some(page) = pages[page].get() else { return Ok(false) };
                    digests[extent.0 as usize] = page.extents()[position];
                }
            }
            Digests::Hashed(known) => {
                let mut known = known.lock();
                let unknown: Vec<ExtentIndex> = extents.iter().copied().filter(|extent| !known.contains_key(extent)).collect();
                let hashed = hash_extents(&unknown, &|extent, buffer| self.read_extent(extent, buffer))?;
                known.extend(unknown.into_iter().zip(hashed));

                for extent in extents {
                    digests[extent.0 as usize] = known[extent];
                }
            }
        }
        Ok(true)
    }
}
