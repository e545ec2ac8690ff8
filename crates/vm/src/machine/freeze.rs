//! Freeze: makes an image of a machine at one instant, whether it is running or paused.
//!
//! ```text
//! first parent     pause ─▶ capture ─▶ map its memfd privately ─▶ seal ─▶ resume          no copy
//! child            pause ─▶ capture ─▶ find its changes ─▶ fork the copier ─▶ resume ─▶ copier writes
//! ```
//!
//! All fallible steps come before the point of no return; after a failure the machine continues unchanged. After a freeze the
//! first parent is an ordinary child of its own image. The changes of a child are [assembled](crate::image::assembly) into an
//! image by the node.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use thiserror::Error;
use types::manifest::{WORKING_SET_RUNS_MAX, WorkingSetRun};
use types::{ExtentIndex, ExtentMap, LayerIndex, PageIndex, Reason, Run, Source};

use super::{Backing, Ended, Machine, PauseError};
use crate::host::Host;
use crate::image::assembly::{Assembly, AssemblyError, Inputs};
use crate::image::changes::Changes;
use crate::image::copier_link::CopierLink;
use crate::image::patch::PAGES_MAX;
use crate::image::{Image, Policy};
use crate::memfd;
use crate::page_set::PageSet;
use crate::state::{self, MachineState, StateError};
use crate::sys::copier::{self, CopyJob, RegionCopy, Sockets, Turn};
use crate::sys::pagemap::scan_touched;
use crate::sys::slot::{Content, Piece};

/// The result of a freeze: the new image, with timings and sizes.
#[derive(Debug)]
pub struct Frozen {
    /// The image.
    pub image: Arc<Image>,
    /// Timings and sizes of the freeze.
    pub report: FreezeReport,
}

/// Duration of each step of a freeze, and the amount of memory copied.
#[derive(Clone, Copy, Debug, Default)]
pub struct FreezeReport {
    /// The stall: time from the request to pause the guest until the request to resume it. [`Machine::last_stall`] also
    /// includes the time until the vCPU thread was scheduled again.
    pub stall: Duration,
    /// Part of the stall: time until every vCPU had paused.
    pub rest: Duration,
    /// Part of the stall: time to read registers and devices.
    pub capture: Duration,
    /// Part of the stall: time to find the dirty pages.
    pub scan: Duration,
    /// Part of the stall: time to fork the process that copies dirty memory, or to remap the memory of a booted machine.
    pub instant: Duration,
    /// Time from when the guest resumed until its changes were completely copied; 0 if nobody waited for that.
    pub copy: Duration,
    /// Pages that the machine had written since its last rebase or its fork; 0 for a first parent, where they are not counted.
    pub dirty_pages: u64,
    /// Extents that were copied into the image's own layer; 0 for a first parent.
    pub copied_extents: u64,
}

/// Failure to freeze a machine. The machine continues unchanged, unless it has stopped.
#[derive(Debug, Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum FreezeError {
    #[error(transparent)]
    Pause(#[from] PauseError),
    #[error("the machine has ended ({0})")]
    Ended(Ended),
    #[error(transparent)]
    State(#[from] StateError),
    #[error("{step} failed: {source}")]
    Step { step: &'static str, source: io::Error },
}

impl FreezeError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Pause(_) => "find out why the machine's pages do not arrive, then fork again from its image",
            Self::Ended(_) => "fork again from its image",
            Self::State(error) => error.remedy(),
            Self::Step { source, .. } => match source.raw_os_error() {
                Some(libc::ENOMEM | libc::ENOSPC) => "kill other machines to free memory on the host",
                Some(libc::EMFILE | libc::ENFILE) => "raise the limit on open files (ulimit -n, fs.file-max)",
                _ => "check the kernel log (dmesg) for the cause",
            },
        }
    }
}

/// The means by which a child copies its changes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CopyOrder<'a> {
    /// An empty layer for each region.
    pub(crate) layers: &'a [File],
    pub(crate) sockets: Sockets<'a>,
    /// Whether a copier may be forked. Otherwise the pages are copied during the pause.
    pub(crate) may_fork: bool,
    /// Whether a userfaultfd tracks writes to some of the machine's memory.
    pub(crate) is_tracked: bool,
    /// For each region, the extents of the last image that are in a layer which is still arriving.
    pub(crate) arriving: &'a [Vec<Range<u32>>],
}

