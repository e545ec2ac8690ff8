//! Parked machines, which have no process: a [patch](crate::image::patch) over their image, their state, their disks and their link.
//!
//! ```text
//! worker   Park: pause, copy the written pages ·········▶ killed
//! node                      compare them with the image ─▶ Parked ─▶ Patch ··········▶ open the latch
//! a prepared worker                                                  apply the patch    restore the state, advance the clocks
//! ```
//!
//! The guest's devices must be unused, so that their saved state is all there is. The caller decides whether the guest can do
//! without its timers.

use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use types::MachineId;

use super::machine::Jailed;
use super::patch::WrittenPages;
use super::seats::{self, Prepared};
use super::{Inner, Pool, PoolError, RateLimits, code, keeper};
use crate::device::virtio::net::flows::Flow;
use crate::disk::Drives;
use crate::image::Image;
use crate::image::changes::Changes;
use crate::image::patch::{PAGES_MAX, Patch};
use crate::state::MachineState;
use crate::worker::monotonic_ns;
use crate::worker::protocol::{Continuation, ToWorker, WireParked};

/// A machine without a process. Dropping it ends the machine.
#[derive(Debug)]
pub struct Parked {
    id: MachineId,
    /// The image that it was forked from. The patch is relative to its [base](Image::patch_base).
    image: Arc<Image>,
    patch: Patch,
    /// The machine state, encoded.
    state: Vec<u8>,
    continuation: Continuation,
    /// `None` if the machine has no disk, or has been woken.
    drives: Mutex<Option<Drives>>,
    link: Option<OwnedFd>,
    limit_bytes: u64,
    carried_bytes: u64,
}

impl Parked {
    /// See [`Jailed::root_disk`].
    #[must_use]
    pub fn root_disk(&self) -> Option<crate::disk::Disk> {
        self.drives.lock().as_ref()?.root_disk().ok()
    }

    /// Returns the memory that the machine takes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.patch.bytes() + (self.state.len() + self.continuation.console.len()) as u64
    }

    /// Returns the guest's private memory after a wake.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.patch.applied_bytes()
    }

    /// Returns the machine's link to the router, which becomes readable when a packet arrives.
    #[must_use]
    pub fn link(&self) -> Option<BorrowedFd<'_>> {
        self.link.as_ref().map(AsFd::as_fd)
    }

    /// See [`Jailed::console`].
    #[must_use]
    pub fn console(&self) -> (Vec<u8>, u64) {
        (self.continuation.console.clone(), self.continuation.dropped_bytes)
    }

    /// See [`Jailed::flows`].
    #[must_use]
    pub fn flows(&self) -> Vec<Flow> {
        self.continuation.flows.clone()
    }
}

impl Jailed {
    /// Whether [`Self::park`] can succeed, as far as the node knows without asking the worker.
    #[must_use]
    pub fn may_be_parked(&self) -> bool {
        // This waits for no freeze.
        self.last.try_turn().is_some_and(|turn| self.may_be_a_patch(&turn))
    }

    /// Turns the machine into a patch, and kills its worker. Returns `None`, and lets it run on, if it has written too much, is
    /// paused, has a tap or an open stream, has just used its disk, or has exchanged a frame since `quiet_since`. Make no other request meanwhile.
    ///
    /// # Errors
    /// If the worker fails or sends an invalid response. The machine continues unchanged unless it has stopped.
    pub fn park(&self, quiet_since: Instant) -> Result<Option<Parked>, PoolError> {
        // A program that has waited for the disk may have set a timer since.
        let has_used_disk = self.worker.disk.get().is_some_and(|disk| disk.has_been_busy());
        let Some(turn) = self.last.try_turn().filter(|_| !has_used_disk) else { return Ok(None) };
        let Some(image) = self.image().filter(|_| self.may_be_a_patch(&turn)) else { return Ok(None) };
        let pages = WrittenPages::create(&turn)?;

        // The clock is read first, so that the result is too early rather than too late.
        let now_ns = monotonic_ns();
        let quiet_since_ns = now_ns.saturating_sub(u64::try_from(quiet_since.elapsed().as_nanos()).unwrap_or(u64::MAX));
        self.worker.mail().await_parked();
        self.worker.send(&ToWorker::Park { quiet_since_ns }, &[pages.file.as_fd()])?;
        let Some(wire) = self.worker.wait(|mail| mail.parked.take())?.map_err(PoolError::Failed)? else { return Ok(None) };

        let parked = self.take_over(image, *wire, &pages.file);
        match &parked {
            Ok(Some(_)) => self.kill(),
            Ok(None) | Err(_) => self.request_done(&ToWorker::Resume, &[])?,
        }
        parked
    }

