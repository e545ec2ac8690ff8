//! Assembles the memory of an image from the previous image and the pages that have changed since.
//!
//! ```text
//! new layer      . . W . . . W W . . . . . W . .      the copier writes the written pages
//!                p p W p p p W W p p . . . . . .      the node fills their extents from the previous image,
//! loose pages                              W          or takes them out as loose pages, and seals the layer
//! ```
//!
//! Children of a large assembly start while it is in progress. They are given only extents that are complete.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use thiserror::Error;
use types::extents::Overlay;
use types::{EXTENT_LEN, EXTENT_SIZE, ExtentIndex, PAGE_SIZE, Source};

use super::changes::Changes;
use super::copier_link::CopierLink;
use super::loose::PAGE_LEN;
use super::plan::{Policy, plan, plan_written};
use super::{ImageRegion, Layer};
use crate::counters::COPIED_BYTES;
use crate::host_image::{AwaitError, HostImage};
use crate::memfd;
use crate::page_set::{PageSet, bit_runs};

/// Why the memory of an image could not be assembled.
#[derive(Debug, Error)]
pub(crate) enum AssemblyError {
    #[error(transparent)]
    Absent(#[from] AwaitError),
    #[error("{step} failed: {source}")]
    Step { step: &'static str, source: io::Error },
}

/// The failure of an assembly whose image was already in use.
#[derive(Clone, Debug, Error)]
#[error("the memory of the image was not completely copied from its machine: {0}")]
pub(crate) struct Incomplete(String);

/// The inputs of an assembly. Each list has an entry for each region.
pub(crate) struct Inputs<'a> {
    pub(crate) previous: &'a [ImageRegion],
    pub(crate) changes: Vec<Changes>,
    /// The new layers, which have the written pages or are about to get them.
    pub(crate) layers: Vec<File>,
    /// The copier that writes the pages. `None` if they are in the layers already.
    pub(crate) copier: Option<Arc<CopierLink>>,
    /// The host image that fetches absent extents of `previous`, and the timeout for each.
    pub(crate) arriving: Option<(Arc<HostImage>, Duration)>,
    pub(crate) policy: Policy,
}

/// The memory of an image, from the freeze until its new layers are sealed.
#[derive(Debug)]
pub(crate) struct Assembly {
    copier: Option<Arc<CopierLink>>,
    arriving: Option<(Arc<HostImage>, Duration)>,
    /// Number of extents in the new layers.
    extent_count: u64,
    state: Mutex<State>,
    ended: Condvar,
}

#[derive(Debug)]
enum State {
    Running(Vec<Part>),
    /// The previous image is no longer kept.
    Ended(Result<(), Incomplete>),
}

/// The assembly of one region.
#[derive(Debug)]
struct Part {
    previous: ImageRegion,
    written: PageSet,
    /// The new region, still without its new loose pages.
    next: ImageRegion,
    /// The extents that have all their pages.
    completed: HashSet<ExtentIndex>,
}

impl Assembly {
    /// Plans the new regions.
    pub(crate) fn new(inputs: Inputs<'_>) -> Self {
        Self::planned(inputs, plan)
    }

    /// Like [`Self::new`], but the new layers take the written extents, and nothing is folded or compacted.
    pub(super) fn of_written_extents(inputs: Inputs<'_>) -> Self {
        Self::planned(inputs, plan_written)
    }

    fn planned(inputs: Inputs<'_>, plan: fn(&ImageRegion, &Changes, Policy) -> Overlay) -> Self {
        let Inputs { previous, changes, layers, copier, arriving, policy } = inputs;
        let mut parts = Vec::with_capacity(previous.len());
        for ((previous, changes), layer) in previous.iter().zip(changes).zip(layers) {
            let next = previous.with_layer(&plan(previous, &changes, policy).map, Arc::new(Layer::pending(layer)));
            parts.push(Part { previous: previous.clone(), written: changes.written, next, completed: HashSet::new() });
        }

        COPIED_BYTES.add(parts.iter().map(|part| part.written.len() * PAGE_SIZE).sum());

        let extent_count = parts.iter().flat_map(|part| part.next.own_extents()).map(|extents| extents.len() as u64).sum();
        Self { copier, arriving, extent_count, state: Mutex::new(State::Running(parts)), ended: Condvar::new() }
    }

