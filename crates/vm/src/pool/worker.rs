//! The pool's handle of a worker process: its channel and its mailbox.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::process::{Pid, Signal};
use types::{Guard, HostAddress, MachineId, Reason};

use super::mail::Mail;
use super::tracker::Tracker;
use super::{PoolError, WORKER_TIMEOUT};
use crate::class::Class;
use crate::cpu::Backend;
use crate::disk::server::Attachment;
use crate::disk::{Cache, Disk};
use crate::host_image::{HostImage, Keeper, Watched};
use crate::image::Image;
use crate::jail::apply::{THREADS_MAX, allow_fork};
use crate::jail::cgroup::{CgroupError, WorkerGroup};
use crate::machine::Ended;
use crate::sys::uffd::Watch;
use crate::worker::channel::{Channel, Received};
use crate::worker::protocol::{Exit, FromWorker, ToWorker};
use types::volume::Layout;

/// Number of times the response timeout is restarted for a worker whose memory is still being fetched from another host.
const POST_COPY_EXTRA_TIMEOUTS: u32 = 10;

/// The pool's handle of a worker process.
#[derive(Debug)]
pub(super) struct Worker {
    pub(super) number: u64,
    pub(super) class: Class,
    pub(super) channel: Channel,
    pub(super) group: Mutex<Option<WorkerGroup>>,
    /// The node's side of the worker's disk, if its class has one.
    pub(super) disk: OnceLock<Arc<Attachment>>,
    /// Keeps the disk cache of a prepared worker until its machine does.
    pub(super) prepared_cache: Mutex<Option<Arc<Cache>>>,
    /// Identifies the shared code that it has been sent, and counts it as a user.
    pub(super) code_users: Mutex<Option<Arc<()>>>,
    /// Bytes that it may use besides its guest's pages.
    pub(super) overhead_bytes: u64,
    /// Serializes requests whose responses do not identify the request.
    request_lock: Mutex<()>,
    mail: Mutex<Mail>,
    changed: Condvar,
    watching: Mutex<Watching>,
    tracker: Mutex<Option<Arc<Tracker>>>,
    /// Held while descriptors are sent, since their order decides their numbers in the worker.
    descriptor_order: Mutex<()>,
    /// Whether the worker is permanently unable to fork, in which case it cannot use a copier process to branch.
    is_fork_forbidden: AtomicBool,
}

/// Keeps a worker's process alive: see [`Worker::postpone_kill`].
#[derive(Debug)]
pub(super) struct Reprieve(Arc<Worker>);

impl Drop for Reprieve {
    fn drop(&mut self) {
        let is_due = self.0.mail().postponed_kill.take();
        if is_due == Some(true) {
            self.0.kill_process();
        }
    }
}

/// Whether page faults on the machine's absent memory are reported to the node.
#[derive(Debug, Default)]
enum Watching {
    #[default]
    No,
    /// The machine is backed by this host image, but the worker has not sent its userfaultfd yet.
    Due(Arc<HostImage>),
    Yes(Arc<Watched>),
    /// All memory has been fetched and no page fault is pending. The value is the total number of faults.
    Was(u64),
}

impl Worker {
    pub(super) fn new(number: u64, class: Class, backend: Backend, channel: Channel) -> Self {
        let (group, request_lock, mail) = (Mutex::new(None), Mutex::new(()), Mutex::new(Mail::default()));
        Self {
            number,
            class,
            channel,
            group,
            disk: OnceLock::new(),
            prepared_cache: Mutex::default(),
            code_users: Mutex::default(),
            overhead_bytes: overhead_bytes(class, backend),
            request_lock,
            mail,
            changed: Condvar::new(),
            watching: Mutex::default(),
            tracker: Mutex::default(),
            descriptor_order: Mutex::default(),
            is_fork_forbidden: AtomicBool::new(false),
        }
    }

    /// Assigns the worker its machine's ID and disk, before the guest runs.
    pub(super) fn assign(&self, id: MachineId, disk: Option<Disk>, cache: Option<Arc<Cache>>) {
        self.deliver(|mail| mail.machine = Some(id));
        if let (Some(attachment), Some(disk)) = (self.disk.get(), disk) {
            attachment.insert(id, disk, cache);
        }
        self.prepared_cache.lock().take();
    }