/// A freeze in progress: the state is captured and the machine runs again while the image is being completed.
#[derive(Debug)]
#[must_use = "the image is only complete after `finish`"]
pub struct Freezing {
    image: Arc<Image>,
    report: FreezeReport,
    /// The assembly of the image, unless the machine was a first parent.
    assembly: Option<Arc<Assembly>>,
    began_copy: Instant,
}

/// Data captured during the pause: everything of an image except its layers.
#[derive(Debug)]
pub(crate) struct Captured {
    pub(crate) state: MachineState,
    /// The extent map of each region of a first parent.
    pub(crate) maps: Vec<ExtentMap>,
    /// The changes in each region of a child.
    pub(crate) changes: Vec<Changes>,
    /// Number of the mark at which the node keeps the disk; 0 without a disk.
    pub(crate) disk_mark: u64,
    pub(crate) report: FreezeReport,
}

impl Freezing {
    /// Waits until the image is complete, and seals it.
    ///
    /// # Errors
    /// If copying or sealing fails. The machine is not affected.
    pub fn finish(self) -> Result<Frozen, FreezeError> {
        let Self { image, mut report, assembly, began_copy } = self;
        let Some(assembly) = assembly else { return Ok(Frozen { image, report }) };

        assembly.finish().map_err(|error| match error {
            AssemblyError::Step { step, source } => FreezeError::Step { step, source },
            AssemblyError::Absent(error) => step("completing the image")(io::Error::other(error)),
        })?;
        report.copy = began_copy.elapsed();
        Ok(Frozen { image, report })
    }
}

impl Machine {
    /// Makes an image of a machine in this process. If the machine runs, it is paused for that, and resumes before the image is
    /// complete. Returns when the image is complete. Only a pool rebases its machines, so each such image builds on the one that
    /// the machine was forked from.
    ///
    /// # Errors
    /// If the machine has stopped or does not pause in time, or its state or memory cannot be captured.
    pub fn freeze(&mut self, host: &Host) -> Result<Frozen, FreezeError> {
        self.begin_freeze(host)?.finish()
    }

    /// First part of [`Machine::freeze`]. Returns as soon as the machine has resumed.
    ///
    /// # Errors
    /// As [`Machine::freeze`].
    pub fn begin_freeze(&mut self, host: &Host) -> Result<Freezing, FreezeError> {
        let Some(base) = self.image().cloned() else {
            let report = self.capture_first_parent()?.report;
            let image = Arc::clone(self.image().expect("a frozen first parent is backed by its image"));
            return Ok(Freezing { image, report, assembly: None, began_copy: Instant::now() });
        };

        let layers = memfd::new_layers(self.class).map_err(step("memfd_create"))?;
        let (copier, [messages, lifeline]) = CopierLink::new(self.class.memory()).map_err(step("creating a socket"))?;
        let sockets = Sockets { messages: messages.as_fd(), lifeline: lifeline.as_fd() };
        let order = CopyOrder { layers: &layers, sockets, may_fork: true, is_tracked: false, arriving: &[] };
        let Captured { state, changes, mut report, .. } = self.capture_changes(host, order)?;
        let began_copy = Instant::now();
        report.dirty_pages = changes.iter().map(|changes| changes.written.len()).sum();

        let inputs = Inputs {
            previous: base.regions(),
            changes,
            layers,
            copier: Some(Arc::new(copier)),
            arriving: None,
            policy: Policy::PLAIN,
        };
        let assembly = Arc::new(Assembly::new(inputs));
        report.copied_extents = assembly.extent_count();
        let regions = assembly.early_regions().expect("the plain policy makes no loose pages");
        let image = Image::new(self.frame.core.cpu.of_images(), state, self.class, regions, self.identity_page, Some(&base));
        Ok(Freezing { image: Arc::new(image), report, assembly: Some(assembly), began_copy })
    }