    /// Number of extents in the new layers.
    pub(crate) fn extent_count(&self) -> u64 {
        self.extent_count
    }

    /// Returns the new regions before they are complete, or `None` if they get new loose pages, which have to be copied first.
    pub(crate) fn early_regions(&self) -> Option<Vec<ImageRegion>> {
        let State::Running(parts) = &*self.state.lock() else { return None };
        let has_loose_pages = parts.iter().any(|part| part.loose_extents().next().is_some());
        (!has_loose_pages).then(|| parts.iter().map(|part| part.next.clone()).collect())
    }

    /// Completes and seals the new layers, and returns the new regions. Call this once. After an error the layers are empty.
    pub(crate) fn finish(&self) -> Result<Vec<ImageRegion>, AssemblyError> {
        let filled = self.fill_all();

        let mut state = self.state.lock();
        let State::Running(parts) = &mut *state else { unreachable!("an assembly is finished once") };
        let sealed = filled.and_then(|()| parts.iter_mut().try_for_each(Part::seal));
        let regions: Vec<ImageRegion> = parts.iter().map(|part| part.next.clone()).collect();
        for part in parts {
            match sealed {
                Ok(()) => part.layer().mark_complete(),
                // The worker may still have the layer, and must not keep its memory.
                Err(_) => memfd::empty(part.layer().memfd()).unwrap_or_default(),
            }
        }

        *state = State::Ended(sealed.as_ref().copied().map_err(|error| Incomplete(error.to_string())));
        self.ended.notify_all();
        sealed.map(|()| regions)
    }

    /// Completes an extent of a new layer ahead of the others.
    pub(crate) fn complete_extent(&self, region: u8, extent: ExtentIndex) -> Result<(), Incomplete> {
        let is_written = match &*self.state.lock() {
            State::Running(parts) if parts[usize::from(region)].completed.contains(&extent) => return Ok(()),
            State::Running(parts) => parts[usize::from(region)].written.extent_mask(extent) != 0,
            State::Ended(result) => return result.clone(),
        };

        let copied = self.copier.as_ref().filter(|_| is_written).map_or(Ok(()), |copier| copier.request(region, extent));
        let completed = copied.map_err(step("copying the written pages")).and_then(|()| self.fill(usize::from(region), extent));
        completed.map_err(|error| Incomplete(error.to_string()))?;
        self.result().unwrap_or(Ok(()))
    }

    /// Whether the assembly is in progress, and is known to have completed an extent. Does not wait.
    pub(super) fn has_completed(&self, region: usize, extent: ExtentIndex) -> bool {
        matches!(self.state.try_lock().as_deref(), Some(State::Running(parts)) if parts[region].completed.contains(&extent))
    }

    /// Returns the result, or `None` while the assembly is in progress.
    pub(crate) fn result(&self) -> Option<Result<(), Incomplete>> {
        match &*self.state.lock() {
            State::Running(_) => None,
            State::Ended(result) => Some(result.clone()),
        }
    }

    /// Waits until another thread has finished the assembly.
    pub(crate) fn wait(&self) -> Result<(), Incomplete> {
        let mut state = self.state.lock();
        loop {
            match &*state {
                State::Running(_) => self.ended.wait(&mut state),
                State::Ended(result) => return result.clone(),
            }
        }
    }

    fn fill_all(&self) -> Result<(), AssemblyError> {
        self.copier.as_deref().map_or(Ok(()), CopierLink::wait).map_err(step("copying the written pages"))?;
        failpoint!("freeze.copy", |source| AssemblyError::Step { step: "copying the written pages", source });

        let own_extents: Vec<_> = match &*self.state.lock() {
            State::Running(parts) => parts.iter().map(|part| part.next.own_extents()).collect(),
            State::Ended(_) => Vec::new(),
        };
        for (region, extents) in own_extents.into_iter().enumerate() {
            for extent in extents.into_iter().flatten() {
                self.fill(region, ExtentIndex(extent))?;
            }
        }
        Ok(())
    }

