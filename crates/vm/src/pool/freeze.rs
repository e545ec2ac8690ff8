//! The node's side of a freeze. Branches, checkpoints, snapshots, pauses, moves and merges all take this path, unless the machine
//! has written so little that its image is a [patch](super::patch).
//!
//! ```text
//! worker     pause ─▶ find changes ─▶ fork the copier ─▶ resume ·····················▶ pause, map the new layer, resume
//! copier                                  writes the changed pages                          ▲
//! node       Freeze ·····················▶ plan ─▶ complete the layer, seal ─▶ Confirm ─▶ Rebase
//!                                                 ▲                         ▲
//!                             a large image is returned here      a small one here
//! ```

use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use types::volume::{MOUNTS_MAX, Mode};
use types::{EXTENT_SIZE, ExtentMap, GuestAddress};

use super::PoolError;
use super::last_image::Turn;
use super::machine::{Backing, Jailed};
use super::rebase::{adopt, restore_limit};
use crate::cpu::ImageCpu;
use crate::disk::Disk;
use crate::image::assembly::{Assembly, AssemblyError, Incomplete, Inputs};
use crate::image::changes::Changes;
use crate::image::copier_link::CopierLink;
use crate::image::unchanged::{Copying, drop_unchanged};
use crate::image::{Image, ImageRegion, check_map};
use crate::machine::{FreezeReport, Frozen};
use crate::memfd;
use crate::state::{MachineState, RESTRICTIONS_SIZE_MAX};
use crate::worker::protocol::{self, Failure, ToWorker, WireFrozen};

/// Maximum number of sealing retries. The kernel refuses to seal while a page is in use elsewhere.
const SEAL_ATTEMPTS: u32 = 20;
/// Maximum encoded size in bytes of the extent maps of two regions, at 9 bytes for a run.
const MAPS_SIZE_MAX: usize = 2 * types::extents::MAX_RUNS * 9;
/// Maximum encoded size in bytes of an image's other fields, including its volumes and restrictions.
const OTHER_SIZE_MAX: usize = 1024 + MOUNTS_MAX * 512 + RESTRICTIONS_SIZE_MAX;
/// Delay of the rebase after a large copy, which leaves the CPUs to whoever waits for the image. The next freeze ends it.
const LARGE_REBASE_DELAY: Duration = Duration::from_secs(1);
/// Time to wait for the exit of a worker whose copier has died, since its reason explains the failure.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// A worker's report of a freeze, after validation.
pub(super) struct Checked {
    pub(super) state: MachineState,
    /// The extent maps of a first parent. They are not validated yet.
    maps: Vec<ExtentMap>,
    pub(super) changes_len: u64,
    pub(super) identity_page: Option<GuestAddress>,
    pub(super) disk: Option<Disk>,
    pub(super) report: FreezeReport,
}

/// The part of a freeze that nobody waits for.
struct Rest {
    copier: Arc<CopierLink>,
    /// The regions that the freeze builds on.
    previous: Vec<ImageRegion>,
    should_rebase: bool,
}

impl Jailed {
    /// Makes an image of the machine at this instant. The machine is paused for that, and resumes before its changes are copied.
    /// A large image is returned while they are; it can be forked at once, and other uses wait.
    ///
    /// # Errors
    /// If the worker fails, times out or sends an invalid response. The machine continues unchanged unless it has stopped.
    pub fn freeze(&self) -> Result<Frozen, PoolError> {
        self.freeze_with(Vec::new())
    }

    /// Like [`Self::freeze`], and records `restrictions` in the image, so that they reach every copy of it.
    ///
    /// # Errors
    /// As [`Self::freeze`].
    ///
    /// # Panics
    /// If they are larger than [`RESTRICTIONS_SIZE_MAX`].
    pub fn freeze_with(&self, restrictions: Vec<u8>) -> Result<Frozen, PoolError> {
        self.freeze_as(restrictions, false)
    }

    /// Like [`Self::freeze_with`], but if the machine has written little, the image is a patch over the one that it maps. That needs
    /// no copier and no rebase, and the machine can still be parked.
    ///
    /// # Errors
    /// As [`Self::freeze`].
    pub fn freeze_or_patch(&self, restrictions: Vec<u8>) -> Result<Frozen, PoolError> {
        // A machine is stopped for a pause or a move, which reads the whole image, and forks no child here.
        let is_stopped = self.is_stopped.load(Ordering::Acquire);
        self.freeze_as(restrictions, self.inner.policy.allows_loose_pages && !is_stopped)
    }

