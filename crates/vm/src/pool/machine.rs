//! Node-side handle of a machine in its worker process: boot, freeze and other requests.

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use types::MachineId;
use types::manifest::{WORKING_SET_RUNS_MAX, WorkingSetRun};
use types::volume::{MOUNTS_MAX, Mode};

use super::worker::{Worker, overhead_bytes};
use super::{Inner, PoolError, keeper};
use crate::class::Class;
use crate::disk::{Disk, Volume};
use crate::image::complete::{CompleteError, complete};
use crate::image::{Image, check_map};
use crate::machine::{Ended, FreezeReport, Frozen};
use crate::memfd;
use crate::probe::{Command, Reply};
use crate::state::MachineState;
use crate::worker::protocol::{self, Failure, ToWorker, WireFrozen};

/// Timeout for reading the console. The worker is not killed if it expires.
const CONSOLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of sealing retries. The kernel refuses to seal while a page is in use elsewhere.
const SEAL_ATTEMPTS: u32 = 20;
/// Maximum encoded size in bytes of one run (range of extents) in an extent map.
const RUN_SIZE_MAX: usize = 9;
/// Maximum encoded size in bytes of an image's other fields, including its volumes.
const OTHER_SIZE_MAX: usize = 1024 + MOUNTS_MAX * 512;

/// A machine that runs in a jailed worker process. Dropping it kills the machine.
#[derive(Debug)]
pub struct Jailed {
    id: MachineId,
    pub(super) inner: Arc<Inner>,
    pub(super) worker: Arc<Worker>,
    pub(super) backing: Mutex<Backing>,
    pub(super) page_file: OnceLock<std::fs::File>,
    /// The last result of [`Jailed::measure`].
    pub(super) measured: Mutex<Option<(u64, Duration)>>,
    limit_bytes: u64,
}

/// Backing of a machine's memory.
#[derive(Debug)]
pub(super) enum Backing {
    /// A booted machine that has not been frozen yet has its own memfd for each region.
    Own(Vec<std::fs::File>),
    Image {
        image: Arc<Image>,
        /// Bytes held by images made from this machine, which the kernel charges to its worker.
        branched_bytes: u64,
        /// Whether the worker once had a shared mapping of the image's memory, through which it could still write: see
        /// [`Image::seal_for_mapping`].
        was_first_parent: bool,
    },
}

/// A worker's report of a freeze, after validation.
struct Checked {
    state: MachineState,
    maps: Vec<types::ExtentMap>,
    identity_page: Option<types::GuestAddress>,
    disk: Option<Disk>,
    report: FreezeReport,
}

pub(super) fn boot_probe(inner: &Arc<Inner>, class: Class, id: MachineId) -> Result<Jailed, PoolError> {
    let memory = memfd::first_memory(class).map_err(|source| PoolError::Step { step: "memfd_create", source })?;
    boot(inner, class, id, memory, None, &ToWorker::BootProbe { id })
}

/// Boots a first parent (a machine that is not forked) on `memory`, one memfd per region. `request` is the boot request to send.
pub(super) fn boot(
    inner: &Arc<Inner>,
    class: Class,
    id: MachineId,
    memory: Vec<std::fs::File>,
    disk: Option<Disk>,
    request: &ToWorker,
) -> Result<Jailed, PoolError> {
    let limit_bytes = class.memory().bytes();
    let copies: std::io::Result<Vec<_>> = memory.iter().map(std::fs::File::try_clone).collect();
    let copies = copies.map_err(|source| PoolError::Step { step: "duplicating a descriptor", source })?;
    let (worker, _) = keeper::Demand::of(inner, class).take()?;
    worker.assign(id, disk, None, &[]);
    let jailed = Jailed {
        id,
        inner: Arc::clone(inner),
        worker,
        backing: Mutex::new(Backing::Own(memory)),
        page_file: OnceLock::new(),
        measured: Mutex::default(),
        limit_bytes,
    };
    let descriptors: Vec<BorrowedFd<'_>> = copies.iter().map(AsFd::as_fd).collect();
    jailed.worker.send(request, &descriptors)?;
    jailed.worker.wait(|mail| mail.running)?;
    Ok(jailed)
}