    pub(super) fn disk_cache(&self, image: &Image) -> Option<Arc<Cache>> {
        image.disk_cache(self.disk.get()?.space())
    }

    /// Gives a shell the disk cache of the image that it is about to map. The cache must be kept until the worker exits, or else
    /// the node would fill another file than the one that the worker maps.
    pub(super) fn send_disk_cache(&self, cache: Option<&Cache>) -> Result<(), PoolError> {
        cache.map_or(Ok(()), |cache| self.send(&ToWorker::DiskCache, &[cache.read_only()]))
    }

    /// Returns the machine's disk and volumes as they were at the freeze in which the worker sent its mark number `mark`.
    pub(super) fn frozen_disk(&self, mark: u64) -> Result<Option<(Disk, Layout)>, PoolError> {
        let missing = || match self.mail().ended.clone() {
            Some(ended) => PoolError::Ended(ended),
            None => PoolError::Lie { what: "a freeze without a snapshot of the disk".to_owned() },
        };
        self.disk.get().map(|attachment| attachment.take_marked(mark, WORKER_TIMEOUT).ok_or_else(missing)).transpose()
    }

    pub(super) fn mail(&self) -> MutexGuard<'_, Mail> {
        self.mail.lock()
    }

    /// Updates the mailbox and wakes the threads that wait on it.
    pub(super) fn deliver(&self, change: impl FnOnce(&mut Mail)) {
        change(&mut self.mail());
        self.changed.notify_all();
    }

    /// Takes the lock that allows only one outstanding request to this worker at a time.
    pub(super) fn lock_requests(&self) -> MutexGuard<'_, ()> {
        self.request_lock.lock()
    }

    /// Waits until `look` finds a value in the mailbox, and returns it. Fails if the worker exits. A worker that times out is
    /// killed.
    pub(super) fn wait<T>(&self, mut look: impl FnMut(&mut Mail) -> Option<T>) -> Result<T, PoolError> {
        let mut waited = self.wait_with_timeout(WORKER_TIMEOUT, &mut look);
        // The worker may be waiting for one page after another. The pager kills it if a page does not arrive.
        for _ in 0..POST_COPY_EXTRA_TIMEOUTS {
            if !matches!(waited, Err(PoolError::Stuck(_))) || !matches!(*self.watching(), Watching::Yes(_)) {
                break;
            }
            waited = self.wait_with_timeout(WORKER_TIMEOUT, &mut look);
        }
        if matches!(waited, Err(PoolError::Stuck(_))) {
            self.kill_as_crashed(format!("the worker did not respond within {WORKER_TIMEOUT:?}"));
        }
        waited
    }

    /// Like [`Worker::wait`], but a timeout does not kill the worker.
    pub(super) fn wait_with_timeout<T>(
        &self,
        timeout: Duration,
        look: &mut dyn FnMut(&mut Mail) -> Option<T>,
    ) -> Result<T, PoolError> {
        let deadline = Instant::now() + timeout;
        let mut mail = self.mail();
        loop {
            if let Some(found) = look(&mut mail) {
                return Ok(found);
            }
            if let Some(failure) = mail.failed.clone() {
                return Err(PoolError::Failed(failure));
            }
            if let Some(ended) = mail.ended.clone() {
                return Err(if mail.never_ran { PoolError::NeverRan(ended) } else { PoolError::Ended(ended) });
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(PoolError::Stuck(timeout));
            }
            self.changed.wait_for(&mut mail, left);
        }
    }

    pub(super) fn wait_for_end(&self, timeout: Duration) -> Option<Ended> {
        let lives = |mail: &mut Mail| mail.ended.is_none();
        let mut mail = self.mail();
        self.changed.wait_while_for(&mut mail, lives, timeout);
        mail.ended.clone()
    }

    pub(super) fn send(&self, request: &ToWorker, descriptors: &[BorrowedFd<'_>]) -> Result<(), PoolError> {
        let order = (!descriptors.is_empty()).then(|| self.descriptor_order.lock());
        let sent = self.channel.send(request, descriptors);
        drop(order);
        self.sent(sent)
    }

    /// Sends a request whose response is a number of pages, and waits for that. The caller must have the machine's turn.
    pub(super) fn request_count(&self, request: &ToWorker) -> Result<u64, PoolError> {
        self.mail().await_pages();
        self.send(request, &[])?;
        self.wait(|mail| mail.pages.take())?.map_err(PoolError::Failed)
    }

    /// Like [`Worker::request_count`], with a file that the worker may map over its guest's memory. The worker can map that file
    /// in any later state too, so it must not be a layer that is still being written or fetched.
    pub(super) fn request_with_file(&self, request: &ToWorker, file: &File) -> Result<u64, PoolError> {
        self.mail().await_pages();
        let order = self.descriptor_order.lock();
        let sent = self.channel.send(&ToWorker::ExpectFile, &[]).and_then(|()| self.channel.send(request, &[file.as_fd()]));
        drop(order);

        self.sent(sent)?;
        self.wait(|mail| mail.pages.take())?.map_err(PoolError::Failed)
    }

    /// Returns the userfaultfd of the worker's shell, if it has one.
    pub(super) fn tracker(&self) -> Option<Arc<Tracker>> {
        self.tracker.lock().clone()
    }

    /// Closes the userfaultfd of a worker that has exited.
    pub(super) fn close_tracker(&self) {
        self.tracker.lock().take();
    }

    /// Converts the result of sending a message to the worker. If the worker has exited, the error says why it exited.
    pub(super) fn sent(&self, sent: io::Result<()>) -> Result<(), PoolError> {
        match sent {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EPIPE | libc::ECONNRESET)) => self.wait(|_| None::<()>),
            sent => sent.map_err(|source| PoolError::Step { step: "sending to a worker", source }),
        }
    }

    /// Kills the worker because a caller asked for that. `Mail::ended` is set once the process has exited.
    pub(super) fn kill(&self) {
        self.mail().was_killed = true;
        self.kill_when_possible();
    }

    /// Until the result is dropped, a requested kill or the guest's own exit only pauses the guest.
    pub(super) fn postpone_kill(self: &Arc<Self>) -> Reprieve {
        self.mail().postponed_kill = Some(false);
        Reprieve(Arc::clone(self))
    }

    fn kill_when_possible(&self) {
        let was_due = self.mail().postponed_kill.as_mut().map(|is_due| std::mem::replace(is_due, true));
        match was_due {
            Some(true) => {}
            Some(false) if self.channel.try_send(&ToWorker::Halt).is_ok() => {}
            _ => self.kill_process(),
        }
    }

    /// Kills the worker because it misbehaved or timed out.
    pub(super) fn kill_as_crashed(&self, detail: String) {
        self.kill_with_reason(Ended { reason: Reason::WorkerCrashed, detail });
    }

    /// Kills the worker, and records `ended` as the reason.
    pub(super) fn kill_with_reason(&self, ended: Ended) {
        self.mail().kill_reason.get_or_insert(ended);
        self.kill_process();
    }

    /// Kills the worker process with SIGKILL, without recording a reason.
    pub(super) fn kill_process(&self) {
        match &self.mail().pidfd {
            // Ignore ESRCH, which means that the process has already exited.
            Some(pidfd) => rustix::process::pidfd_send_signal(pidfd, Signal::KILL).unwrap_or_default(),
            // The worker has not been forked yet. It will exit when it finds its channel closed.
            None => self.channel.shut_down(),
        }
    }

    /// Records that the worker is expected to send a userfaultfd for its page faults on `host_image`.
    pub(super) fn await_watched(&self, host_image: &Arc<HostImage>) {
        *self.watching() = Watching::Due(Arc::clone(host_image));
    }

    /// Passes the worker's userfaultfd to its host image, whose pager resolves the page faults. Returns whether it was
    /// expected.
    fn accept_userfaultfd(self: &Arc<Self>, starts: &[u64], descriptors: Vec<OwnedFd>) -> bool {
        let mut watching = self.watching();
        let Watching::Due(host_image) = std::mem::take(&mut *watching) else { return false };
        let (machine, pid) = {
            let mail = self.mail();
            (mail.machine, mail.pid)
        };
        let Some(machine) = machine else { return false };
        let Some(descriptor) = descriptors.into_iter().next() else {
            // The userfaultfd was lost in transit, because this process has reached its limit on open files.
            self.kill_as_crashed("too many open files: cannot receive the worker's userfaultfd".to_owned());
            return true;
        };
        let starts: Option<Vec<HostAddress>> =
            starts.iter().map(|start| usize::try_from(*start).ok().map(HostAddress)).collect();
        let keeper = Box::new(Arc::downgrade(self));
        let pagemap = pid.and_then(|pid| File::open(format!("/proc/{pid}/pagemap")).ok());
        let watch = Watch::over(descriptor);
        let watched = starts.and_then(|starts| Watched::new(machine, watch, &starts, host_image, pagemap, keeper));
        let Some(watched) = watched.map(Arc::new) else { return false };
        *watching = Watching::Yes(Arc::clone(&watched));
        drop(watching);
        watched.host_image().adopt(&watched);
        true
    }

    /// Forbids forking by the worker. Returns whether its cgroup enforces that; otherwise the worker must lower its own limit.
    pub(super) fn lock_processes(&self) -> Result<bool, CgroupError> {
        if !Guard::NoProcesses.stands() {
            return Ok(true);
        }
        self.group.lock().as_ref().map_or(Ok(false), |group| group.limit_processes(0).map(|()| true))
    }

    /// Reverts [`Worker::lock_processes`].
    fn unlock_processes(&self) -> std::io::Result<()> {
        if let Some(group) = &*self.group.lock() {
            return group.limit_processes(THREADS_MAX).map_err(std::io::Error::other);
        }

        let pid = self.mail().pid.and_then(Pid::from_raw).ok_or(std::io::ErrorKind::NotFound)?;
        allow_fork(pid)
    }

    /// Whether the worker is allowed to fork a copier process for a branch.
    pub(super) fn may_have_processes(&self) -> bool {
        !self.is_fork_forbidden.load(Ordering::Acquire) && !matches!(*self.watching(), Watching::Yes(_))
    }

    /// Number of page faults that the machine took on memory that had not been fetched yet.
    pub(super) fn faults(&self) -> u64 {
        match &*self.watching() {
            Watching::Yes(watched) => watched.faults(),
            Watching::Was(faults) => *faults,
            _ => 0,
        }
    }

    /// Handles the worker's report that it closed its userfaultfd because its host image is fully resident (settled). Returns
    /// whether the report was expected.
    fn on_userfaultfd_closed(&self) -> bool {
        let mut watching = self.watching();
        let watched = match &*watching {
            Watching::Yes(watched) if watched.host_image().is_settled() => Arc::clone(watched),
            _ => return false,
        };
        // All of the worker's memory is now resident, so allow it to fork again. If its limit cannot be changed, the
        // worker keeps branching without a copier process.
        if let Err(error) = self.unlock_processes() {
            tracing::debug!(%error, "cannot let a worker start copiers; its freezes will copy during the pause");
            self.is_fork_forbidden.store(true, Ordering::Release);
        }
        *watching = Watching::Was(watched.faults());
        drop(watching);
        watched.host_image().release(&watched);
        true
    }

    /// Releases the host image once the process is gone and can cause no more page faults.
    pub(super) fn release_host_image(&self) {
        if let Watching::Yes(watched) = std::mem::take(&mut *self.watching()) {
            watched.host_image().release(&watched);
        }
    }

    fn watching(&self) -> MutexGuard<'_, Watching> {
        self.watching.lock()
    }

    /// Handles a message from the worker.
    pub(super) fn take(self: &Arc<Self>, received: Received<FromWorker>) {
        let Received { message, descriptors } = received;
        if let FromWorker::Watched { starts } = &message {
            if !self.accept_userfaultfd(starts, descriptors) {
                self.kill_as_crashed("the worker sent an unexpected message".to_owned());
            }
            return;
        }
        if matches!(message, FromWorker::HasLetGo) {
            if !self.on_userfaultfd_closed() {
                self.kill_as_crashed("the worker sent an unexpected message".to_owned());
            }
            return;
        }
        if let FromWorker::Built { starts, .. } = &message
            && self.mail().built.is_none()
        {
            let watch = descriptors.into_iter().next().map(Watch::over);
            *self.tracker.lock() = watch.and_then(|watch| Tracker::new(watch, self.class, starts)).map(Arc::new);
        }
        let is_end = matches!(message, FromWorker::Ended { .. } | FromWorker::ForbiddenCall(_));
        let mut is_due = true;
        self.deliver(|mail| is_due = mail.take(message));
        if !is_due {
            self.kill_as_crashed("the worker sent an unexpected message".to_owned());
        } else if is_end {
            // The machine has stopped, so free the process's memory.
            self.kill_when_possible();
        }
    }

    /// Handles the worker's exit. Returns the machine's ID if subscribers must be notified, and why it stopped. Subscribers are
    /// not notified if the machine was killed on request or never ran (the fork then reports the error).
    pub(super) fn on_exit(&self, how: Option<Exit>) -> (Option<MachineId>, Ended) {
        let group = self.group.lock().take();
        let oom_kills = group.as_ref().map_or(0, WorkerGroup::oom_kills);
        let was_over = group.as_ref().is_some_and(WorkerGroup::was_over_its_limit);
        let mut mail = self.mail();
        let was_killed = mail.was_killed;
        // For the exit reason, prefer the kernel's evidence, then the pool's reason to kill, then the worker's own report.
        let said = mail.kill_reason.take().or(mail.reported_end.take());
        // A worker can be killed without any request, such as by the kernel when the host is out of memory.
        let is_unasked = said.is_none() && !was_killed;
        mail.never_ran = is_unasked && mail.running.is_none() && how == Some(Exit::Signal(libc::SIGKILL));
        let ended = match (said, how) {
            // The host ran out of memory while the machine was within its own limit, so the machine could run on another host.
            (_, Some(Exit::Signal(libc::SIGKILL))) if oom_kills > 0 && !was_over => Ended {
                reason: Reason::RamUnavailable,
                detail: "the host ran out of memory, and the kernel killed the machine".to_owned(),
            },
            (_, Some(Exit::Signal(libc::SIGKILL))) if oom_kills > 0 => Ended {
                reason: Reason::Oom,
                detail: "the machine exceeded its memory limit, and the kernel killed it".to_owned(),
            },
            (_, Some(Exit::Signal(libc::SIGSYS))) => Ended {
                reason: Reason::JailViolation,
                detail: "the worker made a forbidden system call; the kernel's audit log names it".to_owned(),
            },
            (Some(said), _) => said,
            (None, _) if was_killed => Ended { reason: Reason::Killed, detail: "killed on request".to_owned() },
            (None, Some(Exit::Signal(signal))) => {
                Ended { reason: Reason::WorkerCrashed, detail: format!("the worker was killed by signal {signal}") }
            }
            (None, Some(Exit::Status(status))) => {
                Ended { reason: Reason::WorkerCrashed, detail: format!("the worker exited with status {status}") }
            }
            (None, None) => {
                Ended { reason: Reason::WorkerCrashed, detail: "the zygote exited, which killed the worker".to_owned() }
            }
        };
        mail.ended = Some(ended.clone());
        mail.pidfd = None;
        mail.link = None;
        let has_run = mail.running.is_some() || mail.is_continued;
        let machine = mail.machine.filter(|_| has_run && !was_killed);
        drop(mail);
        self.changed.notify_all();
        // Keep the cgroup, so that it can be removed once the kernel has released its last process.
        *self.group.lock() = group;
        (machine, ended)
    }
}

