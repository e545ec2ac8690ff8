//! Node-side handle of a machine in its worker process: its boot, and simple requests.

use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use types::MachineId;
use types::manifest::{WORKING_SET_RUNS_MAX, WorkingSetRun};
use types::volume::{Layout, MOUNTS_MAX};

use super::last_image::LastImage;
use super::worker::Worker;
use super::{Inner, PoolError, keeper};
use crate::class::Class;
use crate::disk::{Disk, DiskError, Drives, Volume};
use crate::image::Image;
use crate::machine::Ended;
use crate::memfd;
use crate::probe::{Command, Reply};
use crate::worker::protocol::ToWorker;

/// Timeout for reading the console. The worker is not killed if it expires.
const CONSOLE_TIMEOUT: Duration = Duration::from_secs(5);

/// A machine that runs in a jailed worker process. Dropping it kills the machine.
#[derive(Debug)]
pub struct Jailed {
    id: MachineId,
    pub(super) inner: Arc<Inner>,
    pub(super) worker: Arc<Worker>,
    pub(super) backing: Mutex<Backing>,
    pub(super) last: Arc<LastImage>,
    /// Whether [`Jailed::set_running`] has paused the machine.
    pub(super) is_stopped: AtomicBool,
    /// Whether the worker, and so its copier, has a limit on CPU time.
    pub(super) is_throttled: AtomicBool,
    /// See [`ForkOptions::carried_bytes`](super::ForkOptions::carried_bytes).
    pub(super) carried_bytes: u64,
    /// The last result of [`Jailed::measure`].
    pub(super) measured: Mutex<Option<(u64, Duration)>>,
    /// A stream that the next [`Jailed::connect`] to its port returns.
    kept_stream: Mutex<Option<(u32, UnixStream)>>,
}

/// Backing of a machine's memory.
#[derive(Debug)]
pub(super) enum Backing {
    /// A booted machine that has not been frozen yet has its own memfd for each region.
    Own(Vec<std::fs::File>),
    Image {
        image: Arc<Image>,
        /// Whether the worker once had a shared mapping of the image's memory, through which it could still write.
        was_first_parent: bool,
    },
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
    worker.assign(id, disk, None);
    let jailed = Jailed::new(id, inner, worker, Backing::Own(memory), limit_bytes);
    let descriptors: Vec<BorrowedFd<'_>> = copies.iter().map(AsFd::as_fd).collect();
    jailed.worker.send(request, &descriptors)?;
    jailed.worker.wait(|mail| mail.running)?;
    Ok(jailed)
}

impl Jailed {
    /// Creates the handle of a child whose worker has not received the fork request yet.
    pub(super) fn child(id: MachineId, inner: &Arc<Inner>, worker: Arc<Worker>, image: &Arc<Image>, limit_bytes: u64) -> Self {
        Self::new(id, inner, worker, Backing::Image { image: Arc::clone(image), was_first_parent: false }, limit_bytes)
    }

