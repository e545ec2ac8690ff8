//! Freeze: makes an image of a machine at one instant, whether it is running or paused.
//!
//! ```text
//! first parent     pause ─▶ capture ─▶ map its memfd privately ─▶ seal ─▶ resume          no copy
//! child            pause ─▶ capture ─▶ scan its private pages ─▶ fork the copier ─▶ resume ─▶ copier writes ─▶ seal
//! ```
//!
//! All fallible steps come before the point of no return; after a failure the machine continues unchanged. After a freeze the
//! first parent is an ordinary child of its own image.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use thiserror::Error;
use types::manifest::{WORKING_SET_RUNS_MAX, WorkingSetRun};
use types::{ExtentIndex, ExtentMap, LayerIndex, PAGE_SIZE, PageIndex, Reason, Run, Source};

use super::{Backing, Ended, Machine, PauseError};
use crate::host::Host;
use crate::image::Image;
use crate::memfd;
use crate::state::{self, MachineState, StateError};
use crate::sys::copier::{self, Copier, CopyJob, Turn};
use crate::sys::pagemap::scan_touched;
use crate::sys::slot::{Content, Piece};

/// The result of a freeze: the new image, with timings and sizes.
#[derive(Debug)]
pub struct Frozen {
    /// The image, sealed and complete.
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
    /// Time from when the guest resumed until its dirty memory was completely copied.
    pub copy: Duration,
    /// Pages that the machine had written since it was forked; 0 for a first parent, where they are not counted.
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

/// Granularity at which a child's memory is copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Copied {
    /// Copy whole extents: those that the child has written to, and untouched neighbours that keep the extent map small.
    Extents,
    /// Copy only the pages that the child has written, and nothing of its base image, which may be partially resident. They are
    /// copied during the pause, since a forked copier would inherit the child's memory but not its userfaultfd. The base's
    /// extent map is kept; the copied pages are those that are not holes in the new layer.
    Pages,
}

/// A freeze in progress: the state is captured and the machine runs again while the image is being completed.
#[derive(Debug)]
#[must_use = "the image is only complete after `finish`"]
pub struct Freezing {
    instant: Captured,
    image: Arc<Image>,
}

/// Data captured during the pause: everything of an image except its layers.
#[derive(Debug)]
#[must_use = "the dirty extents are only copied after `finish_copy`"]
pub(crate) struct Captured {
    pub(crate) state: MachineState,
    /// The new image's extent map for each region. It refers to the base image's layers and to the new layer.
    pub(crate) maps: Vec<ExtentMap>,
    /// Number of the mark at which the node keeps the disk; 0 without a disk.
    pub(crate) disk_mark: u64,
    report: FreezeReport,
    began_copy: Instant,
    /// The process that copies the dirty memory. `None` if nothing is copied in the background.
    copier: Option<Copier>,
}

impl Captured {
    /// Returns the copier process, if any. Poll [`Copier::descriptors`] to learn when the copy may have finished.
    pub(crate) fn copier(&self) -> Option<&Copier> {
        self.copier.as_ref()
    }

    /// Waits until the touched extents are copied.
    pub(crate) fn finish_copy(&mut self) -> Result<FreezeReport, FreezeError> {
        if let Some(copier) = self.copier.take() {
            copier.finish().map_err(step("copying the touched extents"))?;
            failpoint!("freeze.copy", |source| FreezeError::Step { step: "copying the touched extents", source });
            self.report.copy = self.began_copy.elapsed();
        }
        Ok(self.report)
    }
}

impl Freezing {
    /// Waits until the image is complete, and seals it.
    ///
    /// # Errors
    /// If copying or sealing fails. The machine is not affected.
    pub fn finish(self) -> Result<Frozen, FreezeError> {
        let Self { mut instant, image } = self;
        let report = instant.finish_copy()?;
        image.seal().map_err(step("sealing the image"))?;
        Ok(Frozen { image, report })
    }
}