    /// Captures a machine that has its own memory, and makes that memory an image.
    pub(crate) fn capture_first_parent(&mut self) -> Result<Captured, FreezeError> {
        if let Some(ended) = self.ended() {
            return Err(FreezeError::Ended(ended));
        }

        let Backing::Own(memfds) = &self.backing else { unreachable!("the caller has checked that there is no image") };
        let layers: io::Result<Vec<File>> = memfds.iter().map(File::try_clone).collect();
        self.freeze_in_place(layers.map_err(step("duplicating a descriptor"))?)
    }

    fn freeze_in_place(&mut self, layers: Vec<File>) -> Result<Captured, FreezeError> {
        // Fill short holes with zeros, so that no access by a child can grow the image. Most of this happens while the guest
        // still runs; the pause only handles what the guest touched since.
        let filled: io::Result<Vec<ExtentMap>> = layers.iter().map(|layer| fill_short_holes(layer, None)).collect();
        let filled = filled.map_err(step("storing short runs of zeros"))?;
        let mut pause = Pause::begin(self)?;
        let (state, disk_mark) = pause.capture(self)?;
        let maps: io::Result<Vec<ExtentMap>> =
            layers.iter().zip(&filled).map(|(layer, filled)| fill_short_holes(layer, Some(filled))).collect();
        let maps = maps.map_err(step("storing short runs of zeros"))?;
        pause.report.scan = pause.lap();
        if let Err(source) = self.map_privately(&maps, &layers) {
            self.map_shared_again(&layers);
            return Err(FreezeError::Step { step: "mapping the image", source });
        }
        let image =
            Image::first(self.frame.core.cpu.of_images(), state.clone(), self.class, maps.clone(), layers, self.identity_page);
        let sealed = image.seal();
        // Switch the backing to the image even if sealing failed: the memory is remapped, and nothing else writes to the
        // memfds.
        self.backing = Backing::Image(Arc::new(image));
        // Writes to the shared mapping have left no trace, so pages that were reported as free may be in use again.
        self.mapped.lock().freed = PageSet::default();
        sealed.map_err(step("sealing the image"))?;
        pause.report.instant = pause.lap();
        Ok(Captured { state, maps, changes: Vec::new(), disk_mark, report: pause.end() })
    }

    /// Captures a machine that has an image, and starts copying the pages that have changed since its last one.
    pub(crate) fn capture_changes(&mut self, host: &Host, order: CopyOrder<'_>) -> Result<Captured, FreezeError> {
        assert_eq!(order.layers.len(), self.memory.slots().len(), "a new layer for each region");
        if let Some(ended) = self.ended() {
            return Err(FreezeError::Ended(ended));
        }

        let turn = Turn::wait();
        let mut pause = Pause::begin(self)?;
        let (state, disk_mark) = pause.capture(self)?;

        let changes: io::Result<Vec<Changes>> =
            (0..order.layers.len()).map(|region| self.take_changes(host, region, order)).collect();
        let changes = changes.map_err(step("reading the pagemap"))?;
        pause.report.scan = pause.lap();

        failpoint!("freeze.copier", |source| FreezeError::Step { step: "forking the copier", source });
        let regions: Vec<RegionCopy<'_>> = (self.memory.slots().iter().zip(&changes).zip(order.layers))
            .map(|(((_, slot), changes), layer)| RegionCopy { slot, pages: &changes.written, layer: layer.as_fd() })
            .collect();
        if order.may_fork {
            turn.start(&regions, order.sockets).map_err(step("forking the copier"))?;
        } else {
            self.copy_during_pause(&regions, order.sockets.messages).map_err(step("copying the written pages"))?;
        }
        pause.report.instant = pause.lap();

        #[cfg(feature = "testing")]
        self.write_full_copy();
        Ok(Captured { state, maps: Vec::new(), changes, disk_mark, report: pause.end() })
    }

