//! Frees private pages that the guest has not changed.
//!
//! KVM waits for an absent page on a kernel thread, which always asks for write access. So a guest that only reads arriving memory
//! gets a private copy of one page in each extent, and a freeze would copy and hash all those extents.

use std::io;
use std::ops::Range;
use std::sync::mpsc::sync_channel;

use types::{EXTENT_PAGES, GuestAddress, PAGE_SIZE};
use vm_memory::Bytes;

use super::Machine;
use crate::image::loose::PAGE_LEN;
use crate::page_set::PageSet;
use crate::sys::guest_memory::{Ram, discard, write};

impl Machine {
    /// Frees those `written` pages that are alone in their extent and equal the page beneath, and removes them from the set. The
    /// machine must be paused. `arriving` has the extents in which it still maps the image of its fork, in ascending order.
    pub(super) fn free_unchanged(&self, region: usize, written: &mut PageSet, arriving: &[Range<u32>]) -> io::Result<()> {
        let candidates = self.single_pages(region, written, arriving);
        if candidates.is_empty() {
            return Ok(());
        }

        // The jail lets only a vCPU's thread free pages.
        let ram = self.memory.for_devices();
        let start = self.guest_address(region, 0);
        let (sender, receiver) = sync_channel(1);
        self.frame.monitor.give_task(Box::new(move || {
            let mut unchanged = candidates;
            unchanged.retain(|page| free_if_unchanged(&ram, GuestAddress(start.0 + page * PAGE_SIZE)));

            drop(ram);
            sender.send(unchanged).unwrap_or_default();
        }));

        // No timeout: the guest must not resume before a changed page has been written back.
        for page in receiver.recv().map_err(io::Error::other)? {
            written.remove(page..page + 1);
        }
        Ok(())
    }

    /// Returns the written pages that are alone in their extent, and have the arriving image beneath them.
    fn single_pages(&self, region: usize, written: &PageSet, arriving: &[Range<u32>]) -> Vec<u64> {
        let is_arriving = |extent: u32| {
            let position = arriving.partition_point(|extents| extents.end <= extent);
            arriving.get(position).is_some_and(|extents| extents.contains(&extent))
        };
        let singles = written.extents().filter(|(extent, mask)| mask.is_power_of_two() && is_arriving(extent.0));
        let pages = singles.map(|(extent, mask)| u64::from(extent.0) * EXTENT_PAGES + u64::from(mask.trailing_zeros()));

        // The page file may be mapped beneath a pending page.
        let mapped = self.mapped.lock();
        let first_page = self.guest_address(region, 0).0 / PAGE_SIZE;
        pages.filter(|page| !self.pending[region].contains(*page) && !mapped.was_mapped(first_page + page)).collect()
    }
}

/// Frees the private copy of a page if it equals the page beneath, and returns whether it did.
fn free_if_unchanged(ram: &Ram, at: GuestAddress) -> bool {
    let read = || {
        let mut bytes = [0; PAGE_LEN];
        ram.read_slice(&mut bytes, vm_memory::GuestAddress(at.0)).expect("a page of RAM");
        bytes
    };

    // A worker can see the page beneath only by freeing its own.
    let own = read();
    let is_unchanged = discard(ram, at, PAGE_SIZE).is_ok() && read() == own;
    if !is_unchanged {
        write(ram, at, &own).expect("a page of RAM");
    }
    is_unchanged
}
