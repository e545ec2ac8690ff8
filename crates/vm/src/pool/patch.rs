//! The node's side of taking a [patch](crate::image::patch) from a worker, for a small freeze or to [park](super::park) its machine.
//!
//! ```text
//! worker   pause ─▶ find the written pages ─▶ copy them into one file ─▶ resume
//! node                                                                   compare them with the base
//! ```
//!
//! The machine is not rebased, so its next patch has the changes of this one too.

use std::fs::File;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Instant;

use types::PAGE_SIZE;

use super::freeze::Checked;
use super::last_image::Turn;
use super::machine::Jailed;
use super::rebase::restore_limit;
use super::{PoolError, seats};
use crate::cpu::ImageCpu;
use crate::image::Image;
use crate::image::changes::Changes;
use crate::image::patch::{PAGES_MAX, Patch};
use crate::image::patched::PatchedRegions;
use crate::machine::Frozen;
use crate::memfd;
use crate::worker::protocol::ToWorker;

/// Memory of a worker beside its guest's pages, above which it is not worth asking whether its machine is small.
const WORKER_BYTES_MAX: u64 = 4 << 20;

/// The file into which a worker copies its written pages. The kernel charges them to the worker, so its memory limit is higher
/// while this exists.
pub(super) struct WrittenPages<'a> {
    pub(super) file: File,
    turn: &'a Turn,
}

impl<'a> WrittenPages<'a> {
    pub(super) fn create(turn: &'a Turn) -> Result<Self, PoolError> {
        let bytes = PAGES_MAX * PAGE_SIZE;
        let file = memfd::create("farfork-pages", bytes).map_err(no_memfd)?;
        turn.limit_memory(bytes)?;
        Ok(Self { file, turn })
    }
}

impl Drop for WrittenPages<'_> {
    fn drop(&mut self) {
        // The worker may still have the file. If it cannot be emptied, it counts towards the worker's limit.
        let _ = memfd::empty(&self.file);
        restore_limit(self.turn);
    }
}

impl Jailed {
    /// Whether the machine differs only by private pages from an image that workers can be prepared for, and may have few of them.
    pub(super) fn may_be_a_patch(&self, turn: &Turn) -> bool {
        let state = turn.lock();
        let has_only_private_pages = state.regions.is_none() && state.page_file.is_none();
        drop(state);

        has_only_private_pages
            && self.image().is_some_and(|image| seats::can_be_prepared(image.patch_base()))
            && self.private_bytes().is_ok_and(|bytes| bytes + self.mapped_bytes() <= PAGES_MAX * PAGE_SIZE + WORKER_BYTES_MAX)
    }

    /// Makes a patch only so that later workers learn which pages to copy in advance. Does nothing if the machine is too large.
    ///
    /// # Errors
    /// As [`Self::freeze`].
    pub fn sample_writes(&self) -> Result<(), PoolError> {
        let turn = self.last.take_turn();
        let Some(origin) = self.image().filter(|_| self.may_be_a_patch(&turn)) else { return Ok(()) };
        self.freeze_as_patch(&turn, self.cpu_of_images()?, &origin, &[]).map(drop)
    }

    /// Freezes a machine that was forked from `origin` as a patch. Returns `None` if it has written too much.
    pub(super) fn freeze_as_patch(
        &self,
        turn: &Turn,
        cpu: ImageCpu,
        origin: &Arc<Image>,
        restrictions: &[u8],
    ) -> Result<Option<Frozen>, PoolError> {
        let pages = WrittenPages::create(turn)?;
        let changes_file = memfd::create("farfork-changes", Changes::encoded_size_max(self.class())).map_err(no_memfd)?;
        let checked = self.request_freeze(&ToWorker::FreezeSmall, &[changes_file.as_fd(), pages.file.as_fd()])?;

        let changes = self.read_changes(&changes_file, checked.changes_len)?;
        if Changes::written_count(&changes) > PAGES_MAX {
            return Ok(None);
        }

        let began = Instant::now();
        let base = origin.patch_base();
        let earlier = turn.lock().last_patch.upgrade().unwrap_or_else(|| Arc::clone(origin));
        let failed = |source| PoolError::Step { step: "comparing memory with the image", source };

        let mut regions = PatchedRegions::new(base, Some(&earlier)).map_err(no_memfd)?;
        let patch = Patch::between(base.regions(), &base.usual_writes, &changes, &pages.file, |page| regions.add(page))
            .map_err(failed)?;
        let (regions, copied_extents) = regions.finish().map_err(failed)?;

        let Checked { mut state, identity_page, disk, mut report, .. } = checked;
        state.restrictions = restrictions.to_vec();
        report.dirty_pages = patch.applied_bytes() / PAGE_SIZE;
        report.copied_extents = copied_extents;
        report.copy = began.elapsed();

        let image = Image::new(cpu, state, origin.class(), regions, identity_page, Some(origin));
        let image = Arc::new(image.with_disk(disk).with_patch(Arc::clone(base), patch));
        turn.lock().last_patch = Arc::downgrade(&image);
        Ok(Some(Frozen { image, report }))
    }
}

fn no_memfd(source: std::io::Error) -> PoolError {
    PoolError::Step { step: "memfd_create", source }
}
