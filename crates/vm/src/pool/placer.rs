//! Serves the page faults of a child whose image has loose pages, or is still being copied from its machine.
//!
//! Such ranges are registered for minor faults, so the child maps no page there by itself. At each fault, its thread in the node
//! copies the extent's loose pages into the child, and maps the others from their layer. The child shares those with its siblings.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags};
use rustix::time::Timespec;
use types::{EXTENT_LEN, ExtentIndex, PAGE_SIZE, Reason};

use super::PoolError;
use super::tracker::Tracker;
use super::worker::Worker;
use crate::counters::COPIED_BYTES;
use crate::ended::Ended;
use crate::image::Image;
use crate::image::assembly::Incomplete;
use crate::image::loose::{LooseExtent, PAGE_LEN};
use crate::page_set::bit_runs;
use crate::worker::protocol::{LazyRange, ToWorker};

const STACK_SIZE: usize = 512 << 10;
/// Interval at which an idle thread checks whether the image has been copied.
const COPY_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// A range that cannot be unregistered is halved, down to this many extents.
const UNREGISTER_EXTENTS_MIN: usize = 32;

struct Placer {
    worker: Arc<Worker>,
    tracker: Arc<Tracker>,
    image: Arc<Image>,
    /// The ranges that are being copied, until the copy is complete.
    copying: Vec<LazyRange>,
    /// Whether some ranges stay registered after the copy.
    has_lasting_ranges: bool,
}

/// Prepares a worker for the fork of `image`, if that needs its page faults served. Call this before the fork request is sent.
pub(super) fn start(worker: &Arc<Worker>, image: &Arc<Image>) -> Result<(), PoolError> {
    let ranges = lazy_ranges(image)?;
    if ranges.is_empty() {
        return Ok(());
    }

    let missing = || PoolError::Step { step: "receiving the worker's userfaultfd", source: rustix::io::Errno::MFILE.into() };
    let tracker = worker.tracker().ok_or_else(missing)?;
    let (copying, loose): (Vec<LazyRange>, Vec<LazyRange>) = ranges.iter().cloned().partition(|range| range.is_being_copied);
    for range in &loose {
        tracker.add_lazy(usize::from(range.region), &range.extents);
    }

    let has_lasting_ranges = !loose.is_empty();
    let placer = Placer { worker: Arc::clone(worker), tracker, image: Arc::clone(image), copying, has_lasting_ranges };
    let thread = std::thread::Builder::new().name("placer".into()).stack_size(STACK_SIZE).spawn(move || placer.live());
    thread.map_err(|source| PoolError::Step { step: "starting a thread", source })?;
    worker.send(&ToWorker::Lazy(ranges), &[])
}

fn lazy_ranges(image: &Image) -> Result<Vec<LazyRange>, PoolError> {
    let result = image.assembly().map_or(Some(Ok(())), |assembly| assembly.result());
    let is_being_copied = result.transpose()?.is_none();

    let mut ranges = Vec::new();
    for (region, memory) in (0..).zip(image.regions()) {
        ranges.extend(memory.loose_ranges().into_iter().map(|extents| LazyRange { region, extents, is_being_copied: false }));
        if is_being_copied {
            ranges.extend(memory.own_extents().into_iter().map(|extents| LazyRange { region, extents, is_being_copied }));
        }
    }
    Ok(ranges)
}

impl Placer {
    fn live(mut self) {
        // The descriptor stays open until the worker has exited, so its threads go on waiting instead of seeing stale pages.
        if let Err(ended) = self.serve() {
            self.worker.kill_with_reason(ended);
        }
    }

    /// Serves page faults until the worker exits or can cause no more.
    fn serve(&mut self) -> Result<(), Ended> {
        while self.has_lasting_ranges || !self.copying.is_empty() {
            if !self.wait().map_err(|error| failed(&error))? {
                return Ok(());
            }

            let mut faults = Vec::new();
            self.tracker
                .watch
                .read(|address| faults.extend(self.tracker.record_fault(address)))
                .map_err(|error| failed(&error))?;
            faults.dedup();
            for (region, extent) in faults {
                self.serve_fault(region, extent)?;
            }

            self.check_copy()?;
        }
        Ok(())
    }