    fn freeze_as(&self, restrictions: Vec<u8>, allows_patch: bool) -> Result<Frozen, PoolError> {
        assert!(restrictions.len() <= RESTRICTIONS_SIZE_MAX);
        let cpu = self.cpu_of_images()?;

        let turn = self.last.take_turn();
        let Some(base) = self.image() else { return self.freeze_first_parent(&turn, cpu, restrictions) };
        if allows_patch
            && self.may_be_a_patch(&turn)
            && let Some(frozen) = self.freeze_as_patch(&turn, cpu.clone(), &base, &restrictions)?
        {
            return Ok(frozen);
        }
        self.freeze_changes(turn, cpu, &base, restrictions)
    }

    pub(super) fn cpu_of_images(&self) -> Result<ImageCpu, PoolError> {
        let cpu = self.inner.host.cpu_of(self.class());
        Ok(cpu.map_err(|error| PoolError::Failed(Failure::of(&error, error.remedy())))?.of_images())
    }

    fn freeze_first_parent(&self, turn: &Turn, cpu: ImageCpu, restrictions: Vec<u8>) -> Result<Frozen, PoolError> {
        let request = ToWorker::Freeze { may_fork: false, is_tracked: false, arriving: Vec::new() };
        let Checked { mut state, maps, identity_page, disk, report, .. } = self.request_freeze(&request, &[])?;
        state.restrictions = restrictions;
        let regions = self.class().regions();
        if maps.len() != regions.len() {
            return Err(PoolError::Lie { what: format!("{} regions", maps.len()) });
        }
        for (map, (_, bytes)) in maps.iter().zip(regions) {
            check_map(map, bytes, 1).map_err(|error| PoolError::Lie { what: error.to_string() })?;
        }

        let mut backing = self.backing.lock();
        let Backing::Own(memory) = &mut *backing else { unreachable!("only a freeze changes the backing") };
        let image =
            Arc::new(Image::first(cpu, state, self.class(), maps, std::mem::take(memory), identity_page).with_disk(disk));
        *backing = Backing::Image { image: Arc::clone(&image), was_first_parent: true };
        drop(backing);

        turn.charge(image.regions());
        restore_limit(turn);
        self.seal_against_worker(image.regions())?;
        Ok(Frozen { image, report })
    }

    fn freeze_changes(&self, turn: Turn, cpu: ImageCpu, base: &Arc<Image>, restrictions: Vec<u8>) -> Result<Frozen, PoolError> {
        base.wait_for_copy()?;
        let previous = turn.lock().regions.clone().unwrap_or_else(|| base.patch_base().regions().to_vec());
        let was_first_parent = matches!(*self.backing.lock(), Backing::Image { was_first_parent: true, .. });
        // A copier would inherit the machine's memory but not its userfaultfd, so it could put zeros into an arriving image.
        let may_fork = base.unsettled().is_none() && self.worker.may_have_processes();

        let link = CopierLink::new(self.class().memory());
        let (copier, sockets) = link.map_err(|source| PoolError::Step { step: "creating a socket", source })?;
        // The kernel charges the new layers to the worker. While the copier runs, pages that the guest writes are duplicated too.
        turn.limit_memory(self.class().memory().bytes() + turn.limit_bytes)?;
        // A machine is stopped for a pause or a move, and then killed. Rebasing it would be wasted work.
        let should_rebase = !self.is_stopped.load(Ordering::Acquire);
        let rest = Rest { copier: Arc::new(copier), previous, should_rebase };

        let (checked, assembly) = match self.begin_assembly(base, &rest, sockets, may_fork) {
            Ok(begun) => begun,
            Err(error) => return Err(rest.abandon(turn, error)),
        };

        let Checked { mut state, identity_page, disk, mut report, .. } = checked;
        state.restrictions = restrictions;
        report.copied_extents = assembly.extent_count();
        let image_of = |regions| Image::new(cpu, state, base.class(), regions, identity_page, Some(base)).with_disk(disk);

        let is_large = self.inner.policy.early_bytes.is_some_and(|bytes| report.copied_extents * EXTENT_SIZE >= bytes);
        // Children must not wait for a copier that gets little CPU time.
        let may_start_early = is_large && may_fork && !was_first_parent && !self.is_throttled.load(Ordering::Acquire);
        if let Some(regions) = may_start_early.then(|| assembly.early_regions()).flatten() {
            let image = Arc::new(image_of(regions).with_assembly(Arc::clone(&assembly)));
            rest.assemble_in_background(turn, assembly);
            return Ok(Frozen { image, report });
        }

        let began = Instant::now();
        let seal =
            |regions: Vec<_>| if was_first_parent { self.seal_against_worker(&regions).map(|()| regions) } else { Ok(regions) };
        let regions = match finish(&turn, &assembly).and_then(seal) {
            Ok(regions) => regions,
            Err(error) => return Err(rest.abandon(turn, error)),
        };
        report.copy = began.elapsed();

        let image = Arc::new(image_of(regions.clone()));
        turn.continue_in_background(|turn| rest.conclude(turn, Some(regions)));
        Ok(Frozen { image, report })
    }

