//! Finds the pages that a machine has changed since its last image.
//!
//! A page may differ from the last image if it is
//! - private and not write-protected, according to the pagemap. A [rebase](super::rebase) makes pages shared again, and a freeze
//!   protects those that stay private because they become loose;
//! - mapped from the disk cache; or
//! - *pending*: paged out, or found by a freeze that the node has not confirmed. So a failed freeze forgets nothing.

use std::io;
use std::ops::Range;

use types::extents::ZERO_RUN_EXTENTS;
use types::{EXTENT_PAGES, GuestAddress, HostAddress, PAGE_SIZE, RegionKind};

use super::Machine;
use super::freeze::CopyOrder;
use crate::host::Host;
use crate::image::changes::Changes;
use crate::page_set::{PageSet, coarsen};
use crate::sys::pagemap;

/// Maximum number of ranges of a region that are scanned again to protect their pages.
const PROTECTED_RANGES_MAX: usize = 256;

impl Machine {
    /// Returns the changes of a region for a freeze. They stay pending until [`Machine::confirm_freeze`]. The machine must be
    /// paused.
    pub(super) fn take_changes(&mut self, host: &Host, region: usize, order: CopyOrder<'_>) -> io::Result<Changes> {
        let all = self.pages_of_region(region);
        let mut written = self.written_pages(host, region, all.clone())?;
        self.free_unchanged(region, &mut written, order.arriving.get(region).map_or(&[], Vec::as_slice))?;
        let freed = self.freed_pages(region, all.clone()).into_iter().filter_map(long_extent_range).collect();

        // Record the pages before their other traces are removed.
        self.pending[region] = written.clone();
        if planted!(FailedFreezeForgetsPages) {
            self.pending[region].remove(crate::SPARED_PAGES..all.end);
        }
        self.mapped.lock().forget(self.guest_pages(region, &all));
        if order.is_tracked {
            for pages in coarsen(written.ranges(), PROTECTED_RANGES_MAX) {
                let (start, bytes) = self.host_range(region, &pages);
                pagemap::protect_written(&host.pagemap, start, bytes)?;
            }
        }
        Ok(Changes { written, freed })
    }

    /// Records that later freezes build on the image of the last one.
    pub(crate) fn confirm_freeze(&mut self) {
        self.pending.fill(PageSet::default());
    }

    /// Returns those of `pages` that may differ from the last image, and no longer counts them as free. Call this before they
    /// lose that state.
    pub(super) fn written_pages(&self, host: &Host, region: usize, pages: Range<u64>) -> io::Result<PageSet> {
        let written = self.find_written(host, region, pages)?;

        let mut mapped = self.mapped.lock();
        for pages in written.ranges().filter(|_| !planted!(WrittenPagesStayFree)) {
            mapped.freed.remove(self.guest_pages(region, &pages));
        }
        Ok(written)
    }

    /// Returns the number of `pages` whose content in the last image the machine no longer needs. The machine may be running.
    pub(crate) fn count_unused(&self, host: &Host, region: usize, pages: Range<u64>) -> io::Result<u64> {
        let mut unused = self.find_written(host, region, pages.clone())?;
        for freed in self.freed_pages(region, pages) {
            unused.insert(freed);
        }
        Ok(unused.len())
    }

    fn find_written(&self, host: &Host, region: usize, pages: Range<u64>) -> io::Result<PageSet> {
        let mut written = PageSet::default();
        let (start, bytes) = self.host_range(region, &pages);
        pagemap::scan_written(&host.pagemap, start, bytes, |found| {
            written.insert(pages.start + found.start..pages.start + found.end);
        })?;

        for found in self.mapped.lock().within(&self.guest_pages(region, &pages)) {
            written.insert(pages.start + found.start..pages.start + found.end);
        }
        for found in self.pending[region].ranges_within(pages) {
            written.insert(found);
        }
        Ok(written)
    }

    /// Returns those of `pages` that the guest has reported as free. This is exact only after [`Machine::written_pages`].
    pub(super) fn freed_pages(&self, region: usize, pages: Range<u64>) -> Vec<Range<u64>> {
        let first = self.guest_pages(region, &(0..0)).start;
        let mapped = self.mapped.lock();
        mapped
            .freed
            .ranges_within(self.guest_pages(region, &pages))
            .map(|freed| freed.start - first..freed.end - first)
            .collect()
    }

    /// Returns all pages of a region, numbered from its start.
    pub(super) fn pages_of_region(&self, region: usize) -> Range<u64> {
        0..self.memory.slots()[region].1.len() as u64 / PAGE_SIZE
    }

    /// Returns the guest address of a page of a region.
    pub(super) fn guest_address(&self, region: usize, page: u64) -> GuestAddress {
        let RegionKind::Ram(start) = self.memory.slots()[region].0 else { unreachable!("only RAM is mapped") };
        GuestAddress(start.0 + page * PAGE_SIZE)
    }

    /// Numbers pages of a region by their guest address.
    pub(super) fn guest_pages(&self, region: usize, pages: &Range<u64>) -> Range<u64> {
        let first = self.guest_address(region, 0).0 / PAGE_SIZE;
        first + pages.start..first + pages.end
    }

    /// Returns the host address and the size in bytes of pages of a region.
    pub(super) fn host_range(&self, region: usize, pages: &Range<u64>) -> (HostAddress, u64) {
        (self.memory.slot_address(region, pages.start * PAGE_SIZE), (pages.end - pages.start) * PAGE_SIZE)
    }

    /// Reads a word of each page. A userfaultfd of the software CPU does not report the kernel's accesses, so pages that may be
    /// absent must be touched before they are passed to a system call.
    pub(super) fn touch(&self, region: usize, pages: Range<u64>) -> io::Result<()> {
        for page in pages {
            self.memory.load_u64(self.guest_address(region, page)).map_err(io::Error::other)?;
        }
        Ok(())
    }
}

/// Returns the whole extents within `pages`, if they are enough for a zero run.
fn long_extent_range(pages: Range<u64>) -> Option<Range<u32>> {
    let start = u32::try_from(pages.start.div_ceil(EXTENT_PAGES)).ok()?;
    let end = u32::try_from(pages.end / EXTENT_PAGES).ok()?;
    (end >= start + ZERO_RUN_EXTENTS).then_some(start..end)
}
