//! The node's record of the image that a machine's next freeze builds on, and of the memory that is charged to the machine.

use std::fs::File;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use types::{EXTENT_SIZE, PAGE_SIZE};

use super::PoolError;
use super::worker::Worker;
use crate::image::{Image, ImageRegion, Layer};
use crate::memfd;

/// The memory beneath a machine's private pages. Threads that work on it in the background share this with the machine's handle.
#[derive(Debug)]
pub(super) struct LastImage {
    pub(super) worker: Arc<Worker>,
    /// Limit on the pages that the guest may write.
    pub(super) limit_bytes: u64,
    /// Size of the loose pages in the image that the machine was forked from. They become private when the guest only reads them.
    pub(super) inherited_loose_bytes: u64,
    state: Mutex<State>,
    turns: Mutex<Turns>,
    turns_changed: Condvar,
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// The regions of the last image that the machine was rebased onto. `None` if it only has the image of its fork.
    pub(super) regions: Option<Vec<ImageRegion>>,
    /// The last patch that was made of the machine, with which the next one shares its equal pages.
    pub(super) last_patch: Weak<Image>,
    /// Older layers that the worker may still map, because a rebase has failed.
    pub(super) stranded: Vec<Arc<Layer>>,
    /// The layers that the worker has written. The kernel charges them to it for as long as they live.
    charged: Vec<Weak<Layer>>,
    /// Bytes that the machine has taken back from its layers since its last rebase.
    pub(super) released_bytes: u64,
    pub(super) page_file: Option<Arc<File>>,
    /// When the machine was last asked how much of its layers it uses, and its CPU time then.
    pub(super) checked: Option<(Instant, Duration)>,
}

#[derive(Debug, Default)]
struct Turns {
    is_taken: bool,
    waiting: u32,
}

/// The exclusive right to freeze a machine, rebase it or page it out. A freeze passes it on to the thread that completes it.
#[derive(Debug, derive_more::Deref)]
#[deref(forward)]
pub(super) struct Turn(Arc<LastImage>);

impl LastImage {
    pub(super) fn new(worker: Arc<Worker>, limit_bytes: u64, inherited: &[ImageRegion]) -> Arc<Self> {
        Arc::new(Self {
            worker,
            limit_bytes,
            inherited_loose_bytes: loose_bytes(inherited),
            state: Mutex::default(),
            turns: Mutex::default(),
            turns_changed: Condvar::new(),
        })
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(super) fn take_turn(self: &Arc<Self>) -> Turn {
        let mut turns = self.turns.lock();
        turns.waiting += 1;
        self.turns_changed.notify_all();
        self.turns_changed.wait_while(&mut turns, |turns| turns.is_taken);

        turns.waiting -= 1;
        turns.is_taken = true;
        Turn(Arc::clone(self))
    }

    pub(super) fn try_turn(self: &Arc<Self>) -> Option<Turn> {
        let was_taken = std::mem::replace(&mut self.turns.lock().is_taken, true);
        (!was_taken).then(|| Turn(Arc::clone(self)))
    }

    /// Records that the worker has written the top layers of these regions.
    pub(super) fn charge(&self, regions: &[ImageRegion]) {
        let mut state = self.lock();
        state.charged.retain(|layer| layer.strong_count() > 0);
        state.charged.extend(regions.iter().filter_map(|region| region.layers().last()).map(Arc::downgrade));
    }

    /// Sets the worker's memory limit: the guest's allowance, the worker's overhead, the layers that it has written, and
    /// `more_bytes`.
    pub(super) fn limit_memory(&self, more_bytes: u64) -> Result<(), PoolError> {
        let state = self.lock();
        let charged_bytes: u64 = state.charged.iter().filter_map(Weak::upgrade).map(|layer| layer.size_bytes()).sum();
        let guest_bytes = self.limit_bytes + self.inherited_loose_bytes;
        let bytes = guest_bytes + self.worker.overhead_bytes + charged_bytes + state.released_bytes + more_bytes;
        drop(state);

        let Some(group) = &*self.worker.group.lock() else { return Ok(()) };
        let limited = group.limit_memory(bytes);
        limited.map_err(|error| PoolError::Step { step: "limiting the worker's memory", source: std::io::Error::other(error) })
    }

    /// Returns the memory of the layers and loose pages that nothing but this machine keeps.
    pub(super) fn sole_bytes(&self) -> u64 {
        let state = self.lock();
        let regions = || state.regions.iter().flatten();
        let layers = regions().flat_map(ImageRegion::layers).chain(&state.stranded).filter(|layer| is_sole(layer));
        // A compromised worker can make a sealed layer grow, by reading its holes. `fstat` does not fail on an open memfd.
        let layer_bytes = layers.map(|layer| memfd::stored_bytes(layer.memfd()).unwrap_or(0));
        let accounts = regions().filter_map(|region| region.loose().account()).filter(|account| is_sole(account));
        layer_bytes.chain(accounts.map(|account| account.bytes())).sum()
    }
}

impl State {
    /// Returns the bytes of `regions` that are in layers that the worker has written.
    pub(super) fn charged_bytes_in(&self, regions: &[ImageRegion]) -> u64 {
        let charged: std::collections::HashSet<*const Layer> = self.charged.iter().map(Weak::as_ptr).collect();
        let runs = regions.iter().flat_map(ImageRegion::runs_with_layers);
        let runs = runs.filter(|(_, layer)| charged.contains(&Arc::as_ptr(layer)));
        runs.map(|(run, _)| u64::from(run.count) * EXTENT_SIZE).sum()
    }

    /// Returns the bytes that the machine has written since its fork and that are in its last image.
    pub(super) fn frozen_bytes(&self) -> u64 {
        let regions = self.regions.as_deref().unwrap_or_default();
        self.charged_bytes_in(regions) + loose_bytes(regions)
    }
}

pub(super) fn loose_bytes(regions: &[ImageRegion]) -> u64 {
    regions.iter().map(ImageRegion::loose_page_count).sum::<u64>() * PAGE_SIZE
}

/// Whether this is the only reference.
pub(super) fn is_sole<T>(shared: &Arc<T>) -> bool {
    Arc::strong_count(shared) == 1
}

impl Turn {
    /// Waits for up to `timeout` until another thread wants the turn. Returns whether one does.
    pub(super) fn is_wanted_within(&self, timeout: Duration) -> bool {
        let mut turns = self.0.turns.lock();
        self.0.turns_changed.wait_while_for(&mut turns, |turns| turns.waiting == 0, timeout);
        turns.waiting > 0
    }

    /// Does `work` in a new thread, or in this one if none can be started.
    pub(super) fn continue_in_background(self, work: impl FnOnce(&Self) + Send + 'static) {
        let task = Arc::new(Mutex::new(Some(move || work(&self))));
        let run = move || {
            let task = task.lock().take();
            task.into_iter().for_each(|task| task());
        };
        if std::thread::Builder::new().name("rebase".into()).spawn(run.clone()).is_err() {
            run();
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.0.turns.lock().is_taken = false;
        self.0.turns_changed.notify_all();
    }
}