    fn new(id: MachineId, inner: &Arc<Inner>, worker: Arc<Worker>, backing: Backing, limit_bytes: u64) -> Self {
        let inherited = match &backing {
            Backing::Own(_) => &[],
            Backing::Image { image, .. } => image.regions(),
        };
        Self {
            id,
            inner: Arc::clone(inner),
            last: LastImage::new(Arc::clone(&worker), limit_bytes, inherited),
            worker,
            backing: Mutex::new(backing),
            is_stopped: AtomicBool::new(false),
            is_throttled: AtomicBool::new(false),
            carried_bytes: 0,
            measured: Mutex::default(),
            kept_stream: Mutex::default(),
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

    /// Returns the CPU that the machine's guest sees.
    #[must_use]
    pub fn cpu(&self) -> Option<types::CpuProfile> {
        self.inner.host.profile_of(self.class())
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
        if let Some(attachment) = self.worker.disk.get() {
            attachment.discard();
        }
        self.worker.kill();
    }

    /// Returns the machine's root disk as the guest has written it so far, also after it has stopped by itself.
    #[must_use]
    pub fn root_disk(&self) -> Option<Disk> {
        self.worker.disk.get()?.root_disk()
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
    pub fn connect(&self, port: u32) -> Result<UnixStream, PoolError> {
        if let Some((_, stream)) = self.kept_stream.lock().take_if(|(kept_port, _)| *kept_port == port) {
            return Ok(stream);
        }

        let step = |source| PoolError::Step { step: "creating a socket", source };
        let (ours, its) = UnixStream::pair().map_err(step)?;
        its.set_nonblocking(true).map_err(step)?;
        self.worker.send(&ToWorker::Connect { port }, &[its.as_fd()])?;
        Ok(ours)
    }

    /// Keeps a stream for the next [`Self::connect`] to its port. The guest must treat it like a new one.
    pub fn keep_stream(&self, port: u32, stream: UnixStream) {
        *self.kept_stream.lock() = Some((port, stream));
    }

    /// Gives a child the volumes of its image, before its guest runs.
    pub(super) fn inherit_volumes(&self, layout: &Layout, volumes: &[Volume]) -> Result<(), PoolError> {
        if *layout == Layout::default() {
            return Ok(());
        }

        self.change_drives(|drives| drives.inherit(layout, volumes))?.map_err(|_| {
            PoolError::Volume(
                "the child gets its parent's writable volumes as copy-on-write ones, which exceed 256 GiB together with its disk"
                    .to_owned(),
            )
        })
    }

    /// Attaches a volume, and returns its slot on the guest's volume device.
    ///
    /// # Errors
    /// If the machine has stopped, or has no room for the volume.
    pub fn attach(&self, volume: &Volume) -> Result<usize, PoolError> {
        self.change_drives(|drives| drives.attach(volume))?.map_err(|_| {
            PoolError::Volume(format!(
                "cannot mount volume {}: a machine has at most {MOUNTS_MAX} volumes, and its disk and its copy-on-write volumes \
                 have at most 256 GiB together",
                volume.mount.name
            ))
        })
    }

    /// Detaches the volume with this mount point, if there is one. The guest must have unmounted it.
    ///
    /// # Errors
    /// If the machine has stopped, or its last writes cannot be stored. The volume then stays attached.
    pub fn detach(&self, path: &str) -> Result<(), PoolError> {
        self.change_drives(|drives| drives.detach(path))?.map_err(|error| PoolError::VolumeCommit(format!("{path}: {error}")))
    }

    /// Makes a mount persistent that was so in the machine's image. See [`Drives::promote`].
    ///
    /// # Errors
    /// If the machine has stopped, or its writes cannot be stored. The mount then stays copy-on-write.
    pub fn promote(&self, volume: &Volume) -> Result<(), PoolError> {
        let promoted = self.change_drives(|drives| drives.promote(volume))?;
        promoted.map_err(|error| PoolError::VolumeCommit(format!("{}: {error}", volume.mount.name)))
    }

    /// The outer error means that the machine has no drives.
    fn change_drives<T>(
        &self,
        change: impl FnOnce(&mut Drives) -> Result<T, DiskError>,
    ) -> Result<Result<T, DiskError>, PoolError> {
        let changed = self.worker.disk.get().and_then(|attachment| attachment.change(change));
        changed.ok_or_else(|| {
            self.ended().map_or_else(|| PoolError::Volume("the machine has no disk".to_owned()), PoolError::Ended)
        })
    }

    /// Connects the guest's network card to a non-blocking tap or socket, in place of any other.
    ///
    /// # Errors
    /// If the machine stops or the worker times out.
    pub fn plug(&self, link: impl AsFd, framing: crate::Framing) -> Result<(), PoolError> {
        self.request_done(&ToWorker::Plug(framing), &[link.as_fd()])?;

        // Without a copy the machine is never parked. Closing the last descriptor of a tap would block the pool's thread.
        let copy = (framing == crate::Framing::Batched).then(|| link.as_fd().try_clone_to_owned().ok()).flatten();
        let mut mail = self.worker.mail();
        if mail.ended.is_none() {
            mail.link = copy;
        }
        Ok(())
    }

    /// Pauses the machine, or resumes it.
    ///
    /// # Errors
    /// If the machine stops or the worker times out.
    pub fn set_running(&self, is_to_run: bool) -> Result<(), PoolError> {
        self.is_stopped.store(!is_to_run, Ordering::Release);
        self.request_done(if is_to_run { &ToWorker::Resume } else { &ToWorker::Pause }, &[])
    }

    /// Pauses the machine for a moment, until [`Jailed::set_running`] resumes it. A freeze treats it as a running machine.
    ///
    /// # Errors
    /// If the machine stops or the worker times out.
    pub fn interrupt(&self) -> Result<(), PoolError> {
        self.request_done(&ToWorker::Pause, &[])
    }

    /// Has the worker stop the guest at a certain time, until a later call moves that time. With `None` it is never stopped.
    /// Does not block.
    ///
    /// # Errors
    /// If the worker has exited, or has too many unread requests. It then keeps its earlier lease.
    pub fn set_lease(&self, until: Option<Instant>) -> Result<(), PoolError> {
        // The clock is read first, so that a delay between the two readings can only shorten the lease.
        let now_ns = crate::worker::monotonic_ns();
        let until_ns = until.map(|until| {
            let left = until.saturating_duration_since(Instant::now());
            now_ns.saturating_add(u64::try_from(left.as_nanos()).unwrap_or(u64::MAX))
        });

        let sent = self.worker.channel.try_send(&ToWorker::Lease { until_ns });
        sent.map_err(|source| PoolError::Step { step: "sending a lease", source })
    }

    /// Returns the number of requests with which the guest has changed its disks.
    #[must_use]
    pub fn disk_writes(&self) -> u64 {
        self.worker.disk.get().map_or(0, |disk| disk.write_count())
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

    /// Returns the image that the machine was forked from, or its first image if it was booted. `None` until it has one.
    #[must_use]
    pub fn image(&self) -> Option<Arc<Image>> {
        match &*self.backing.lock() {
            Backing::Own(_) => None,
            Backing::Image { image, .. } => Some(Arc::clone(image)),
        }
    }

    /// Whether a child that was forked now would get newer shared code than this one has.
    #[must_use]
    pub fn has_outdated_code(&self) -> bool {
        self.image().is_some_and(|image| super::code::is_outdated(&self.inner, &self.worker, image.patch_base()))
    }

    /// Number of page faults on memory that had not been fetched from another host yet.
    #[must_use]
    pub fn faults(&self) -> u64 {
        self.worker.faults()
    }
}

impl Drop for Jailed {
    fn drop(&mut self) {
        self.kill();
    }
}
