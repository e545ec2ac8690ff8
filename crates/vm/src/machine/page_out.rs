//! Paging out: moves memory that a machine has written to its page file, and maps the file copy-on-write in its place.
//!
//! The guest notices nothing. The host's kernel reads a page back when the guest touches it, and may drop it again as long as it
//! is clean. The file has the layout of RAM, with one region after the other.

use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;

use types::{EXTENT_PAGES, PAGE_SIZE};

use super::freeze::{FreezeError, Pause, step};
use super::{Backing, Machine};
use crate::cpu::Vcpu;
use crate::host::Host;
use crate::sys::copier::{self, CopyJob};
use crate::sys::pagemap::scan_private;

/// Maximum number of separate ranges of a region. Each one splits the mapping, and a process has at most 65,530 mappings.
const RANGES_MAX: usize = 4096;

/// For each region, the ranges of pages that were ever mapped from a page file: whole extents, ascending and not adjacent.
#[derive(Debug, Default)]
pub(super) struct PagedOut(Vec<Vec<Range<u64>>>);

impl Machine {
    fn private_pages(&self, host: &Host, region: usize) -> io::Result<Vec<Range<u64>>> {
        let (slot, mut pages) = (&self.memory.slots()[region].1, Vec::new());
        scan_private(&host.pagemap, slot.start(), slot.len() as u64, |range| pages.push(range))?;
        Ok(pages)
    }

    /// Pages out up to `extents_max` extents in which the machine has at least `pages_min` private pages. Returns the number of
    /// pages that this has freed. The machine is paused meanwhile, and no copier may be running.
    ///
    /// # Errors
    /// If the file cannot be written or mapped. The machine's memory has the same content as before.
    pub(crate) fn page_out(
        &mut self,
        host: &Host,
        file: BorrowedFd<'_>,
        mut extents_max: usize,
        pages_min: u64,
    ) -> Result<u64, FreezeError> {
        if matches!(self.backing, Backing::Own(_)) {
            return Ok(0);
        }
        let _pause = Pause::begin(self)?;
        self.paged_out.0.resize_with(self.memory.slots().len(), Vec::new);
        let (mut freed_pages, mut region_offset) = (0, 0);
        for region in 0..self.memory.slots().len() {
            let private = self.private_pages(host, region).map_err(step("reading the pagemap"))?;
            let known = &self.paged_out.0[region];
            let is_full = known.len() >= RANGES_MAX;
            let adds_no_range = |extent: &Range<u64>| {
                known
                    .get(known.partition_point(|range| range.end < extent.start))
                    .is_some_and(|range| range.start <= extent.end)
            };
            let mut chosen = pages_by_extent(&private);
            chosen.retain(|(extent, pages)| *pages >= pages_min && (!is_full || adds_no_range(extent)));
            chosen.truncate(extents_max);
            extents_max -= chosen.len();
            freed_pages += chosen.iter().map(|(_, pages)| pages).sum::<u64>();
            for pages in union(chosen.into_iter().map(|(extent, _)| extent).collect(), &[]) {
                self.move_to_file(region, pages, file, region_offset)?;
            }
            region_offset += self.memory.slots()[region].1.len() as u64;
        }

        // The node is short of memory, and cannot wait for the CPUs to find out that they are idle.
        for vcpu in self.frame.core.vcpus.iter().filter(|_| freed_pages > 0) {
            if let Vcpu::Soft(vcpu) = &mut *vcpu.lock() {
                vcpu.cpu().request_release_of_code();
            }
        }
        Ok(freed_pages)
    }

    fn move_to_file(&mut self, region: usize, pages: Range<u64>, file: BorrowedFd<'_>, offset: u64) -> Result<(), FreezeError> {
        let bytes = pages.start * PAGE_SIZE..pages.end * PAGE_SIZE;
        let (at, len) = (offset + bytes.start, usize::try_from(bytes.end - bytes.start).expect("64-bit host"));
        self.touch(region, pages.clone()).map_err(step("reading guest memory"))?;
        let job = CopyJob { from: self.memory.slot_address(region, bytes.start), len, to: file, at };
        copier::copy_in_place(&self.memory, &job).map_err(step("writing the page file"))?;
        // Record the range first: if mapping fails halfway, a freeze must still copy it.
        self.pending[region].insert(pages.clone());
        let known = &mut self.paged_out.0[region];
        *known = union(vec![pages], known);
        self.memory.slots_mut()[region].1.map_file_over(bytes, file, at).map_err(step("mapping the page file"))
    }
}

/// Returns the pages of each extent that overlaps `ranges`, with the number of them that are in `ranges`.
fn pages_by_extent(ranges: &[Range<u64>]) -> Vec<(Range<u64>, u64)> {
    let mut extents: Vec<(Range<u64>, u64)> = Vec::new();
    for range in ranges {
        for extent in range.start / EXTENT_PAGES..range.end.div_ceil(EXTENT_PAGES) {
            let pages = extent * EXTENT_PAGES..(extent + 1) * EXTENT_PAGES;
            let count = range.end.min(pages.end) - range.start.max(pages.start);
            match extents.last_mut() {
                Some((last, total)) if *last == pages => *total += count,
                _ => extents.push((pages, count)),
            }
        }
    }
    extents
}

/// Merges ranges, so that the result is ascending and none of its ranges touch.
fn union(mut ranges: Vec<Range<u64>>, more: &[Range<u64>]) -> Vec<Range<u64>> {
    ranges.extend_from_slice(more);
    ranges.sort_by_key(|range| range.start);
    ranges.dedup_by(|next, last| {
        let touches = next.start <= last.end;
        if touches {
            last.end = last.end.max(next.end);
        }
        touches
    });
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_counted_by_extent_and_ranges_are_merged() {
        assert_eq!(pages_by_extent(&[1..3, 14..33, 40..41]), [(0..16, 4), (16..32, 16), (32..48, 2)]);
        assert_eq!(union(vec![1..3, 20..21, 32..40, 50..51], &[16..32, 64..80]), [1..3, 16..40, 50..51, 64..80]);
    }
}
