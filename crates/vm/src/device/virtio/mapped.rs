//! The pages of guest memory that are mapped from the disk cache. The host's kernel reports them as clean, but they differ from
//! the machine's image, so a branch must copy them.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;

use types::{GuestAddress, PAGE_SIZE};

use crate::sys::guest_memory::{Ram, map_file};

/// Maximum number of places at which the disk cache splits the mapping of guest memory. A process has at most 65,530 mappings,
/// and each takes about 200 bytes in the kernel.
const SPLITS_MAX: u64 = 16 << 10;
/// A read is copied unless its buffers have this many contiguous pages on average.
const RUN_PAGES_MIN: u64 = 2;

/// The mapped pages of one machine. Pages are numbered by their guest address.
#[derive(Debug, Default)]
pub(crate) struct MappedPages {
    in_use: PageSet,
    /// The pages at which a mapping begins or ends. They remain when the guest frees the pages.
    splits: PageSet,
}

impl MappedPages {
    /// Whether a read into these runs of pages should be mapped.
    pub(super) fn accepts(&self, runs: &[Range<u64>]) -> bool {
        let (count, pages) = (runs.len() as u64, runs.iter().map(|run| run.end - run.start).sum::<u64>());
        count > 0 && pages >= count * RUN_PAGES_MIN && self.splits.len + 2 * count <= SPLITS_MAX
    }

    /// Maps consecutive bytes of the cache, from `offset` on, into runs of pages. After an error, some may be mapped.
    pub(super) fn map(&mut self, ram: &Ram, runs: &[Range<u64>], cache: BorrowedFd<'_>, mut offset: u64) -> io::Result<()> {
        for run in runs {
            let bytes = (run.end - run.start) * PAGE_SIZE;
            map_file(ram, GuestAddress(run.start * PAGE_SIZE), bytes, cache, offset)?;
            offset += bytes;
            self.in_use.set(run.clone(), true);
            self.splits.set(run.clone(), false);
            [run.start, run.end].into_iter().for_each(|page| self.splits.set(page..page + 1, true));
        }
        Ok(())
    }

    /// Forgets pages that the guest has freed: it writes them before it reads them again.
    pub(super) fn forget(&mut self, pages: Range<u64>) {
        self.in_use.set(pages, false);
    }

    /// Returns the mapped pages within a range, ascending and numbered from its start.
    pub(crate) fn within(&self, pages: &Range<u64>) -> Vec<Range<u64>> {
        let mut runs: Vec<Range<u64>> = Vec::new();
        for page in self.in_use.iter().filter(|page| pages.contains(page)).map(|page| page - pages.start) {
            match runs.last_mut() {
                Some(last) if last.end == page => last.end += 1,
                _ => runs.push(page..page + 1),
            }
        }
        runs
    }
}

/// A sparse bitmap.
#[derive(Debug, Default)]
struct PageSet {
    words: BTreeMap<u64, u64>,
    len: u64,
}

impl PageSet {
    fn set(&mut self, pages: Range<u64>, is_member: bool) {
        for number in (pages.start / 64..pages.end.div_ceil(64)).filter(|_| !pages.is_empty()) {
            let (from, to) = (pages.start.saturating_sub(number * 64), (pages.end - number * 64).min(64));
            let (mask, old) = (u64::MAX >> (64 - (to - from)) << from, self.words.remove(&number).unwrap_or(0));
            let new = if is_member { old | mask } else { old & !mask };
            self.len = self.len + u64::from(new.count_ones()) - u64::from(old.count_ones());
            if new != 0 {
                self.words.insert(number, new);
            }
        }
    }

    fn iter(&self) -> impl Iterator<Item = u64> + '_ {
        self.words
            .iter()
            .flat_map(|(number, word)| (0..64).filter(move |bit| word >> bit & 1 != 0).map(move |bit| number * 64 + bit))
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