impl Jailed {
    /// Creates the handle of a child whose worker has not received the fork request yet.
    pub(super) fn child(id: MachineId, inner: &Arc<Inner>, worker: Arc<Worker>, image: &Arc<Image>, limit_bytes: u64) -> Self {
        let backing = Backing::Image { image: Arc::clone(image), branched_bytes: 0, was_first_parent: false };
        Self {
            id,
            inner: Arc::clone(inner),
            worker,
            backing: Mutex::new(backing),
            page_file: OnceLock::new(),
            measured: Mutex::default(),
            limit_bytes,
        }
    }

    /// The machine's ID.
    #[must_use]
    pub fn id(&self) -> MachineId {
        self.id
    }

    /// Returns the machine's class: memory size, vCPU count, devices and CPU model.
    #[must_use]
    pub fn class(&self) -> Class {
        self.worker.class
    }

    /// Returns the PID of the machine's worker, in this process's PID namespace.
    #[must_use]
    pub fn pid(&self) -> Option<i32> {
        self.worker.mail().pid
    }

    /// Returns why the machine stopped, or `None` if it has not stopped.
    #[must_use]
    pub fn ended(&self) -> Option<Ended> {
        self.worker.mail().ended.clone()
    }

    /// Waits for the machine to stop. Returns `None` if `timeout` expires first.
    #[must_use]
    pub fn wait_for_end(&self, timeout: Duration) -> Option<Ended> {
        self.worker.wait_for_end(timeout)
    }

    /// Kills the machine. Its process and resources are released asynchronously.
    pub fn kill(&self) {
        self.worker.kill();
    }

    /// Makes an image of the machine at this instant. The machine is paused for that, and resumes before the image is complete.
    ///
    /// # Errors
    /// If the worker fails, times out or sends an invalid response. The machine continues unchanged unless it has stopped.
    pub fn freeze(&self) -> Result<Frozen, PoolError> {
        let cpu = self.inner.host.cpu_of(self.class());
        let cpu = cpu.map_err(|error| PoolError::Failed(Failure::of(&error, error.remedy())))?.of_images();
        // Holding this lock allows only one freeze at a time, which is all that the worker supports.
        let mut backing = self.backing.lock();
        self.worker.mail().await_frozen();
        match &mut *backing {
            Backing::Own(memory) => {
                let memory = std::mem::take(memory);
                let frozen = self.worker.send(&ToWorker::Freeze, &[]).and_then(|()| self.wait_for_frozen());
                let frozen = match frozen.and_then(|wire| self.check(*wire, &[1; 3])) {
                    Ok(frozen) => frozen,
                    Err(error) => {
                        *backing = Backing::Own(memory);
                        return Err(error);
                    }
                };
                let Checked { state, maps, identity_page, disk, report } = frozen;
                let image = Image::first(cpu, state, self.class(), maps, memory, identity_page).with_disk(disk);
                let image = Arc::new(image);
                // The kernel charges the image's memory to the worker.
                let branched_bytes = image.own_bytes().unwrap_or(0);
                *backing = Backing::Image { image: Arc::clone(&image), branched_bytes, was_first_parent: true };
                self.limit_memory(branched_bytes).unwrap_or_default();
                self.seal_against_worker(&image)?;
                Ok(Frozen { image, report })
            }
            Backing::Image { image: base, branched_bytes, was_first_parent } => {
                let layers = memfd::new_layers(self.class());
                let layers = layers.map_err(|source| PoolError::Step { step: "memfd_create", source })?;
                // Raise the worker's limit: the kernel charges the copied memory to the worker for as long as the image lives.
                // While the copier runs, pages that the guest writes again are duplicated and charged too.
                self.limit_memory(*branched_bytes + self.class().memory().bytes() + self.limit_bytes)?;
                let descriptors: Vec<BorrowedFd<'_>> = layers.iter().map(AsFd::as_fd).collect();
                // If the base image may be partially resident, the worker must not fork a copier process, so it copies only the
                // pages that its guest has written. The node then fills in the rest of those extents from the base.
                let is_settled = base.unsettled().is_none() && self.worker.may_have_processes();
                let request = if is_settled { ToWorker::Freeze } else { ToWorker::FreezePages };
                let frozen = self.worker.send(&request, &descriptors).and_then(|()| self.wait_for_frozen());
                let counts: Vec<usize> = base.regions().iter().map(|region| region.layers().len() + 1).collect();
                let checked = frozen.and_then(|wire| self.check(*wire, &counts));
                let checked = checked.and_then(|mut checked| {
                    if !is_settled {
                        let began = std::time::Instant::now();
                        (checked.maps, checked.report.copied_extents) =
                            complete(base, &layers, began + self.inner.settings.page_timeout).map_err(incomplete)?;
                        checked.report.copy += began.elapsed();
                    }
                    Ok(checked)
                });
                let Checked { state, maps, identity_page, disk, report } = match checked {
                    Ok(checked) => checked,
                    Err(error) => {
                        // Empty the new layers: the worker may already have written to them, and must not keep that memory.
                        layers.iter().for_each(|layer| memfd::empty(layer).unwrap_or_default());
                        if self.limit_memory(*branched_bytes).is_err() {
                            self.worker
                                .kill_as_crashed("cannot restore the worker's memory limit after a failed freeze".to_owned());
                        }
                        return Err(error);
                    }
                };
                let image = Image::branched(base, cpu, state, maps, layers, identity_page).with_disk(disk);
                if *was_first_parent {
                    self.seal_against_worker(&image)?;
                } else {
                    image.seal().map_err(|source| PoolError::Step { step: "sealing the image", source })?;
                }
                *branched_bytes += image.own_bytes().unwrap_or(0);
                self.limit_memory(*branched_bytes).unwrap_or_default();
                Ok(Frozen { image: Arc::new(image), report })
            }
        }
    }

