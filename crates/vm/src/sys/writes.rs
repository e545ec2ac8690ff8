//! Tracks writes to guest memory that do not come from the machine's vCPUs. The software CPU must be notified of them to
//! invalidate its decoded instructions; hardware detects them by itself.

use std::sync::Arc;

use types::GuestAddress;
use vm_memory::bitmap::{Bitmap, BitmapSlice, NewBitmap, WithBitmapSlice};
use x86::Memory;

/// Receives a notification from `vm-memory` after each write to a region.
#[derive(Clone, Debug, Default)]
pub(crate) struct Writes {
    listener: Option<Arc<Memory>>,
    start: u64,
}

/// Like [`Writes`], for a slice of the region.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WritesFrom<'a> {
    listener: Option<&'a Memory>,
    start: u64,
}

impl Writes {
    /// Creates the tracker for a region that begins at `start`.
    pub(super) fn to(listener: Option<Arc<Memory>>, start: GuestAddress) -> Self {
        Self { listener, start: start.0 }
    }
}

impl<'a> WithBitmapSlice<'a> for Writes {
    type S = WritesFrom<'a>;
}

impl Bitmap for Writes {
    fn mark_dirty(&self, offset: usize, len: usize) {
        self.slice_at(0).mark_dirty(offset, len);
    }

    fn dirty_at(&self, _: usize) -> bool {
        false
    }

    fn slice_at(&self, offset: usize) -> WritesFrom<'_> {
        WritesFrom { listener: self.listener.as_deref(), start: self.start + offset as u64 }
    }
}

impl NewBitmap for Writes {
    fn with_len(_: usize) -> Self {
        Self::default()
    }
}

impl WritesFrom<'_> {
    /// Tells the software CPU which part of the root disk a range of guest memory is read from.
    pub(crate) fn note_disk_read(&self, at: u64, length: u64, disk_offset: u64) {
        if let Some(listener) = self.listener {
            listener.note_disk_read(at, length, disk_offset);
        }
    }
}

impl<'a> WithBitmapSlice<'_> for WritesFrom<'a> {
    type S = WritesFrom<'a>;
}

impl BitmapSlice for WritesFrom<'_> {}

impl<'a> Bitmap for WritesFrom<'a> {
    fn mark_dirty(&self, offset: usize, len: usize) {
        if let Some(listener) = self.listener {
            listener.wrote(self.start + offset as u64, len as u64);
        }
    }

    fn dirty_at(&self, _: usize) -> bool {
        false
    }

    fn slice_at(&self, offset: usize) -> WritesFrom<'a> {
        WritesFrom { listener: self.listener, start: self.start + offset as u64 }
    }
}
