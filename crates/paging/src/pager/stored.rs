//! Reads RAM from the store: on demand, ahead of it for the working set, and entirely for hot images. All reads run on blocking
//! threads, so that a slow disk or bucket delays no other image.

use std::cell::Cell;
use std::collections::hash_map::Entry;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use pages::transfer::{ExtentId, Waiter};
use store::StoreError;
use types::manifest::WorkingSetRun;
use types::{EXTENT_SIZE, ExtentIndex, Reason};
use vm::host_image::{LoadExtentError, PublishError};

use super::fetch::Fetch;
use crate::RESERVE_BYTES;
use crate::metrics::{self, PageBytes};

/// Delay before a read is retried after a failure that may pass.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Number of extents that one blocking call reads in the background.
const BATCH: usize = 16;
/// Number of concurrent batches when the working set is prefetched. The fill of a hot image uses one, since no child waits.
const PREFETCH_BATCHES: usize = 4;

impl Fetch {
    /// Reads an extent that `waiter` is waiting for, if the image is a stored one.
    pub(super) fn load_for(self: &Rc<Self>, id: ExtentId, waiter: Waiter) {
        if self.host_image.stored().is_none() {
            return;
        }
        match self.state.borrow_mut().loading.entry(id) {
            Entry::Occupied(mut waiters) => waiters.get_mut().push(waiter),
            Entry::Vacant(entry) => {
                entry.insert(vec![waiter]);
                self.tasks.spawn(Rc::clone(self).load_on_demand(id));
            }
        }
    }

    /// Whether the image's registry has asked for a delay. That time does not count towards the page deadline.
    pub(super) fn is_throttled(&self) -> bool {
        self.host_image.stored().is_some_and(|stored| stored.is_throttled())
    }

    async fn load_on_demand(self: Rc<Self>, id: ExtentId) {
        let timeout = self.shared.settings.deadline.saturating_sub(2 * RETRY_DELAY);
        let mut deadline = self.shared.now() + timeout;
        let ended = loop {
            // Evict first, so that this extent is still resident when its child wakes.
            self.enforce_budget();
            let error = match self.load(vec![id]).await {
                // The extent was evicted again, and a child that faulted on it since then relies on this task.
                Ok(()) if !self.host_image.has(usize::from(id.region), id.extent) && self.shared.now() < deadline => continue,
                Ok(()) => break None,
                Err(error) => error,
            };
            let (reason, may_pass) = match &error {
                LoadExtentError::Publish(PublishError::NoMemory { .. }) if self.make_room() => continue,
                LoadExtentError::Publish(PublishError::NoMemory { .. }) => (Reason::RamUnavailable, true),
                LoadExtentError::Store(StoreError::Unavailable { .. } | StoreError::Io { .. }) => {
                    (Reason::PageSourceLost, true)
                }
                _ => (Reason::PageSourceLost, false),
            };
            if reason == Reason::PageSourceLost && self.is_throttled() {
                deadline = self.shared.now() + timeout + RETRY_DELAY;
            }
            if !may_pass || self.shared.now() >= deadline {
                break Some(vm::Ended { reason, detail: format!("cannot read the memory of image {}: {error}", self.key.1) });
            }
            self.state.borrow_mut().load_error = Some(error.to_string());
            tokio::time::sleep(RETRY_DELAY).await;
        };
        let mut state = self.state.borrow_mut();
        let waiters = state.loading.remove(&id).unwrap_or_default();
        if let Some(ended) = ended {
            state.pending_faults.remove(&id);
            state.waiters.give_up(&waiters, &ended);
        }
    }

    /// Reads extents until one fails, and wakes the waiters of those that were read.
    async fn load(self: &Rc<Self>, ids: Vec<ExtentId>) -> Result<(), LoadExtentError> {
        let host_image = Arc::clone(&self.host_image);
        let read = tokio::task::spawn_blocking(move || {
            let places = || ids.iter().map(|id| (usize::from(id.region), id.extent));
            // After a failure, reading each extent tries again and reports the cause.
            host_image.stored().inspect(|stored| stored.prefetch(places().filter(|_| ids.len() > 1)).unwrap_or_default());
            let outcome = places().try_for_each(|(region, extent)| host_image.load(region, extent));
            (ids, outcome)
        });
        let (ids, outcome) = read.await.unwrap_or_else(|error| std::panic::resume_unwind(Box::new(error.to_string())));
        let mut state = self.state.borrow_mut();
        for id in ids {
            if self.host_image.has(usize::from(id.region), id.extent) && !state.transfer.is_present(id) {
                metrics::page_bytes(PageBytes::Local, EXTENT_SIZE);
                state.published.push_back(id);
                state.transfer.published_otherwise(self.shared.now(), id);
            }
        }
        drop(state);
        if let Err(error @ LoadExtentError::Publish(PublishError::Poisoned(_))) = &outcome {
            self.abort(error);
        }
        self.pump();
        outcome
    }