    /// Captures a machine for a [patch](crate::image::patch). Its pages stay private, so later freezes find them again.
    pub(crate) fn capture_small(&mut self, host: &Host, pages: BorrowedFd<'_>) -> Result<Captured, FreezeError> {
        if let Some(ended) = self.ended() {
            return Err(FreezeError::Ended(ended));
        }

        let mut pause = Pause::begin(self)?;
        let (state, disk_mark) = pause.capture(self)?;
        let changes = self.copy_if_few(host, pages)?;
        pause.report.scan = pause.lap();

        #[cfg(feature = "testing")]
        if Changes::written_count(&changes) <= PAGES_MAX {
            self.write_full_copy();
        }
        Ok(Captured { state, maps: Vec::new(), changes, disk_mark, report: pause.end() })
    }

    /// Returns the pages that may differ from the image. If they are few enough for a patch, it also writes them to `file`, one
    /// after another. The machine must be paused.
    pub(super) fn copy_if_few(&self, host: &Host, file: BorrowedFd<'_>) -> Result<Vec<Changes>, FreezeError> {
        let mut changes = Vec::new();
        for region in 0..self.memory.slots().len() {
            let written =
                self.written_pages(host, region, self.pages_of_region(region)).map_err(step("reading the pagemap"))?;
            changes.push(Changes { written, freed: Vec::new() });
        }
        if Changes::written_count(&changes) > PAGES_MAX {
            return Ok(changes);
        }

        let mut at = 0;
        for (region, changes) in changes.iter().enumerate() {
            for pages in changes.written.ranges() {
                let (from, bytes) = self.host_range(region, &pages);
                let job = CopyJob { from, len: usize::try_from(bytes).expect("64-bit host"), to: file, at };
                copier::copy_in_place(&self.memory, &job).map_err(step("copying the written pages"))?;
                at += bytes;
            }
        }
        Ok(changes)
    }

    fn copy_during_pause(&self, regions: &[RegionCopy<'_>], socket: BorrowedFd<'_>) -> io::Result<()> {
        for (number, region) in regions.iter().enumerate() {
            region.pages.ranges().try_for_each(|pages| self.touch(number, pages))?;
        }
        copier::copy_without_copier(regions, socket)
    }

    #[cfg(feature = "testing")]
    fn write_full_copy(&mut self) {
        let Some(file) = self.full_copy.take() else { return };
        let mut bytes = vec![0; types::EXTENT_LEN];
        for page in self.pages_of_region(0).step_by(16) {
            self.memory.read(self.guest_address(0, page), &mut bytes).expect("RAM");
            std::os::unix::fs::FileExt::write_all_at(&file, &bytes, page * types::PAGE_SIZE).expect("room for the full copy");
        }
    }

    /// Returns the extents that the machine has read or written so far. Nearby runs are merged until they fit in a manifest
    /// head.
    pub(crate) fn touched(&self, host: &Host) -> io::Result<Vec<WorkingSetRun>> {
        let mut runs: Vec<WorkingSetRun> = Vec::new();
        for (region, (_, slot)) in (0u8..).zip(self.memory.slots()) {
            scan_touched(&host.pagemap, slot.start(), slot.len() as u64, |pages| {
                let (start, end) = (PageIndex(pages.start).extent(), PageIndex(pages.end - 1).extent().0 + 1);
                match runs.last_mut() {
                    Some(last) if last.region == region && start.0 <= last.start.0 + last.count => {
                        last.count = last.count.max(end - last.start.0);
                    }
                    _ => runs.push(WorkingSetRun { region, start, count: end - start.0 }),
                }
            })?;
        }
        let mut gap = 1;
        while runs.len() > WORKING_SET_RUNS_MAX {
            let mut joined: Vec<WorkingSetRun> = Vec::with_capacity(runs.len());
            for run in runs {
                match joined.last_mut() {
                    Some(last) if last.region == run.region && run.start.0 <= last.start.0 + last.count + gap => {
                        last.count = run.start.0 + run.count - last.start.0;
                    }
                    _ => joined.push(run),
                }
            }
            (runs, gap) = (joined, gap * 2);
        }
        Ok(runs)
    }

    /// Replaces a first parent's shared mapping of each region with a private (copy-on-write) mapping, as its children will
    /// have.
    fn map_privately(&mut self, maps: &[ExtentMap], layers: &[File]) -> io::Result<()> {
        for (((_, slot), map), layer) in self.memory.slots_mut().iter_mut().zip(maps).zip(layers) {
            slot.map(map.runs().iter().map(|run| Piece {
                bytes: run.bytes(),
                content: match run.source {
                    Source::Zero => Content::Zero,
                    Source::Layer(_) => Content::Private(layer.as_fd()),
                },
            }))?;
            failpoint!("freeze.map", |source| source);
        }
        Ok(())
    }

    /// Reverts a [`Machine::map_privately`] that failed partway. Nothing has been written since, so no data is lost. If this
    /// mapping fails too, the machine is stopped.
    fn map_shared_again(&mut self, layers: &[File]) {
        for ((_, slot), layer) in self.memory.slots_mut().iter_mut().zip(layers) {
            let bytes = 0..slot.len() as u64;
            if let Err(error) = slot.map([Piece { bytes, content: Content::Shared(layer.as_fd()) }]) {
                let detail = format!("cannot remap guest memory after a failed freeze ({error})");
                self.frame.monitor.end(Ended { reason: Reason::Oom, detail });
                return;
            }
        }
    }
}

/// Keeps a machine paused for a freeze. Dropping it resumes the guest, even on an error path.
pub(super) struct Pause {
    monitor: Option<Arc<super::monitor::Monitor>>,
    began: Instant,
    lap: Instant,
    report: FreezeReport,
}

impl Pause {
    pub(super) fn begin(machine: &Machine) -> Result<Self, FreezeError> {
        let began = Instant::now();
        machine.pause_vcpus()?;
        let monitor = machine.running.then(|| Arc::clone(&machine.frame.monitor));
        let mut pause = Self { monitor, began, lap: began, report: FreezeReport::default() };
        pause.report.rest = pause.lap();
        match machine.ended() {
            Some(ended) => Err(FreezeError::Ended(ended)),
            None => Ok(pause),
        }
    }

