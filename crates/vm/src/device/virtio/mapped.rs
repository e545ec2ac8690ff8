//! The pages of guest memory whose mappings the devices have changed. The host's kernel reports them as clean. But those that are
//! mapped from the disk cache differ from the machine's image, and those that the guest has freed need not be in it.

use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;

use types::{GuestAddress, PAGE_SIZE};

use crate::page_set::PageSet;
use crate::sys::guest_memory::{Ram, discard, map_file};

/// Maximum number of places at which the disk cache splits the mapping of guest memory. A process has at most 65,530 mappings,
/// and each takes about 200 bytes in the kernel.
const SPLITS_MAX: u64 = 16 << 10;
/// A read is copied unless its buffers have this many contiguous pages on average.
const RUN_PAGES_MIN: u64 = 2;

/// The mapped pages of one machine. Pages are numbered by their guest address.
#[derive(Debug, Default)]
pub(crate) struct MappedPages {
    /// The pages that were mapped from the disk cache since the last freeze.
    in_use: PageSet,
    /// The pages that were ever mapped from it. The cache stays beneath them when the guest frees them.
    ever_used: PageSet,
    /// The pages that the guest has reported as free. It may have written some of them since.
    pub(crate) freed: PageSet,
    /// The pages at which a mapping begins or ends. They remain when the guest frees the pages.
    splits: PageSet,
}

impl MappedPages {
    /// Whether a read into these runs of pages should be mapped.
    pub(super) fn accepts(&self, runs: &[Range<u64>]) -> bool {
        let (count, pages) = (runs.len() as u64, runs.iter().map(|run| run.end - run.start).sum::<u64>());
        count > 0 && pages >= count * RUN_PAGES_MIN && self.splits.len() + 2 * count <= SPLITS_MAX
    }

    /// Maps consecutive bytes of the cache, from `offset` on, into runs of pages. After an error, some may be mapped.
    pub(crate) fn map(&mut self, ram: &Ram, runs: &[Range<u64>], cache: BorrowedFd<'_>, mut offset: u64) -> io::Result<()> {
        for run in runs {
            let bytes = (run.end - run.start) * PAGE_SIZE;
            map_file(ram, GuestAddress(run.start * PAGE_SIZE), bytes, cache, offset)?;
            offset += bytes;
            self.in_use.insert(run.clone());
            self.ever_used.insert(run.clone());
            self.splits.remove(run.clone());
            self.splits.insert(run.start..run.start + 1);
            self.splits.insert(run.end..run.end + 1);
        }
        Ok(())
    }

    /// Returns the memory of pages that the guest has freed to the host. The guest writes them before it reads them again.
    pub(crate) fn free(&mut self, ram: &Ram, at: GuestAddress, len: u64) -> io::Result<()> {
        discard(ram, at, len)?;

        let pages = at.0 / PAGE_SIZE..(at.0 + len) / PAGE_SIZE;
        self.in_use.remove(pages.clone());
        self.freed.insert(pages);
        Ok(())
    }

    /// Forgets that pages are mapped from the disk cache, once a freeze has taken note of them.
    pub(crate) fn forget(&mut self, pages: Range<u64>) {
        self.in_use.remove(pages);
    }

    /// Whether the disk cache may be mapped beneath a page.
    pub(crate) fn was_mapped(&self, page: u64) -> bool {
        self.ever_used.contains(page)
    }

    /// Returns the mapped pages within a range, ascending and numbered from its start.
    pub(crate) fn within(&self, pages: &Range<u64>) -> Vec<Range<u64>> {
        self.in_use.ranges_within(pages.clone()).map(|run| run.start - pages.start..run.end - pages.start).collect()
    }
}

/// Returns the runs of pages that hold the first `bytes` bytes of these buffers, or `None` unless those are all whole pages.
pub(super) fn page_runs(buffers: impl Iterator<Item = (u64, u64)>, mut bytes: u64) -> Option<Vec<Range<u64>>> {
    let mut runs: Vec<Range<u64>> = Vec::new();
    for (address, len) in buffers {
        let len = len.min(bytes);
        if len == 0 {
            continue;
        }
        if !(address | len).is_multiple_of(PAGE_SIZE) {
            return None;
        }
        let pages = address / PAGE_SIZE..address.checked_add(len)? / PAGE_SIZE;
        match runs.last_mut() {
            Some(last) if last.end == pages.start => last.end = pages.end,
            _ => runs.push(pages),
        }
        bytes -= len;
    }
    (bytes == 0).then_some(runs)
}

#[cfg(test)]
mod tests;