    /// Seals an image so that the worker cannot change it even through a writable mapping. If the worker still has one, sealing
    /// fails and the worker is killed.
    fn seal_against_worker(&self, image: &Image) -> Result<(), PoolError> {
        let mut sealed = image.seal_for_mapping();
        for _ in 0..SEAL_ATTEMPTS {
            if sealed.is_ok() {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(5));
            sealed = image.seal_for_mapping();
        }
        self.worker.kill_as_crashed("cannot seal the machine's memory: a writable mapping still exists".to_owned());
        sealed.map_err(|source| PoolError::Step { step: "sealing the image", source })
    }

    fn wait_for_frozen(&self) -> Result<Box<WireFrozen>, PoolError> {
        self.worker.wait(|mail| mail.frozen.take())?.map_err(PoolError::Failed)
    }

    /// Validates what a worker reports about a freeze. Workers are not trusted, so every number is checked.
    fn check(&self, wire: WireFrozen, layer_counts: &[usize]) -> Result<Checked, PoolError> {
        let invalid = |what: String| PoolError::Lie { what };
        let mut state = MachineState::decode(&wire.state).map_err(|error| invalid(error.to_string()))?;
        if state.vcpu_count() != usize::from(self.class().vcpu_count()) {
            return Err(invalid(format!("a state with {} vCPUs", state.vcpu_count())));
        }
        let regions = self.class().regions();
        if wire.maps.len() != regions.len() {
            return Err(invalid(format!("{} regions", wire.maps.len())));
        }
        for ((map, (_, bytes)), count) in wire.maps.iter().zip(&regions).zip(layer_counts) {
            check_map(map, *bytes, *count).map_err(|error| invalid(error.to_string()))?;
        }
        let is_ram = |at: types::GuestAddress| crate::class::RamLayout::of(self.class().memory()).contains(at);
        if let Some(page) = wire.identity_page.filter(|page| !is_ram(*page) || page.0 % types::PAGE_SIZE != 0) {
            return Err(invalid(format!("an identity page at {page}")));
        }
        let runs: usize = wire.maps.iter().map(|map| map.runs().len()).sum();
        if wire.state.len() + runs * RUN_SIZE_MAX + OTHER_SIZE_MAX > protocol::MESSAGE_SIZE_MAX {
            return Err(invalid("an image too large to send to a worker".to_owned()));
        }
        let [stall, rest, capture, scan, instant, copy] = wire.took_ns.map(Duration::from_nanos);
        let (dirty_pages, copied_extents) = (wire.dirty_pages, wire.copied_extents);
        let report = FreezeReport { stall, rest, capture, scan, instant, copy, dirty_pages, copied_extents };
        let (disk, mounts) = self.worker.frozen_disk(wire.disk_mark)?.unzip();
        state.volumes = mounts.unwrap_or_default();
        if let Some(mount) = state.volumes.iter().find(|mount| mount.mode == Mode::Persistent) {
            return Err(PoolError::VolumeCommit(mount.name.clone()));
        }
        Ok(Checked { state, maps: wire.maps, identity_page: wire.identity_page, disk, report })
    }

