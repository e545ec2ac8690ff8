//! Rebasing: maps another file beneath a machine's memory, without changing what the guest sees.
//!
//! After a freeze, the machine has private copies of pages that are also in the new layer. Mapping that layer frees them, and the
//! next freeze finds only newer writes. Pages are compared, so the guest keeps its content whatever the file holds.

use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;

use serde::{Deserialize, Serialize};
use types::{EXTENT_LEN, EXTENT_PAGES, PAGE_SIZE, Reason};

use super::freeze::{FreezeError, Pause, step};
use super::{Ended, Machine};
use crate::host::Host;
use crate::image::loose::PAGE_LEN;
use crate::page_set::{PageSet, bit_runs, pages_of};

/// Number of extents that are mapped at once. Their differing pages wait on the heap, which never shrinks in a worker.
const PIECE_EXTENTS: u32 = 16;

/// The content of the file that a rebase maps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Onto {
    /// The last image, so only pages that were written since can differ.
    LastImage,
    /// Zeros, so the machine needs its own copy of every page that it has not freed.
    Zeros,
}

/// The pages of a piece that differ from the file.
#[derive(Default)]
struct Saved {
    pages: Vec<u64>,
    bytes: Vec<u8>,
}

impl Machine {
    /// Maps `file` over extents of a region, while the machine is paused. Returns the number of pages that stay private.
    ///
    /// # Errors
    /// If memory cannot be compared, the machine continues with some extents unchanged. If it cannot be mapped, the machine ends.
    pub(crate) fn rebase(
        &mut self,
        host: &Host,
        region: usize,
        extents: &[Range<u32>],
        file: &std::fs::File,
        onto: Onto,
    ) -> Result<u64, FreezeError> {
        let _pause = Pause::begin(self)?;
        let mut private_pages = 0;
        for range in extents {
            for start in range.clone().step_by(PIECE_EXTENTS as usize) {
                let pages = pages_of(&(start..(start + PIECE_EXTENTS).min(range.end)));
                let candidates =
                    self.pages_to_compare(host, region, pages.clone(), onto).map_err(step("reading the pagemap"))?;
                let saved = self.save_differing(region, &candidates, file).map_err(step("comparing memory with its image"))?;
                private_pages += saved.pages.len() as u64;

                if let Err(error) = self.replace(region, pages, file, &saved) {
                    // The kernel may have removed the old mapping already.
                    let detail = format!("cannot map the machine's image over its memory ({error})");
                    let ended = Ended { reason: Reason::RamUnavailable, detail };
                    self.frame.monitor.end(ended.clone());
                    return Err(FreezeError::Ended(ended));
                }
            }
        }
        Ok(private_pages)
    }

    fn pages_to_compare(&mut self, host: &Host, region: usize, pages: Range<u64>, onto: Onto) -> io::Result<PageSet> {
        failpoint!("rebase.scan", |source| source);
        let mut candidates = self.written_pages(host, region, pages.clone())?;
        if onto == Onto::Zeros {
            // A page that was overwritten with zeros leaves no trace here. If a later piece fails, the last image keeps its content.
            for written in candidates.ranges() {
                self.pending[region].insert(written);
            }

            candidates.insert(pages.clone());
            for freed in self.freed_pages(region, pages) {
                candidates.remove(freed);
            }
        }
        Ok(candidates)
    }

    fn save_differing(&self, region: usize, candidates: &PageSet, file: &std::fs::File) -> io::Result<Saved> {
        let mut saved = Saved::default();
        let mut in_memory = vec![0; EXTENT_LEN];
        let mut in_file = vec![0; EXTENT_LEN];
        for (extent, mask) in candidates.extents() {
            for run in bit_runs(mask.into()) {
                let first = u64::from(extent.0) * EXTENT_PAGES + run.start;
                let len = run.count() * PAGE_LEN;
                self.memory.read(self.guest_address(region, first), &mut in_memory[..len]).map_err(io::Error::other)?;
                file.read_exact_at(&mut in_file[..len], first * PAGE_SIZE)?;

                for (page, (own, other)) in (first..).zip(in_memory[..len].chunks(PAGE_LEN).zip(in_file.chunks(PAGE_LEN))) {
                    let is_dropped = planted!(RebaseDropsWrites) && page >= crate::SPARED_PAGES;
                    if own != other && !is_dropped {
                        saved.pages.push(page);
                        saved.bytes.extend_from_slice(own);
                    }
                }
            }
        }
        Ok(saved)
    }

    fn replace(&mut self, region: usize, pages: Range<u64>, file: &std::fs::File, saved: &Saved) -> io::Result<()> {
        let bytes = pages.start * PAGE_SIZE..pages.end * PAGE_SIZE;
        self.memory.slots_mut()[region].1.map_file_over(bytes.clone(), file.as_fd(), bytes.start)?;
        self.mapped.lock().forget(self.guest_pages(region, &pages));

        for (page, content) in saved.pages.iter().zip(saved.bytes.chunks(PAGE_LEN)) {
            self.memory.write(self.guest_address(region, *page), content).map_err(io::Error::other)?;
        }
        Ok(())
    }
}