    /// Has the worker capture its machine and start copying its changes, and plans the new image.
    fn begin_assembly(
        &self,
        base: &Image,
        rest: &Rest,
        sockets: [OwnedFd; 2],
        may_fork: bool,
    ) -> Result<(Checked, Arc<Assembly>), PoolError> {
        let no_memfd = |source| PoolError::Step { step: "memfd_create", source };
        let layers = memfd::new_layers(self.class()).map_err(no_memfd)?;
        let changes_file = memfd::create("farfork-changes", Changes::encoded_size_max(self.class())).map_err(no_memfd)?;

        let is_tracked = self.worker.tracker().is_some_and(|tracker| tracker.is_tracking());
        let arriving = rest.previous.iter().map(ImageRegion::arriving_extents).collect();
        let mut descriptors = vec![sockets[0].as_fd(), sockets[1].as_fd(), changes_file.as_fd()];
        descriptors.extend(layers.iter().map(AsFd::as_fd));
        let checked = self.request_freeze(&ToWorker::Freeze { may_fork, is_tracked, arriving }, &descriptors);
        // Only the copier may keep these ends open.
        drop(sockets);

        let reported = checked.and_then(|checked| Ok((self.read_changes(&changes_file, checked.changes_len)?, checked)));
        let (mut changes, mut checked) = reported.inspect_err(|_| {
            // The worker may already have written to the layers, and must not keep that memory.
            for layer in &layers {
                memfd::empty(layer).unwrap_or_default();
            }
        })?;
        self.drop_unchanged_pages(&mut changes, rest, &layers);
        checked.report.dirty_pages = Changes::written_count(&changes);

        let inputs = Inputs {
            previous: &rest.previous,
            changes,
            layers,
            copier: Some(Arc::clone(&rest.copier)),
            arriving: base.unsettled().map(|host_image| (Arc::clone(host_image), self.inner.settings.page_timeout)),
            policy: self.inner.policy,
        };
        Ok((checked, Arc::new(Assembly::new(inputs))))
    }

    /// Removes the pages from `changes` that only look written, because the node has served their faults.
    fn drop_unchanged_pages(&self, changes: &mut [Changes], rest: &Rest, layers: &[File]) {
        // The page file is given up after a freeze, so all pages that are mapped from it must be replaced.
        if !self.inner.policy.compares_faulted_pages || self.last.lock().page_file.is_some() {
            return;
        }
        let Some(tracker) = self.worker.tracker() else { return };

        for (region, changes) in (0u8..).zip(changes) {
            let index = usize::from(region);
            // The guest runs, so its faults must not wait for the comparison.
            let faulted = tracker.lock_faulted()[index].clone();
            let copying = Copying { copier: &rest.copier, region, layer: &layers[index] };
            let changed = drop_unchanged(&mut changes.written, &faulted, &rest.previous[index], &copying);

            let mut faulted = tracker.lock_faulted();
            for page in changed {
                faulted[index].remove(page..page + 1);
            }
        }
    }

    pub(super) fn read_changes(&self, file: &File, len: u64) -> Result<Vec<Changes>, PoolError> {
        if len > Changes::encoded_size_max(self.class()) {
            return Err(PoolError::Lie { what: format!("{len} bytes of changes") });
        }

        let mut bytes = vec![0; usize::try_from(len).expect("64-bit host")];
        let read = std::os::unix::fs::FileExt::read_exact_at(file, &mut bytes, 0);
        read.map_err(|source| PoolError::Step { step: "reading the machine's changes", source })?;
        Changes::decode(&bytes, self.class()).map_err(|error| PoolError::Lie { what: error.to_string() })
    }

