//! Memory for images that are not fully resident. When it runs short, extents that were fetched first are evicted first, and
//! are fetched again when they are touched.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use pages::transfer::ExtentId;
use types::{EXTENT_SIZE, ExtentIndex, Reason};

use super::fetch::Fetch;

/// How long not to look for memory again after none was found.
const IN_VAIN: Duration = Duration::from_secs(1);
/// How long to wait before another child is ended for lack of memory.
const RELIEF: Duration = Duration::from_millis(500);
/// How many extents are evicted at once.
const BATCH: usize = 256;

impl Fetch {
    /// Evicts extents if images take more memory than they may.
    pub(super) fn keep_budget(&self) {
        let Some(most) = self.shared.settings.host_image_bytes else { return };
        let now = self.shared.now();
        // Eviction looks at the memory of every child.
        let was_in_vain = self.room.found_none.get().is_some_and(|at| now.saturating_sub(at) < IN_VAIN);
        if !was_in_vain && self.shared.resident_bytes() > most {
            let batch = usize::try_from(most / EXTENT_SIZE / 4).unwrap_or(BATCH).clamp(1, BATCH);
            // Streaming is pointless while it evicts what has to be fetched again at once.
            self.state.borrow_mut().transfer.stream(now, false);
            self.room.is_short.set(true);
            tracing::debug!(image = %self.key.1, "over the budget");
            if self.evict_somewhere(batch) == 0 {
                self.room.found_none.set(Some(now));
            }
        }
    }

    /// Resumes streaming once the whole image fits into memory. Sooner, extents would be fetched only to be evicted.
    pub(super) fn stream_if_room(self: &Rc<Self>) {
        let Some(most) = self.shared.settings.host_image_bytes else { return };
        if !self.room.is_short.get() {
            return;
        }
        let own = self.host_image.resident();
        if self.shared.resident_bytes() + (own.data_bytes - own.resident_bytes) <= most {
            self.room.is_short.set(false);
            let now = self.shared.now();
            self.state.borrow_mut().transfer.stream(now, self.shared.settings.streams);
            self.pump();
        }
    }

    /// Makes room for one extent when the host has no memory left: evicts others, or ends the youngest child. Returns whether
    /// it is worth trying again at once.
    pub(super) fn make_room(&self) -> bool {
        let now = self.shared.now();
        self.room.short_since.set(Some(now));
        if self.evict_somewhere(BATCH) > 0 {
            return true;
        }
        // The memory of a child that was ended takes a moment to be freed.
        if self.room.relieved.get().is_some_and(|at| now.saturating_sub(at) < RELIEF) {
            return false;
        }
        self.room.relieved.set(Some(now));
        let newest = self.host_image.children().pop();
        if let Some(child) = &newest {
            let detail = "the host has no memory for the pages that it waits for".to_owned();
            tracing::warn!(machine = %child.machine(), detail, "ended");
            child.end(vm::Ended { reason: Reason::RamUnavailable, detail });
        }
        false
    }

    /// Evicts up to `count` extents of the largest image that has any to evict. Returns how many.
    fn evict_somewhere(&self, count: usize) -> usize {
        let largest = self.shared.largest();
        largest.iter().map(|fetch| fetch.evict(count)).find(|evicted| *evicted > 0).unwrap_or(0)
    }

    /// Evicts up to `count` extents, oldest first. Returns how many.
    fn evict(&self, count: usize) -> usize {
        let oldest: Vec<ExtentId> = {
            let mut state = self.state.borrow_mut();
            let count = count.min(state.published.len());
            state.published.drain(..count).collect()
        };
        let mut by_region: BTreeMap<u8, Vec<u32>> = BTreeMap::new();
        for id in &oldest {
            by_region.entry(id.region).or_default().push(id.extent.0);
        }
        let mut evicted = 0;
        for (region, mut extents) in by_region {
            extents.sort_unstable();
            let gone = match self.host_image.evict(usize::from(region), &extents) {
                Ok(gone) => gone,
                Err(error) => {
                    tracing::warn!(image = %self.key.1, %error, "memory was not given back");
                    continue;
                }
            };
            evicted += gone.len();
            let now = self.shared.now();
            let mut state = self.state.borrow_mut();
            let kept = extents.into_iter().map(ExtentIndex).filter(|extent| !gone.contains(extent));
            let kept: Vec<ExtentId> = kept.map(|extent| ExtentId { region, extent }).collect();
            state.published.extend(kept);
            for extent in gone {
                state.transfer.on_evicted(now, ExtentId { region, extent });
            }
        }
        evicted
    }
}
