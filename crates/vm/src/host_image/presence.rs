//! Records which pages of a region are resident: those that the pager has placed in its memfd. Any thread may read it; only the
//! pager writes.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32, AtomicU64, Ordering};

use types::ExtentIndex;

/// Bit mask of all pages of an extent.
const WHOLE: u16 = u16::MAX;

/// The resident pages of a region.
#[derive(Debug)]
pub(crate) struct Presence {
    /// One mask per extent, in which a set bit marks a resident page.
    extents: Box<[AtomicU16]>,
    whole: AtomicU32,
    pages: AtomicU64,
    /// Number of evicted extents.
    evictions: AtomicU64,
    is_settled: AtomicBool,
}

impl Presence {
    /// Creates the record for a region of `extents` extents with no resident page.
    pub(crate) fn none(extents: u32) -> Self {
        let extents = (0..extents).map(|_| AtomicU16::new(0)).collect();
        Self {
            extents,
            whole: AtomicU32::new(0),
            pages: AtomicU64::new(0),
            evictions: AtomicU64::new(0),
            is_settled: AtomicBool::new(false),
        }
    }

    /// Returns a mask with a bit set for each resident page of an extent.
    pub(crate) fn pages(&self, extent: ExtentIndex) -> u16 {
        self.extents[extent.0 as usize].load(Ordering::Acquire)
    }

    /// Whether an extent is fully resident.
    pub(crate) fn has(&self, extent: ExtentIndex) -> bool {
        self.pages(extent) == WHOLE
    }

    /// Whether all of these extents are fully resident.
    pub(crate) fn has_all(&self, extents: Range<u32>) -> bool {
        extents.map(ExtentIndex).all(|extent| self.has(extent))
    }

    /// Number of evictions. If it is unchanged across a read, the data was resident throughout the read.
    pub(crate) fn evictions(&self) -> u64 {
        self.evictions.load(Ordering::Acquire)
    }

    /// Number of fully resident extents.
    pub(crate) fn whole_count(&self) -> u32 {
        self.whole.load(Ordering::Relaxed)
    }

    /// Number of resident pages.
    pub(crate) fn page_count(&self) -> u64 {
        self.pages.load(Ordering::Acquire)
    }

    /// Whether all pages are permanently resident.
    pub(crate) fn is_settled(&self) -> bool {
        self.is_settled.load(Ordering::Acquire)
    }

    /// Marks pages of an extent as resident.
    pub(super) fn add(&self, extent: ExtentIndex, pages: u16) {
        let before = self.extents[extent.0 as usize].fetch_or(pages, Ordering::AcqRel);
        self.pages.fetch_add(u64::from((pages & !before).count_ones()), Ordering::AcqRel);
        if before != WHOLE && before | pages == WHOLE {
            self.whole.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Marks pages of an extent as absent, just before they are freed.
    pub(super) fn remove(&self, extent: ExtentIndex, pages: u16) {
        self.evictions.fetch_add(1, Ordering::AcqRel);
        let before = self.extents[extent.0 as usize].fetch_and(!pages, Ordering::AcqRel);
        self.pages.fetch_sub(u64::from((before & pages).count_ones()), Ordering::AcqRel);
        if before == WHOLE {
            self.whole.fetch_sub(1, Ordering::Relaxed);
        }
    }

    pub(super) fn settle(&self) {
        self.is_settled.store(true, Ordering::Release);
    }
}
