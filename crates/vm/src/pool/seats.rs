//! Workers that are prepared for an image, so that its next fork finds the memory mapped and the registers in place: see
//! [`crate::worker::prepare`].
//!
//! ```text
//! an image is forked ──▶ has a seat ──the next shell is prepared for it──▶ its next fork takes that worker ──▶ ...
//! ```
//!
//! A seat holds the prepared workers of one image: as many as its [`Forecast`] wants. A template has at least one. A branch has
//! none until its second fork, since most branches are forked once.

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Weak};
use std::time::Instant;

use types::{ExtentIndex, GuestAddress, RegionKind};

use super::block_logs::Log;
use super::keeper::RETENTION;
use super::worker::Worker;
use super::{Forecast, Inner, PoolError, Settings, code};
use crate::image::Image;
use crate::image::dependent::Dependent;
use crate::sys::latch::Latch;
use crate::worker::protocol::{DESCRIPTORS_MAX, ToWorker};

/// Maximum number of extents of an image's working set that a prepared worker maps in advance (64 MiB).
const MAPPED_AHEAD_MAX: usize = 1024;

/// A worker that has already mapped an image. It starts running as a child of that image when `latch` is opened.
#[derive(Debug)]
pub(super) struct Prepared {
    pub(super) worker: Arc<Worker>,
    pub(super) latch: Latch,
    pub(super) log: Option<Arc<Log>>,
}

#[derive(Debug)]
struct Seat {
    image: Weak<Image>,
    demand: Forecast,
    /// Number of workers that are wanted however low the demand is.
    least: u32,
    /// Target number of prepared workers: the demand, as far as the other seats leave room.
    wanted: u32,
    ready: Vec<Prepared>,
    /// Number of shells being built or prepared for this seat.
    coming: u32,
    /// Whether preparing a worker for the image failed. It is retried after the next fork.
    is_refused: bool,
}

/// The images of one class that have workers prepared for them.
#[derive(Debug, Default)]
pub(super) struct Seats(Vec<Seat>);

impl Seats {
    /// Records a fork of `count` children of an image.
    pub(super) fn note_fork(&mut self, image: &Arc<Image>, count: u32, now: Instant, settings: &Settings) {
        // At most half of `shells_max` may be prepared.
        let half = if settings.shells_min == 0 { 0 } else { settings.shells_max / 2 };
        let free = half.saturating_sub(self.0.iter().map(|seat| seat.wanted).sum());
        if self.of(image).is_none() {
            let (least, image, demand) = (u32::from(image.depth() == 0), Arc::downgrade(image), Forecast::new(RETENTION));
            self.0.push(Seat { image, demand, least, wanted: 0, ready: Vec::new(), coming: 0, is_refused: false });
        }
        if let Some(seat) = self.of(image) {
            seat.demand.note(now, count);
            (seat.wanted, seat.is_refused) = (seat.demand.wanted(now, seat.least).min(seat.wanted + free), false);
        }
    }

    /// Takes at most `most` workers that are prepared for an image.
    pub(super) fn take(&mut self, image: &Arc<Image>, most: u32) -> Vec<Prepared> {
        let take = |seat: &mut Seat| seat.ready.split_off(seat.ready.len().saturating_sub(most as usize));
        self.of(image).map(take).unwrap_or_default()
    }

    /// Returns the image for which to prepare the next shell. Workers for batches are prepared only if `is_stocked`, which
    /// means that the class has enough unprepared shells.
    pub(super) fn next(&mut self, is_stocked: bool) -> Option<Weak<Image>> {
        let is_due = |seat: &&mut Seat| seat.count() < seat.wanted() && (is_stocked || seat.count() == 0);
        let seat = self.0.iter_mut().filter(is_due).min_by_key(|seat| seat.count())?;
        seat.coming += 1;
        Some(Weak::clone(&seat.image))
    }

    /// Stores the result of a preparation that [`Seats::next`] started. Returns the worker if its image lost its seat
    /// meanwhile.
    #[must_use]
    pub(super) fn seat(&mut self, image: &Weak<Image>, outcome: Outcome) -> Option<Prepared> {
        let Some(seat) = self.0.iter_mut().find(|seat| Weak::ptr_eq(&seat.image, image)) else {
            return if let Outcome::Prepared(prepared) = outcome { Some(prepared) } else { None };
        };
        seat.coming = seat.coming.saturating_sub(1);
        match outcome {
            // The worker has exited, so do not store it: the pool may already have handled the exit and would never remove it.
            Outcome::Prepared(prepared) if prepared.worker.mail().ended.is_some() => {}
            Outcome::Prepared(prepared) => seat.ready.push(prepared),
            Outcome::Refused => seat.is_refused = true,
            Outcome::NoShell => {}
        }
        None
    }

    /// Removes a prepared worker that is no longer needed, because its image was dropped or the expected batch did not come.
    pub(super) fn take_useless(&mut self, now: Instant) -> Option<Prepared> {
        self.0.retain_mut(|seat| {
            let is_in_use = seat.image.strong_count() > 0 && seat.demand.expiry().is_some_and(|expiry| now < expiry);
            seat.wanted = if is_in_use { seat.demand.wanted(now, seat.least).min(seat.wanted) } else { 0 };
            is_in_use || seat.count() > 0
        });
        self.0.iter_mut().find(|seat| seat.ready.len() > seat.wanted as usize)?.ready.pop()
    }