    pub(super) fn request_freeze(&self, request: &ToWorker, descriptors: &[BorrowedFd<'_>]) -> Result<Checked, PoolError> {
        self.worker.mail().await_frozen();
        self.worker.send(request, descriptors)?;
        let frozen = self.worker.wait(|mail| mail.frozen.take())?.map_err(PoolError::Failed)?;
        self.check(*frozen)
    }

    /// Validates what a worker reports about a freeze. Workers are not trusted, so every number is checked.
    fn check(&self, wire: WireFrozen) -> Result<Checked, PoolError> {
        let invalid = |what: String| PoolError::Lie { what };
        let mut state = MachineState::decode(&wire.state).map_err(|error| invalid(error.to_string()))?;
        if state.vcpu_count() != usize::from(self.class().vcpu_count()) {
            return Err(invalid(format!("a state with {} vCPUs", state.vcpu_count())));
        }
        let is_ram = |at: GuestAddress| crate::class::RamLayout::of(self.class().memory()).contains(at);
        if let Some(page) = wire.identity_page.filter(|page| !is_ram(*page) || page.0 % types::PAGE_SIZE != 0) {
            return Err(invalid(format!("an identity page at {page}")));
        }
        if wire.state.len() + MAPS_SIZE_MAX + OTHER_SIZE_MAX > protocol::MESSAGE_SIZE_MAX {
            return Err(invalid("an image too large to send to a worker".to_owned()));
        }

        let (disk, layout) = self.worker.frozen_disk(wire.disk_mark)?.unzip();
        state.volumes = layout.unwrap_or_default();
        if let Some(mount) = state.volumes.mounts.iter().find(|mount| mount.mode == Mode::Persistent) {
            return Err(PoolError::VolumeCommit(mount.name.to_string()));
        }

        let [stall, rest, capture, scan, instant] = wire.took_ns.map(Duration::from_nanos);
        let report = FreezeReport { stall, rest, capture, scan, instant, ..FreezeReport::default() };
        Ok(Checked { state, maps: wire.maps, changes_len: wire.changes_len, identity_page: wire.identity_page, disk, report })
    }

    /// Seals the top layers so that the worker cannot change them even through a writable mapping. If it still has one, sealing
    /// fails and the worker is killed.
    fn seal_against_worker(&self, regions: &[ImageRegion]) -> Result<(), PoolError> {
        let mut layers = regions.iter().filter_map(|region| region.layers().last());
        let sealed = layers.try_for_each(|layer| memfd::seal_with_retries(layer.memfd(), SEAL_ATTEMPTS));
        sealed.map_err(|source| {
            self.worker.kill_as_crashed("cannot seal the machine's memory: a writable mapping still exists".to_owned());
            PoolError::Step { step: "sealing the image", source }
        })
    }
}

impl Rest {
    /// Completes an image that is already in use, and then concludes the freeze.
    fn assemble_in_background(self, turn: Turn, assembly: Arc<Assembly>) {
        // The copier dies with its worker.
        let reprieve = turn.worker.postpone_kill();
        turn.continue_in_background(move |turn| {
            let finished = finish(turn, &assembly);
            drop(reprieve);

            if let Err(error) = &finished {
                tracing::warn!(%error, "cannot complete the image of a freeze; its children are killed");
            } else if self.should_rebase && !turn.worker.mail().was_killed {
                turn.is_wanted_within(LARGE_REBASE_DELAY);
            }
            self.conclude(turn, finished.ok());
        });
    }

    /// Cleans up after a freeze that has failed, and returns its error.
    fn abandon(self, turn: Turn, error: PoolError) -> PoolError {
        turn.continue_in_background(|turn| self.conclude(turn, None));
        error
    }

    /// Rebases the machine onto its new regions, if there are any, and takes the temporary allowance of memory away.
    fn conclude(self, turn: &Turn, regions: Option<Vec<ImageRegion>>) {
        match regions.filter(|_| self.should_rebase) {
            Some(regions) => adopt(turn, self.previous, &regions),
            None => drop(self.previous),
        }

        self.copier.wait_for_exit();
        restore_limit(turn);
    }
}

fn finish(turn: &Turn, assembly: &Assembly) -> Result<Vec<ImageRegion>, PoolError> {
    let finished = assembly.finish();
    if let Ok(regions) = &finished {
        turn.charge(regions);
    }

    finished.map_err(|error| match error {
        AssemblyError::Absent(source) => PoolError::Absent(source),
        AssemblyError::Step { step, source } => {
            let has_died = source.kind() == std::io::ErrorKind::BrokenPipe;
            let ended = has_died.then(|| turn.worker.wait_for_end(EXIT_TIMEOUT)).flatten();
            ended.map_or(PoolError::Step { step, source }, PoolError::Ended)
        }
    })
}

impl From<Incomplete> for PoolError {
    fn from(error: Incomplete) -> Self {
        Self::Failed(Failure::of(&error, "branch the machine again, if it still runs"))
    }
}