    /// Returns the machine's state, and the number of the mark on its disk.
    fn capture(&mut self, machine: &Machine) -> Result<(MachineState, u64), FreezeError> {
        let state = state::capture(&machine.frame.core)?;
        let disk_mark = machine.frame.core.bus.lock().mark_disk();
        self.report.capture = self.lap();
        Ok((state, disk_mark.map_err(step("taking a snapshot of the disk"))?))
    }

    /// Returns the time since the previous call, and restarts the stopwatch.
    fn lap(&mut self) -> Duration {
        let now = Instant::now();
        now - std::mem::replace(&mut self.lap, now)
    }

    fn end(mut self) -> FreezeReport {
        self.report.stall = self.began.elapsed();
        self.report
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        if let Some(monitor) = &self.monitor {
            monitor.run();
        }
    }
}

/// Fills all holes shorter than [`types::extents::ZERO_RUN_EXTENTS`] with zeros, and returns the resulting map. `filled` is the
/// map from an earlier call, whose filled ranges are skipped.
fn fill_short_holes(memfd: &File, filled: Option<&ExtentMap>) -> io::Result<ExtentMap> {
    let extents = memfd::data_extents(memfd)?;
    let count = u32::try_from(memfd::size(memfd)? / types::EXTENT_SIZE).expect("at most 32 GiB");
    let map = ExtentMap::from_data(count, &extents, LayerIndex(0));
    let new: Vec<Range<u32>> = match filled {
        None => map.data_runs().map(Run::extents).collect(),
        Some(filled) => {
            let holes = || filled.runs().iter().filter(|run| run.source == Source::Zero);
            let overlap = |run: &Run, hole: &Run| run.start.max(hole.start).0..run.extents().end.min(hole.extents().end);
            map.data_runs().flat_map(|run| holes().map(|hole| overlap(run, hole))).filter(|range| !range.is_empty()).collect()
        }
    };
    for extents in new {
        memfd::fill_holes(memfd, ExtentIndex(extents.start).byte_offset()..ExtentIndex(extents.end).byte_offset())?;
    }
    Ok(map)
}

pub(super) fn step(step: &'static str) -> impl Fn(io::Error) -> FreezeError {
    move |source| FreezeError::Step { step, source }
}