    /// Removes a prepared worker from the image that has the most, provided that image has more than `kept`.
    pub(super) fn take_beyond(&mut self, kept: usize) -> Option<Arc<Worker>> {
        let seat = self.0.iter_mut().max_by_key(|seat| seat.ready.len()).filter(|seat| seat.ready.len() > kept)?;
        seat.ready.pop().map(|prepared| prepared.worker)
    }

    pub(super) fn workers(&self) -> impl Iterator<Item = &Arc<Worker>> {
        self.0.iter().flat_map(|seat| &seat.ready).map(|prepared| &prepared.worker)
    }

    pub(super) fn ready_count(&self) -> u32 {
        u32::try_from(self.workers().count()).unwrap_or(u32::MAX)
    }

    /// Returns the target number of prepared workers, summed over all images.
    pub(super) fn wanted(&self) -> u32 {
        self.0.iter().map(Seat::wanted).sum()
    }

    /// Returns how many of the wanted prepared workers are for expected batches, that is, beyond the first for each image.
    pub(super) fn for_batches(&self) -> u32 {
        self.0.iter().map(|seat| seat.wanted().saturating_sub(1)).sum()
    }

    /// Removes a prepared worker that has exited, so that a replacement is prepared.
    pub(super) fn forget(&mut self, worker: &Arc<Worker>) {
        for seat in &mut self.0 {
            seat.ready.retain(|prepared| !Arc::ptr_eq(&prepared.worker, worker));
        }
    }

    /// Whether an image has prepared workers, and as many as are wanted.
    pub(super) fn is_full(&mut self, image: &Arc<Image>) -> bool {
        self.of(image).is_some_and(|seat| seat.ready.len() >= seat.wanted.max(1) as usize)
    }

    fn of(&mut self, image: &Arc<Image>) -> Option<&mut Seat> {
        self.0.iter_mut().find(|seat| std::ptr::eq(seat.image.as_ptr(), Arc::as_ptr(image)))
    }
}

impl Seat {
    fn wanted(&self) -> u32 {
        match self.image.strong_count() {
            0 => 0,
            _ if self.is_refused => self.wanted.min(self.count()),
            _ => self.wanted,
        }
    }

    /// Number of workers that are ready or being prepared.
    fn count(&self) -> u32 {
        u32::try_from(self.ready.len()).unwrap_or(u32::MAX).saturating_add(self.coming)
    }
}

/// Result of preparing a shell for an image.
#[derive(Debug)]
pub(super) enum Outcome {
    Prepared(Prepared),
    Refused,
    /// The shell could not be built, or the image was dropped first.
    NoShell,
}

/// Whether a worker can be prepared for an image: it must need no page faults served, and its layers must fit in one message.
pub(super) fn can_be_prepared(image: &Image) -> bool {
    let layers: usize = image.regions().iter().map(|region| region.layers().len()).sum();
    image.is_plain() && layers < DESCRIPTORS_MAX
}

/// Prepares a shell for an image.
pub(super) fn prepare(inner: &Arc<Inner>, worker: Arc<Worker>, image: &Arc<Image>) -> Result<Prepared, PoolError> {
    let step = |step| move |source| PoolError::Step { step, source };
    failpoint!("pool.prepare", |source| PoolError::Step { step: "preparing a worker", source });
    let (latch, memfd) = Latch::new().map_err(step("creating a latch"))?;
    let layers = image.read_only_layers().map_err(step("opening the image read-only"))?;
    let descriptors: Vec<BorrowedFd<'_>> = std::iter::once(&memfd).chain(layers).map(AsFd::as_fd).collect();
    let dependent: Weak<Inner> = Arc::downgrade(inner);
    image.notify_on_drop(dependent);
    code::send_code(inner, &worker, image)?;
    let log = code::prepare_log(inner, &worker, image)?;
    let cache = worker.disk_cache(image);
    worker.send_disk_cache(cache.as_deref())?;
    *worker.prepared_cache.lock() = cache;
    worker.mail().await_done();
    let recorded = image.working_set().iter().flat_map(|run| {
        (run.start.0..run.start.0.saturating_add(run.count)).map(|extent| (usize::from(run.region), ExtentIndex(extent)))
    });
    let extents = image.first_touches().into_iter().chain(recorded.take(MAPPED_AHEAD_MAX));
    let first = extents.filter_map(|(region, extent)| match image.regions().get(region)?.kind() {
        RegionKind::Ram(start) => Some(GuestAddress(start.0 + extent.byte_offset())),
        RegionKind::Disk(_) => None,
    });
    let request =
        ToWorker::Prepare { image: image.wire().to_vec(), first: first.collect(), written: image.usual_writes.ranges() };
    worker.send(&request, &descriptors)?;
    worker.wait(|mail| mail.is_done.then_some(()))?;
    Ok(Prepared { worker, latch, log })
}

impl Dependent for Inner {
    fn image_is_gone(&self) {
        self.code.forget_dropped();
        // A builder that misses this notification checks again after `keeper::IDLE_CHECK_INTERVAL`.
        self.changed.notify_all();
    }
}