    /// Sets the worker's memory limit to the guest's allowance plus the worker's overhead plus `more_bytes`.
    pub(super) fn limit_memory(&self, more_bytes: u64) -> Result<(), PoolError> {
        let bytes = self.limit_bytes + overhead_bytes(self.class()) + more_bytes;
        match &*self.worker.group.lock() {
            None => Ok(()),
            Some(group) => group.limit_memory(bytes).map_err(|error| PoolError::Step {
                step: "limiting the worker's memory",
                source: std::io::Error::other(error),
            }),
        }
    }

    /// Sends a command to the probe guest on a vCPU and waits for its reply.
    ///
    /// # Errors
    /// If the command fails, the machine stops or the worker times out.
    pub fn call(&self, vcpu: u8, command: Command) -> Result<Reply, PoolError> {
        let _one_at_a_time = self.worker.lock_requests();
        self.post(vcpu, command)?;
        self.answer(vcpu)
    }

    /// Sends a command to the probe guest on a vCPU without waiting.
    ///
    /// # Errors
    /// If the request cannot be sent to the worker.
    pub fn post(&self, vcpu: u8, command: Command) -> Result<(), PoolError> {
        self.worker.mail().await_answer(vcpu);
        self.worker.send(&ToWorker::Probe { vcpu, command }, &[])
    }

    /// Waits for the reply to a command that was posted.
    ///
    /// # Errors
    /// If the command fails, the machine stops or the worker times out.
    pub fn answer(&self, vcpu: u8) -> Result<Reply, PoolError> {
        let answer = self.worker.wait(|mail| mail.answers.get_mut(usize::from(vcpu)).and_then(Option::take))?;
        answer.map_err(PoolError::Failed)
    }

    /// Stops an open-ended probe command, such as `Spin`, and waits for its reply.
    ///
    /// # Errors
    /// If the command fails, the machine stops or the worker times out.
    pub fn stop(&self, vcpu: u8) -> Result<Reply, PoolError> {
        {
            // If the command was inherited from the parent, this handle never posted it, so mark its reply as expected now.
            let mut mail = self.worker.mail();
            if !mail.awaits_answer(vcpu) {
                mail.await_answer(vcpu);
            }
        }
        self.worker.send(&ToWorker::StopProbe { vcpu }, &[])?;
        self.answer(vcpu)
    }

    /// Returns the extents of its image that the machine has touched so far. Extents outside the image are discarded, since the
    /// worker is untrusted.
    ///
    /// # Errors
    /// If the machine stops or the worker times out.
    pub fn touched(&self) -> Result<Vec<WorkingSetRun>, PoolError> {
        let _one_at_a_time = self.worker.lock_requests();
        self.worker.mail().await_touched();
        self.worker.send(&ToWorker::Touched, &[])?;
        let mut runs = self.worker.wait(|mail| mail.touched.take())?;
        let regions = self.class().regions();
        runs.truncate(WORKING_SET_RUNS_MAX);
        runs.retain(|run| {
            let extents = regions.get(usize::from(run.region)).map_or(0, |(_, bytes)| bytes / types::EXTENT_SIZE);
            run.start.0.checked_add(run.count).is_some_and(|end| u64::from(end) <= extents)
        });
        Ok(runs)
    }

