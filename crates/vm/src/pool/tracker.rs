//! The node's handle of the userfaultfd that each worker creates with its shell. Through it the node has the kernel track writes
//! to loose pages, and [places](super::placer) pages into a child.

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use types::{EXTENT_SIZE, ExtentIndex, HostAddress};

use crate::class::Class;
use crate::page_set::{PageSet, pages_of};
use crate::sys::uffd::{Mode, Watch};

/// A worker's userfaultfd. Nothing is registered with it until the machine has loose pages or starts early.
#[derive(Debug)]
pub(super) struct Tracker {
    pub(super) watch: Watch,
    /// The address in the worker and the size in bytes of each region.
    regions: Vec<(HostAddress, u64)>,
    /// For each region, the extents that still get the loose pages of the image that the machine was forked from. Locked while
    /// such pages are placed.
    lazy: Mutex<Vec<PageSet>>,
    /// For each region, the pages whose faults the node has served, and that are not known to have changed since.
    faulted: Mutex<Vec<PageSet>>,
    is_tracking: AtomicBool,
}

impl Tracker {
    /// Returns `None` if `starts` does not have the address of each region.
    pub(super) fn new(watch: Watch, class: Class, starts: &[u64]) -> Option<Self> {
        let sizes = class.regions().into_iter().map(|(_, bytes)| bytes);
        let starts: Vec<HostAddress> =
            starts.iter().map(|start| usize::try_from(*start).ok().map(HostAddress)).collect::<Option<_>>()?;
        (starts.len() == sizes.len()).then(|| Self {
            watch,
            lazy: Mutex::new(vec![PageSet::default(); starts.len()]),
            faulted: Mutex::new(vec![PageSet::default(); starts.len()]),
            regions: starts.into_iter().zip(sizes).collect(),
            is_tracking: AtomicBool::new(false),
        })
    }

    /// Whether writes to some of the machine's memory are tracked.
    pub(super) fn is_tracking(&self) -> bool {
        self.is_tracking.load(Ordering::Acquire)
    }

    /// Records extents that the worker registers for loose pages when it maps its image.
    pub(super) fn add_lazy(&self, region: usize, extents: &Range<u32>) {
        self.lazy.lock()[region].insert(pages_of(extents));
        self.is_tracking.store(true, Ordering::Release);
    }

    /// Records that the worker has mapped a newer file over these extents, which must no longer get the old loose pages.
    pub(super) fn remove_lazy(&self, region: usize, extents: &Range<u32>) {
        self.lazy.lock()[region].remove(pages_of(extents));
    }

    pub(super) fn lock_lazy(&self) -> MutexGuard<'_, Vec<PageSet>> {
        self.lazy.lock()
    }

    pub(super) fn lock_faulted(&self) -> MutexGuard<'_, Vec<PageSet>> {
        self.faulted.lock()
    }

    /// Has the kernel track writes to these extents from the next freeze on.
    pub(super) fn track_writes(&self, region: usize, extents: &Range<u32>) -> io::Result<()> {
        // Lazy extents are tracked already, except where the worker has mapped another file, such as its disk cache. Registering
        // those places would let old loose pages be placed there.
        let mut pages = PageSet::default();
        pages.insert(pages_of(extents));
        for lazy in self.lazy.lock()[region].ranges_within(pages_of(extents)) {
            pages.remove(lazy);
        }

        self.is_tracking.store(true, Ordering::Release);
        for pages in pages.ranges() {
            let start = self.address(region, pages.start * types::PAGE_SIZE);
            self.watch.register_at(start, usize_of((pages.end - pages.start) * types::PAGE_SIZE), Mode::Writes)?;
        }
        Ok(())
    }

    /// Returns the address in the worker of an offset in a region.
    pub(super) fn address(&self, region: usize, offset: u64) -> HostAddress {
        HostAddress(self.regions[region].0.0 + usize_of(offset))
    }

    /// Records a page fault at an address in the worker, and returns its region and extent.
    pub(super) fn record_fault(&self, address: HostAddress) -> Option<(u8, ExtentIndex)> {
        let (region, offset) = (0u8..).zip(&self.regions).find_map(|(region, (start, bytes))| {
            let offset = address.0.checked_sub(start.0).map(|offset| offset as u64).filter(|offset| offset < bytes)?;
            Some((region, offset))
        })?;

        let page = offset / types::PAGE_SIZE;
        self.faulted.lock()[usize::from(region)].insert(page..page + 1);
        Some((region, ExtentIndex(u32::try_from(offset / EXTENT_SIZE).ok()?)))
    }
}

fn usize_of(bytes: u64) -> usize {
    usize::try_from(bytes).expect("64-bit host")
}