    /// Starts reading the extents that a child touches first.
    pub(super) fn prefetch_stored(self: &Rc<Self>, working_set: &[WorkingSetRun], is_resumed: bool) {
        let first = self.image.first_touches().into_iter();
        let first = first.filter_map(|(region, extent)| Some(ExtentId { region: u8::try_from(region).ok()?, extent }));
        let recorded = working_set.iter().filter(|run| !self.host_image.is_disk(usize::from(run.region))).flat_map(|run| {
            (run.start.0..run.start.0 + run.count).map(|extent| ExtentId { region: run.region, extent: ExtentIndex(extent) })
        });
        // A head from outside may list the same extents again and again.
        let most = usize::try_from(self.image.class().memory().bytes() / EXTENT_SIZE).unwrap_or(usize::MAX);
        // A resume has just read the local extents, so faults on them are cheap. Prefetching would only take memory.
        let is_local = |id: &ExtentId| {
            let digest = self.host_image.digest_of(usize::from(id.region), id.extent);
            digest.zip(self.host_image.stored()).is_some_and(|(digest, stored)| stored.hold().contains(digest))
        };
        let is_wanted = |id: &ExtentId| !(is_resumed && is_local(id));
        self.prefetch_from_store(first.chain(recorded.take(most).filter(is_wanted)).collect());
        self.pump();
    }

    /// Starts reading these extents from the store, in order.
    pub(super) fn prefetch_from_store(self: &Rc<Self>, ids: Vec<ExtentId>) {
        let this = Rc::clone(self);
        self.tasks.spawn(async move { this.load_all(ids, PREFETCH_BATCHES).await });
    }

    /// Starts reading all RAM, after which the image settles. Does nothing if that is in progress or would not fit.
    pub(super) fn fill(self: &Rc<Self>) {
        let resident = self.host_image.resident();
        let needed = resident.data_bytes - resident.resident_bytes;
        let fits_budget = self.shared.settings.host_image_bytes.is_none_or(|of| self.shared.resident_bytes() + needed <= of);
        let was_short =
            self.pressure.short_since.get().is_some_and(|at| self.shared.now() < at + self.shared.settings.deadline);
        if self.host_image.stored().is_none() || self.is_filling.get() || !fits_budget || was_short {
            return;
        }
        if vm::host::available_memory().is_ok_and(|available| available < needed + 2 * RESERVE_BYTES) {
            return;
        }
        self.is_filling.set(true);
        let of_region = |region: u8| {
            let extents = self.host_image.data_extents(usize::from(region)).flatten();
            extents.map(move |extent| ExtentId { region, extent: ExtentIndex(extent) })
        };
        let ids = (0..).take(self.image.regions().len()).flat_map(of_region).collect();
        let this = Rc::clone(self);
        self.tasks.spawn(async move {
            this.load_all(ids, 1).await;
            this.is_filling.set(false);
        });
    }

    /// Reads those of the extents that are absent. Stops at a failure, or when memory becomes short.
    async fn load_all(self: &Rc<Self>, mut ids: Vec<ExtentId>, concurrency: usize) {
        let is_absent = |id: &ExtentId| !self.state.borrow().transfer.is_present(*id);
        let count_of = |id: &ExtentId| self.image.regions().get(usize::from(id.region)).map_or(0, |of| of.map().extent_count());
        ids.retain(|id| id.extent.0 < count_of(id) && is_absent(id));
        let short_since = self.pressure.short_since.get();
        let is_stopping = Cell::new(false);
        let batches = ids.chunks(BATCH).take_while(|_| !is_stopping.get());
        let batches = batches.map(|batch| self.load(batch.iter().copied().filter(is_absent).collect()));
        let mut batches = futures_util::stream::iter(batches).buffer_unordered(concurrency);
        // Batches that have begun must be awaited, since they report the extents that they have placed.
        while let Some(outcome) = batches.next().await {
            self.enforce_budget();
            if outcome.is_err() || self.pressure.is_short.get() || self.pressure.short_since.get() != short_since {
                is_stopping.set(true);
            }
        }
    }
}