    /// Opens a stream to a vsock port of the guest. If nothing listens there, this still succeeds, but the stream closes at
    /// once.
    ///
    /// # Errors
    /// If the socket cannot be created or sent to the worker.
    pub fn connect(&self, port: u32) -> Result<std::os::unix::net::UnixStream, PoolError> {
        let step = |source| PoolError::Step { step: "creating a socket", source };
        let (ours, its) = std::os::unix::net::UnixStream::pair().map_err(step)?;
        its.set_nonblocking(true).map_err(step)?;
        self.worker.send(&ToWorker::Connect { port }, &[its.as_fd()])?;
        Ok(ours)
    }

    /// Attaches a volume, and returns its slot on the guest's volume device.
    ///
    /// # Errors
    /// If the machine has stopped, or has no room for the volume.
    pub fn attach(&self, volume: &Volume) -> Result<usize, PoolError> {
        let no_room = || {
            PoolError::Volume(format!(
                "cannot mount volume {}: a machine has at most {MOUNTS_MAX} volumes, and its disk and its copy-on-write volumes \
                 have at most 256 GiB together",
                volume.mount.name
            ))
        };
        let slot = self.worker.disk.get().and_then(|disks| disks.attach(volume));
        slot.ok_or_else(|| self.ended().map_or_else(no_room, PoolError::Ended))
    }

    /// Connects the guest's network card to a tap device.
    ///
    /// # Errors
    /// If the machine stops or the worker times out.
    pub fn plug(&self, tap: &crate::Tap) -> Result<(), PoolError> {
        self.request_done(&ToWorker::Plug, &[tap.as_fd()])
    }

    /// Pauses the machine, or resumes it.
    ///
    /// # Errors
    /// If the machine stops or the worker times out.
    pub fn set_running(&self, is_to_run: bool) -> Result<(), PoolError> {
        self.request_done(if is_to_run { &ToWorker::Resume } else { &ToWorker::Pause }, &[])
    }

    /// Pauses the machine and its clocks, until [`Jailed::set_running`] resumes it. Make no other request in between.
    ///
    /// # Errors
    /// If the machine stops or the worker times out.
    pub fn suspend(&self) -> Result<(), PoolError> {
        self.request_done(&ToWorker::Suspend, &[])
    }

    pub(super) fn request_done(&self, request: &ToWorker, descriptors: &[BorrowedFd<'_>]) -> Result<(), PoolError> {
        let _one_at_a_time = self.worker.lock_requests();
        self.worker.mail().await_done();
        self.worker.send(request, descriptors)?;
        self.worker.wait(|mail| mail.is_done.then_some(()))
    }

    /// The guest's console output: the newest 64 KiB, oldest first, and how many older bytes were dropped.
    ///
    /// # Errors
    /// If the machine stops during the request or the worker times out.
    pub fn console(&self) -> Result<(Vec<u8>, u64), PoolError> {
        if self.ended().is_some() {
            return Ok(self.worker.mail().console.clone().unwrap_or_default());
        }
        let _one_at_a_time = self.worker.lock_requests();
        self.worker.mail().await_console();
        self.worker.send(&ToWorker::Console, &[])?;
        self.worker.wait_with_timeout(CONSOLE_TIMEOUT, &mut |mail| mail.console.take())
    }

    /// Returns the image that backs the machine's memory. `None` for a booted machine that has never been frozen.
    #[must_use]
    pub fn image(&self) -> Option<Arc<Image>> {
        match &*self.backing.lock() {
            Backing::Own(_) => None,
            Backing::Image { image, .. } => Some(Arc::clone(image)),
        }
    }

    /// Number of page faults on memory that had not been fetched from another host yet.
    #[must_use]
    pub fn faults(&self) -> u64 {
        self.worker.faults()
    }
}

fn incomplete(error: CompleteError) -> PoolError {
    match error {
        CompleteError::Absent(source) => PoolError::Absent(source),
        CompleteError::Io(source) => PoolError::Step { step: "completing the image", source },
    }
}

impl Drop for Jailed {
    fn drop(&mut self) {
        self.worker.kill();
    }
}
