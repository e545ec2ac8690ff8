//! Eviction for images that are not fully resident. Under memory pressure, extents are evicted in the order in which they were
//! fetched, and are fetched again when touched.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use pages::transfer::ExtentId;
use types::Backoff;
use types::{EXTENT_SIZE, ExtentIndex, Reason};

use super::fetch::Fetch;
use super::{Message, Shared};

/// Delay before retrying eviction after it found nothing to evict.
const EVICTION_BACKOFF: Duration = Duration::from_secs(1);
/// Minimum interval between killing children for lack of memory.
const KILL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of extents evicted at once.
const BATCH: usize = 256;

/// Shortest and longest interval between two searches for the pages that a resumed machine has overwritten.
const OVERWRITTEN_INTERVAL_MIN: Duration = Duration::from_millis(500);
const OVERWRITTEN_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// Maximum number of extents whose overwritten pages are freed at once, since page faults wait meanwhile.
const OVERWRITTEN_BATCH: usize = 1024;

/// Evicts about `bytes` from stored images, largest first. Their extents can be read again without another node.
/// Returns the bytes that are still to be evicted.
pub(super) fn free(shared: &Shared, bytes: u64) -> u64 {
    let mut left = usize::try_from(bytes.div_ceil(EXTENT_SIZE)).unwrap_or(usize::MAX);
    for fetch in shared.largest().iter().filter(|fetch| fetch.host_image.stored().is_some()) {
        if left == 0 {
            break;
        }
        fetch.pressure.short_since.set(Some(shared.now()));
        left -= fetch.evict(left);
    }
    (left as u64).saturating_mul(EXTENT_SIZE)
}

impl Shared {
    /// Evicts up to `count` extents from the largest image that has evictable ones. Returns the number evicted.
    fn evict_somewhere(&self, count: usize) -> usize {
        self.largest().iter().map(|fetch| fetch.evict(count)).find(|evicted| *evicted > 0).unwrap_or(0)
    }

    /// Asks the other threads to evict. Returns `false` once they have had time for that and have found nothing.
    fn ask_others_for_room(&self) -> bool {
        if self.handle.threads.len() == 1 {
            return false;
        }
        let is_unanswered = |at: &Instant| at.elapsed() < KILL_INTERVAL * 10 && *self.handle.made_room.lock() < Some(*at);
        if let Some(at) = self.asked_for_room.get().filter(is_unanswered) {
            return at.elapsed() < KILL_INTERVAL;
        }
        self.asked_for_room.set(Some(Instant::now()));
        self.handle.threads.iter().for_each(|thread| thread.send(Message::MakeRoom).unwrap_or_default());
        true
    }

    /// Evicts some extents for another thread.
    pub(super) fn make_room_for_others(&self) {
        if self.evict_somewhere(BATCH) > 0 {
            *self.handle.made_room.lock() = Some(Instant::now());
        }
    }
}

impl Fetch {
    /// Keeps freeing the image's copies of the pages that its only child has overwritten. Otherwise a resumed machine could take
    /// twice the memory that it had before its pause.
    pub(super) async fn free_overwritten_pages(self: Rc<Self>) {
        let mut intervals = Backoff::new(OVERWRITTEN_INTERVAL_MIN, OVERWRITTEN_INTERVAL_MAX);
        loop {
            tokio::time::sleep(intervals.next_delay()).await;
            let freed = self.host_image.free_overwritten(OVERWRITTEN_BATCH);
            if freed.len() == OVERWRITTEN_BATCH {
                intervals.reset();
            }

            let mut state = self.state.borrow_mut();
            for (region, extent) in freed {
                let id = ExtentId { region: u8::try_from(region).expect("a head has at most 8 regions"), extent };
                if state.transfer.is_present(id) {
                    state.transfer.on_evicted(self.shared.now(), id);
                }
            }
        }
    }

    /// Evicts extents if the images exceed their memory budget.
    pub(super) fn enforce_budget(&self) {
        let Some(limit) = self.shared.settings.host_image_bytes else { return };
        let now = self.shared.now();
        // Back off after a failure, because eviction scans the memory of every child.
        let is_backing_off = self.pressure.found_none.get().is_some_and(|at| now.saturating_sub(at) < EVICTION_BACKOFF);
        if !is_backing_off && self.shared.resident_bytes() > limit {
            let batch = usize::try_from(limit / EXTENT_SIZE / 4).unwrap_or(BATCH).clamp(1, BATCH);
            // Stop the background fetch (streaming): over budget, each extent that it adds would evict another that must then
            // be fetched again.
            self.state.borrow_mut().transfer.stream(now, false);
            self.pressure.is_short.set(true);
            tracing::debug!(image = %self.key.1, "over the memory budget; evicting");
            if self.shared.evict_somewhere(batch) == 0 {
                self.pressure.found_none.set(Some(now));
            }
        }
    }

    /// Resumes the background fetch (streaming) once the whole image fits into the memory budget. Resuming earlier would fetch
    /// extents only to evict them.
    pub(super) fn stream_if_room(self: &Rc<Self>) {
        let has_space = || self.shared.library.store().free_bytes().is_ok_and(|free| free > BATCH as u64 * EXTENT_SIZE);
        if self.state.borrow_mut().store_error.take_if(|_| has_space()).is_some() && !self.pressure.is_short.get() {
            self.state.borrow_mut().transfer.stream(self.shared.now(), self.shared.settings.streams);
            self.pump();
        }
        let Some(limit) = self.shared.settings.host_image_bytes else { return };
        if !self.pressure.is_short.get() {
            return;
        }
        let own = self.host_image.resident();
        if self.shared.resident_bytes() + (own.data_bytes - own.resident_bytes) <= limit {
            self.pressure.is_short.set(false);
            let now = self.shared.now();
            self.state.borrow_mut().transfer.stream(now, self.shared.settings.streams);
            self.pump();
        }
    }

    /// Frees memory for one extent when the host has none left, by evicting other extents or killing the youngest child.
    /// Returns whether an immediate retry may succeed.
    pub(super) fn make_room(&self) -> bool {
        let now = self.shared.now();
        self.pressure.short_since.set(Some(now));
        if self.shared.evict_somewhere(BATCH) > 0 {
            return true;
        }
        if self.shared.ask_others_for_room() {
            return false;
        }
        // Do not kill another child within `KILL_INTERVAL`: the previously killed child's memory takes a moment to be freed.
        if self.pressure.killed_at.get().is_some_and(|at| now.saturating_sub(at) < KILL_INTERVAL) {
            return false;
        }
        self.pressure.killed_at.set(Some(now));
        let newest = self.host_image.children().pop();
        if let Some(child) = &newest {
            let detail = "the host has no memory for the pages that the machine is waiting for".to_owned();
            tracing::warn!(machine = %child.machine(), detail, "killing a machine to free memory");
            child.end(vm::Ended { reason: Reason::RamUnavailable, detail });
        }
        false
    }

    /// Evicts up to `count` extents, oldest first. Returns the number evicted.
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
                    tracing::warn!(image = %self.key.1, %error, "eviction failed");
                    continue;
                }
            };
            evicted += gone.len();
            let now = self.shared.now();
            let mut state = self.state.borrow_mut();
            let kept = extents.into_iter().map(ExtentIndex).filter(|extent| gone.binary_search(extent).is_err());
            let kept: Vec<ExtentId> = kept.map(|extent| ExtentId { region, extent }).collect();
            state.published.extend(kept);
            for extent in gone {
                state.transfer.on_evicted(now, ExtentId { region, extent });
            }
        }
        evicted
    }
}