impl Keeper for Weak<Worker> {
    fn end(&self, ended: Ended) {
        if let Some(worker) = self.upgrade() {
            worker.kill_with_reason(ended);
        }
    }

    fn release_userfaultfd(&self) {
        if let Some(worker) = self.upgrade() {
            // Ignore a send error: a worker that has exited has no userfaultfd left to close.
            worker.channel.send(&ToWorker::LetGo, &[]).unwrap_or_default();
        }
    }
}

impl AsFd for Worker {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.channel.as_fd()
    }
}

/// Bytes that a worker may use besides its guest's pages: for the process, its vCPUs, KVM's tables and page tables.
fn overhead_bytes(class: Class, backend: Backend) -> u64 {
    // A software CPU keeps up to 64 MiB of translated code, and its tables.
    let translator_bytes = if backend == Backend::Soft { 96 << 20 } else { 0 };
    base_overhead_bytes(class) + u64::from(class.vcpu_count()) * translator_bytes
}

/// The part of [`overhead_bytes`] that is not for translated code. It covers a software CPU's 8 MiB of decoded code.
pub(super) fn base_overhead_bytes(class: Class) -> u64 {
    (16 << 20) + u64::from(class.vcpu_count()) * (16 << 20) + class.memory().bytes() / 64
}

pub(super) fn cgroup_error(error: CgroupError) -> PoolError {
    PoolError::Step { step: "limiting the worker's processes", source: std::io::Error::other(error) }
}