impl Machine {
    /// Makes an image of the machine at this instant. If the machine runs, it is paused for that, and resumes before the image
    /// is complete. Returns when the image is complete.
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
        let base = self.image().cloned();
        let layers = match &base {
            None => Vec::new(),
            Some(_) => memfd::new_layers(self.class).map_err(step("memfd_create"))?,
        };
        let instant = self.capture_instant(host, &layers, Copied::Extents)?;
        let image = match base {
            None => Arc::clone(self.image().expect("a frozen first parent is backed by its image")),
            Some(base) => {
                let (maps, state) = (instant.maps.clone(), instant.state.clone());
                Arc::new(Image::branched(&base, self.frame.core.cpu.of_images(), state, maps, layers, self.identity_page))
            }
        };
        Ok(Freezing { instant, image })
    }

    /// Captures the machine at this instant. If an image already backs it, its dirty memory is copied into `new_layers`, which
    /// has one empty layer for each region.
    pub(crate) fn capture_instant(
        &mut self,
        host: &Host,
        new_layers: &[File],
        copied: Copied,
    ) -> Result<Captured, FreezeError> {
        if let Some(ended) = self.ended() {
            return Err(FreezeError::Ended(ended));
        }
        match &self.backing {
            Backing::Own(memfds) => {
                let layers: io::Result<Vec<File>> = memfds.iter().map(File::try_clone).collect();
                self.freeze_in_place(layers.map_err(step("duplicating a descriptor"))?)
            }
            Backing::Image(base) => {
                let base = Arc::clone(base);
                self.freeze_by_copier(host, &base, new_layers, copied)
            }
        }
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
        sealed.map_err(step("sealing the image"))?;
        pause.report.instant = pause.lap();
        Ok(Captured { state, maps, disk_mark, report: pause.end(), began_copy: Instant::now(), copier: None })
    }

    fn freeze_by_copier(
        &mut self,
        host: &Host,
        base: &Arc<Image>,
        new_layers: &[File],
        copied: Copied,
    ) -> Result<Captured, FreezeError> {
        assert_eq!(new_layers.len(), base.regions().len(), "a new layer for each region");
        let turn = Turn::wait();
        let mut pause = Pause::begin(self)?;
        let (state, disk_mark) = pause.capture(self)?;
        let mut maps = Vec::with_capacity(new_layers.len());
        let (mut jobs, mut inherited) = (Vec::new(), Vec::new());
        for (number, (region, layer)) in base.regions().iter().zip(new_layers).enumerate() {
            let pages = self.written_pages(host, number).map_err(step("reading the pagemap"))?;
            pause.report.dirty_pages += pages.iter().map(|pages| pages.end - pages.start).sum::<u64>();
            let overlay = region.map().overlay(&extents_of(&pages), region.next_layer());
            let job = |at: u64, bytes: u64| {
                let len = usize::try_from(bytes).expect("64-bit host");
                CopyJob { from: self.memory.slot_address(number, at), len, to: layer.as_fd(), at }
            };
            let of_extents = |extents: &Range<u32>| {
                job(u64::from(extents.start) * types::EXTENT_SIZE, extents.len() as u64 * types::EXTENT_SIZE)
            };
            // Let the copier inherit whole extents, not single pages, since each inherited range splits the mapping further.
            inherited.extend(overlay.copied.iter().map(of_extents).map(|job| (job.from, job.len)));
            match copied {
                Copied::Extents => {
                    pause.report.copied_extents += overlay.copied.iter().map(|extents| extents.len() as u64).sum::<u64>();
                    jobs.extend(overlay.copied.iter().map(of_extents));
                    maps.push(overlay.map);
                }
                Copied::Pages => {
                    let of_pages = |pages: &Range<u64>| job(pages.start * PAGE_SIZE, (pages.end - pages.start) * PAGE_SIZE);
                    jobs.extend(pages.iter().map(of_pages));
                    maps.push(region.map().clone());
                }
            }
        }
        pause.report.scan = pause.lap();
        failpoint!("freeze.copier", |source| FreezeError::Step { step: "forking the copier", source });
        let copier = match copied {
            Copied::Extents => Some(turn.start(&self.memory, &inherited, &jobs).map_err(step("forking the copier"))?),
            Copied::Pages => {
                copier::copy_in_place(&self.memory, &jobs).map_err(step("copying the touched pages"))?;
                None
            }
        };
        pause.report.instant = pause.lap();
        Ok(Captured { state, maps, disk_mark, report: pause.end(), began_copy: Instant::now(), copier })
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

/// Returns the extents that contain these pages. Both lists are ascending and disjoint.
fn extents_of(pages: &[Range<u64>]) -> Vec<Range<u32>> {
    let mut touched: Vec<Range<u32>> = Vec::new();
    for pages in pages {
        let extents = PageIndex(pages.start).extent().0..PageIndex(pages.end - 1).extent().0 + 1;
        match touched.last_mut() {
            Some(last) if extents.start <= last.end => last.end = last.end.max(extents.end),
            _ => touched.push(extents),
        }
    }
    touched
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