    /// Copies the pages of an extent that were not written from the previous image into the new layer. The written ones must be
    /// there already.
    fn fill(&self, region: usize, extent: ExtentIndex) -> Result<(), AssemblyError> {
        let State::Running(parts) = &mut *self.state.lock() else { return Ok(()) };
        let part = &mut parts[region];
        let unwritten = !part.written.extent_mask(extent);
        if unwritten == 0 || part.completed.contains(&extent) {
            part.completed.insert(extent);
            return Ok(());
        }

        let mut content = [0; EXTENT_LEN];
        let began = Instant::now();
        while !part.previous.read_extent(extent, &mut content).map_err(step("reading the previous image"))? {
            let absent = || step("reading the previous image")(io::Error::other("an extent of a complete image is absent"));
            let (host_image, timeout) = self.arriving.as_ref().ok_or_else(absent)?;
            host_image.wait_for(region, extent, began + *timeout)?;
        }

        for pages in bit_runs(unwritten.into()) {
            let bytes = &content[offset_of(pages.start)..offset_of(pages.end)];
            let written = part.layer().memfd().write_all_at(bytes, extent.byte_offset() + pages.start * PAGE_SIZE);
            written.map_err(step("completing the image"))?;
            COPIED_BYTES.add(bytes.len() as u64);
        }
        part.completed.insert(extent);
        Ok(())
    }
}

impl Part {
    fn layer(&self) -> &Arc<Layer> {
        self.next.layers.last().expect("the new layer is on top")
    }

    /// Returns the extents whose written pages become loose, with the mask of those pages.
    fn loose_extents(&self) -> impl Iterator<Item = (ExtentIndex, u16)> {
        self.written.extents().filter(|(extent, _)| match self.next.map.source_of(*extent) {
            Some(Source::Layer(layer)) => !Arc::ptr_eq(self.next.layer(layer), self.layer()),
            Some(Source::Zero) | None => false,
        })
    }

    fn seal(&mut self) -> Result<(), AssemblyError> {
        self.take_loose_pages().map_err(step("reading loose pages"))?;

        let extent_count: usize = self.next.own_extents().iter().map(ExactSizeIterator::len).sum();
        let expected_bytes = extent_count as u64 * EXTENT_SIZE;
        let stored_bytes = || memfd::stored_bytes(self.layer().memfd()).map_err(step("sealing the image"));
        if stored_bytes()? != expected_bytes {
            self.free_other_extents().map_err(step("freeing loose pages"))?;
        }
        self.next.seal().map_err(step("sealing the image"))?;

        // A child that touched a hole would make the layer grow.
        if stored_bytes()? < expected_bytes {
            return Err(step("copying the written pages")(io::Error::other("the machine has not copied all that it reported")));
        }
        Ok(())
    }

    /// Frees what the new layer has outside its extents.
    fn free_other_extents(&self) -> io::Result<()> {
        let end = self.next.map.extent_count();
        let mut from = 0;
        for own in self.next.own_extents().into_iter().chain(std::iter::once(end..end)) {
            if from < own.start {
                memfd::punch(self.layer().memfd(), ExtentIndex(from).byte_offset(), u64::from(own.start - from) * EXTENT_SIZE)?;
            }
            from = own.end;
        }
        Ok(())
    }

    /// Copies the written pages of extents that the new layer does not keep.
    fn take_loose_pages(&mut self) -> io::Result<()> {
        let extents: Vec<(ExtentIndex, u16)> = self.loose_extents().collect();
        let layer = Arc::clone(self.layer());
        let mut content = [0; EXTENT_LEN];
        for (extent, mask) in extents {
            for pages in bit_runs(mask.into()) {
                let bytes = &mut content[offset_of(pages.start)..offset_of(pages.end)];
                layer.memfd().read_exact_at(bytes, extent.byte_offset() + pages.start * PAGE_SIZE)?;
                COPIED_BYTES.add(bytes.len() as u64);
            }
            self.next.loose.update(extent, mask, &content);
        }
        Ok(())
    }
}

/// Returns the offset of a page in its extent.
fn offset_of(page: u64) -> usize {
    usize::try_from(page).expect("within an extent") * PAGE_LEN
}

fn step(step: &'static str) -> impl Fn(io::Error) -> AssemblyError {
    move |source| AssemblyError::Step { step, source }
}