    /// Waits for a page fault, or until the copy should be checked. Returns `false` if the worker has exited.
    fn wait(&self) -> io::Result<bool> {
        let interval = Timespec::try_from(COPY_CHECK_INTERVAL).expect("a short time");
        let timeout = (!self.copying.is_empty()).then_some(&interval);
        let mut fds = [PollFd::new(&self.tracker.watch, PollFlags::IN), PollFd::new(&self.worker.channel, PollFlags::HUP)];
        rustix::io::retry_on_intr(|| rustix::event::poll(&mut fds, timeout))?;
        Ok(fds[1].revents().is_empty())
    }

    fn serve_fault(&self, region: u8, extent: ExtentIndex) -> Result<(), Ended> {
        let is_being_copied = self.copying.iter().any(|range| range.region == region && range.extents.contains(&extent.0));
        if let Some(assembly) = self.image.assembly().filter(|_| is_being_copied) {
            assembly.complete_extent(region, extent).map_err(source_lost)?;
        }

        let region = usize::from(region);
        let lazy = self.tracker.lock_lazy();
        let is_lazy = lazy[region].extent_mask(extent) != 0;
        let is_skipped = planted!(LoosePagesAreNotPlaced) && extent >= types::PageIndex(crate::SPARED_PAGES).extent();
        let loose = self.image.regions()[region].loose().get(extent).filter(|_| is_lazy && !is_skipped);
        let placed = self.place(region, extent, loose);
        drop(lazy);

        // EINVAL: the fault is older than the mapping that is there now, which has no minor faults.
        if let Err(error) = placed
            && (is_lazy || error.raw_os_error() != Some(libc::EINVAL))
        {
            return Err(failed(&error));
        }
        self.wake(region, &(extent.0..extent.0 + 1));
        Ok(())
    }

    /// Maps all pages of an extent that the child has not mapped yet.
    fn place(&self, region: usize, extent: ExtentIndex, loose: Option<&LooseExtent>) -> io::Result<()> {
        let address = |offset: u64| self.tracker.address(region, extent.byte_offset() + offset);
        for (offset, page) in loose.into_iter().flat_map(LooseExtent::pages) {
            if self.tracker.watch.place_protected(address(offset as u64), page)? {
                COPIED_BYTES.add(PAGE_SIZE);
            }
        }

        let shared = !loose.map_or(0, LooseExtent::mask);
        for pages in bit_runs(shared.into()) {
            self.tracker.watch.map_shared(address(pages.start * PAGE_SIZE), pages.count() * PAGE_LEN)?;
        }
        Ok(())
    }

    /// Lets the child map the copied ranges by itself, once the copy is complete.
    fn check_copy(&mut self) -> Result<(), Ended> {
        let Some(result) = self.image.assembly().filter(|_| !self.copying.is_empty()).and_then(|assembly| assembly.result())
        else {
            return Ok(());
        };
        result.map_err(source_lost)?;

        // The worker has registered its ranges only when it runs.
        if self.worker.mail().running.is_none() {
            return Ok(());
        }
        for range in std::mem::take(&mut self.copying) {
            let is_unregistered = self.unregister(usize::from(range.region), range.extents);
            self.has_lasting_ranges |= !is_unregistered;
        }
        Ok(())
    }

    /// Unregisters extents, and returns whether that succeeded for all. The kernel refuses a range in which the worker has mapped
    /// an ordinary file, such as its disk cache.
    fn unregister(&self, region: usize, extents: Range<u32>) -> bool {
        let start = self.tracker.address(region, ExtentIndex(extents.start).byte_offset());
        if self.tracker.watch.unregister(start, extents.len() * EXTENT_LEN).is_ok() {
            self.wake(region, &extents);
            return true;
        }
        if extents.len() <= UNREGISTER_EXTENTS_MIN {
            return false;
        }

        let middle = extents.start.midpoint(extents.end);
        let has_first_half = self.unregister(region, extents.start..middle);
        self.unregister(region, middle..extents.end) && has_first_half
    }

    fn wake(&self, region: usize, extents: &Range<u32>) {
        let start = self.tracker.address(region, ExtentIndex(extents.start).byte_offset());
        // ESRCH: the child is gone. Nothing else can go wrong, since the range is in the child's own memory.
        self.tracker.watch.wake(start, extents.len() * EXTENT_LEN).unwrap_or_default();
    }
}

fn source_lost(error: Incomplete) -> Ended {
    Ended { reason: Reason::PageSourceLost, detail: error.to_string() }
}

fn failed(error: &io::Error) -> Ended {
    let reason = if error.raw_os_error() == Some(libc::ENOMEM) { Reason::RamUnavailable } else { Reason::PageSourceLost };
    Ended { reason, detail: format!("cannot map a page of its image into the machine: {error}") }
}