    /// Takes a paused machine from its worker. The worker is not trusted, but most of its report only goes to the next one.
    fn take_over(&self, image: Arc<Image>, wire: WireParked, pages: &File) -> Result<Option<Parked>, PoolError> {
        let WireParked { changes, state, continuation } = wire;
        let is_plugged = continuation.is_plugged;
        let changes = Changes::decode(&changes, self.class()).map_err(|error| PoolError::Lie { what: error.to_string() })?;
        MachineState::decode(&state).map_err(|error| PoolError::Lie { what: error.to_string() })?;
        if Changes::written_count(&changes) > PAGES_MAX {
            return Err(PoolError::Lie { what: "too many pages for a patch".to_owned() });
        }

        let base = image.patch_base();
        let patch = Patch::between(base.regions(), &base.usual_writes, &changes, pages, |_| Ok(()));
        let patch = patch.map_err(|source| PoolError::Step { step: "comparing memory with the image", source })?;

        let link = self.worker.mail().link.take().filter(|_| is_plugged);
        if is_plugged && link.is_none() {
            return Ok(None);
        }

        // Nothing may fail after the disks have been taken.
        let drives = self.worker.disk.get().and_then(|attachment| attachment.take_drives());
        if drives.is_none() && self.class().disk().is_some() {
            // The worker has exited, and its disks have gone with it.
            return Ok(None);
        }
        Ok(Some(Parked {
            id: self.id(),
            image,
            patch,
            state,
            continuation,
            drives: Mutex::new(drives),
            link,
            limit_bytes: self.last.limit_bytes,
            carried_bytes: self.carried_bytes,
        }))
    }
}

impl Pool {
    /// Continues a parked machine in a new worker, under its rate limits. Its clocks include the time for which it was parked. After a success, `parked`
    /// must be dropped.
    ///
    /// # Errors
    /// If no worker can take the machine. It then stays parked.
    pub fn wake(&self, parked: &Parked, limits: Option<RateLimits>) -> Result<Jailed, PoolError> {
        let base = parked.image.patch_base();
        let mut demand = keeper::Demand::of_children(&self.inner, base, 1);
        if let Some(prepared) = demand.take_prepared() {
            // The worker may have been dying when it was taken.
            match wake_in(&self.inner, parked, limits, prepared) {
                Ok(jailed) => return Ok(jailed),
                Err(_) => demand = keeper::Demand::of(&self.inner, parked.image.class()),
            }
        }

        let (worker, _) = demand.take()?;
        let prepared = seats::prepare(&self.inner, Arc::clone(&worker), base).inspect_err(|_| worker.kill())?;
        wake_in(&self.inner, parked, limits, prepared)
    }
}

fn wake_in(inner: &Arc<Inner>, parked: &Parked, limits: Option<RateLimits>, prepared: Prepared) -> Result<Jailed, PoolError> {
    let Prepared { worker, latch, log } = prepared;
    let failed = |step| move |source| PoolError::Step { step, source };

    // From here on, an early return kills the worker.
    let mut jailed = Jailed::child(parked.id, inner, Arc::clone(&worker), &parked.image, parked.limit_bytes);
    jailed.carried_bytes = parked.carried_bytes;
    if parked.limit_bytes < jailed.class().memory().bytes() {
        jailed.last.limit_memory(0)?;
    }
    if let Some(limits) = limits {
        jailed.limit_rates(limits)?;
    }

    let patch = parked.patch.to_file().map_err(failed("unpacking the machine's patch"))?;
    let link = parked.link.as_ref().map(OwnedFd::try_clone).transpose().map_err(failed("duplicating a descriptor"))?;
    let descriptors: Vec<BorrowedFd<'_>> = [patch.as_fd()].into_iter().chain(parked.link()).collect();
    let request = ToWorker::Patch { state: parked.state.clone(), continuation: Some(Box::new(parked.continuation.clone())) };
    jailed.request_done(&request, &descriptors)?;

    // The guest may run from here on, so a failure ends the machine, and the pool reports that like any other end.
    let mut mail = worker.mail();
    if let Some(ended) = mail.ended.clone() {
        return Err(PoolError::NeverRan(ended));
    }
    mail.machine = Some(parked.id);
    mail.is_continued = true;
    mail.link = link;
    drop(mail);

    let cache = worker.prepared_cache.lock().take();
    if let Some((attachment, drives)) = worker.disk.get().zip(parked.drives.lock().take()) {
        attachment.insert_drives(parked.id, drives, cache);
    }
    latch.open(parked.id);
    worker.mail().latch = Some(latch);
    code::note_fork(inner, parked.image.patch_base(), || log);

    if let Err(error) = worker.wait(|mail| mail.running) {
        worker.kill_as_crashed(format!("cannot continue the machine after it was parked: {error}"));
    }
    Ok(jailed)
}
