//! One worker process, as the pool sees it: its channel, and the mailbox for its answers.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::process::Signal;
use types::{Guard, HostAddress, MachineId, Reason};

use super::mail::Mail;
use super::{PATIENCE, PoolError};
use crate::class::Class;
use crate::host_image::{HostImage, Keeper, Watched};
use crate::jail::apply::THREADS_MAX;
use crate::jail::cgroup::{CgroupError, WorkerGroup};
use crate::machine::Ended;
use crate::sys::uffd::Watch;
use crate::worker::channel::{Channel, Received};
use crate::worker::protocol::{Exit, FromWorker, ToWorker};

/// How many more timeouts a worker is granted while its memory is still arriving.
const ROUNDS_WATCHED: u32 = 10;

/// The pool's handle of a worker process.
#[derive(Debug)]
pub(super) struct Worker {
    pub(super) number: u64,
    pub(super) class: Class,
    pub(super) channel: Channel,
    pub(super) group: Mutex<Option<WorkerGroup>>,
    /// Held during a request whose answer does not name the request, so that there is only one at a time.
    asking: Mutex<()>,
    mail: Mutex<Mail>,
    changed: Condvar,
    watching: Mutex<Watching>,
    /// The worker can never fork again, so it cannot have a copier.
    is_childless: AtomicBool,
}

/// Whether page faults on the machine's absent memory are reported to the node.
#[derive(Debug, Default)]
enum Watching {
    #[default]
    No,
    /// The worker has yet to send its userfaultfd.
    Due(Arc<HostImage>),
    Yes(Arc<Watched>),
    /// No longer: all memory has arrived, after this many faults. None is pending.
    Was(u64),
}

impl Worker {
    pub(super) fn new(number: u64, class: Class, channel: Channel) -> Self {
        let (group, asking, mail) = (Mutex::new(None), Mutex::new(()), Mutex::new(Mail::default()));
        Self {
            number,
            class,
            channel,
            group,
            asking,
            mail,
            changed: Condvar::new(),
            watching: Mutex::default(),
            is_childless: AtomicBool::new(false),
        }
    }

    pub(super) fn mail(&self) -> MutexGuard<'_, Mail> {
        self.mail.lock()
    }

    /// Changes the mail, and wakes whoever waits for it.
    pub(super) fn deliver(&self, change: impl FnOnce(&mut Mail)) {
        change(&mut self.mail());
        self.changed.notify_all();
    }

    /// Locks the worker for a request, so that there is one at a time.
    pub(super) fn ask(&self) -> MutexGuard<'_, ()> {
        self.asking.lock()
    }

    /// Waits until `look` finds something in the mail, and returns it. Fails if the worker ends. A worker that does not answer
    /// in time is killed.
    pub(super) fn wait<T>(&self, mut look: impl FnMut(&mut Mail) -> Option<T>) -> Result<T, PoolError> {
        let mut waited = self.look_for(PATIENCE, &mut look);
        // The worker may be waiting for pages, again and again. The pager kills it if one does not come.
        for _ in 0..ROUNDS_WATCHED {
            if !matches!(waited, Err(PoolError::Stuck(_))) || !matches!(*self.watching(), Watching::Yes(_)) {
                break;
            }
            waited = self.look_for(PATIENCE, &mut look);
        }
        if matches!(waited, Err(PoolError::Stuck(_))) {
            self.condemn(format!("its worker did not answer within {PATIENCE:?}"));
        }
        waited
    }

    /// Like [`Worker::wait`], but a timeout does not kill the worker.
    pub(super) fn look_for<T>(&self, patience: Duration, look: &mut dyn FnMut(&mut Mail) -> Option<T>) -> Result<T, PoolError> {
        let deadline = Instant::now() + patience;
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
                return Err(PoolError::Stuck(patience));
            }
            self.changed.wait_for(&mut mail, left);
        }
    }

    pub(super) fn wait_for_end(&self, patience: Duration) -> Option<Ended> {
        let lives = |mail: &mut Mail| mail.ended.is_none();
        let mut mail = self.mail();
        self.changed.wait_while_for(&mut mail, lives, patience);
        mail.ended.clone()
    }

    pub(super) fn send(&self, order: &ToWorker, descriptors: &[BorrowedFd<'_>]) -> Result<(), PoolError> {
        self.sent(self.channel.send(order, descriptors))
    }

    /// The outcome of sending. If that failed because the worker is gone, the error says why it ended.
    pub(super) fn sent(&self, sent: io::Result<()>) -> Result<(), PoolError> {
        match sent {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EPIPE | libc::ECONNRESET)) => self.wait(|_| None::<()>),
            sent => sent.map_err(|source| PoolError::Step { step: "sending to a worker", source }),
        }
    }

    /// Kills the worker on request. It is gone once `Mail::ended` is set.
    pub(super) fn kill(&self) {
        self.mail().was_killed = true;
        self.end_process();
    }

    /// Kills the worker because it misbehaved or did not answer.
    pub(super) fn condemn(&self, detail: String) {
        self.sentence(Ended { reason: Reason::WorkerCrashed, detail });
    }

    /// Kills the worker for this reason.
    pub(super) fn sentence(&self, ended: Ended) {
        self.mail().verdict.get_or_insert(ended);
        self.end_process();
    }

    /// Kills the process, whatever it is doing.
    pub(super) fn end_process(&self) {
        match &self.mail().pidfd {
            // ESRCH: it is gone already.
            Some(pidfd) => rustix::process::pidfd_send_signal(pidfd, Signal::KILL).unwrap_or_default(),
            // It has not been forked yet, and will exit when it finds its channel closed.
            None => self.channel.shut_down(),
        }
    }

    /// Prepares for the worker's userfaultfd, which reports page faults on this host image.
    pub(super) fn await_watched(&self, host_image: &Arc<HostImage>) {
        *self.watching() = Watching::Due(Arc::clone(host_image));
    }

    /// Hands the worker's userfaultfd to its host image, whose pager answers the page faults. Returns whether it was expected.
    fn is_watched(self: &Arc<Self>, starts: &[u64], descriptors: Vec<OwnedFd>) -> bool {
        let mut watching = self.watching();
        let Watching::Due(host_image) = std::mem::take(&mut *watching) else { return false };
        let (machine, pid) = {
            let mail = self.mail();
            (mail.machine, mail.pid)
        };
        let Some(machine) = machine else { return false };
        let Some(descriptor) = descriptors.into_iter().next() else {
            // This process had no free descriptor for it.
            self.condemn("this process has no room for the descriptor that reports its faults".to_owned());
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

    /// Forbids the worker to fork, or allows it again. Returns whether its control group enforces that; without one the worker
    /// has to enforce it itself, for good.
    pub(super) fn lock_processes(&self, is_locked: bool) -> Result<bool, CgroupError> {
        if !Guard::NoProcesses.stands() {
            return Ok(true);
        }
        match &*self.group.lock() {
            Some(group) => group.limit_processes(if is_locked { 0 } else { THREADS_MAX }).map(|()| true),
            None => {
                self.is_childless.store(true, Ordering::Release);
                Ok(false)
            }
        }
    }

    /// Whether it may fork a copier.
    pub(super) fn may_have_processes(&self) -> bool {
        !self.is_childless.load(Ordering::Acquire) && !matches!(*self.watching(), Watching::Yes(_))
    }

    /// Number of page faults on absent memory.
    pub(super) fn faults(&self) -> u64 {
        match &*self.watching() {
            Watching::Yes(watched) => watched.faults(),
            Watching::Was(faults) => *faults,
            _ => 0,
        }
    }

    /// The worker has closed its userfaultfd, since its host image is fully resident (settled). Returns whether that was
    /// expected.
    fn has_let_go(&self) -> bool {
        let mut watching = self.watching();
        let watched = match &*watching {
            Watching::Yes(watched) if watched.host_image().is_settled() => Arc::clone(watched),
            _ => return false,
        };
        // None of its memory can be absent any more, so it may fork again. If its control group cannot be changed, it goes on
        // without a copier.
        if self.lock_processes(false).is_err() {
            self.is_childless.store(true, Ordering::Release);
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
            if !self.is_watched(starts, descriptors) {
                self.condemn("its worker said what nobody had asked".to_owned());
            }
            return;
        }
        if matches!(message, FromWorker::HasLetGo) {
            if !self.has_let_go() {
                self.condemn("its worker said what nobody had asked".to_owned());
            }
            return;
        }
        let is_end = matches!(message, FromWorker::Ended { .. });
        let mut is_due = true;
        self.deliver(|mail| is_due = mail.take(message));
        if !is_due {
            self.condemn("its worker said what nobody had asked".to_owned());
        } else if is_end {
            // The process is of no more use, and takes memory.
            self.end_process();
        }
    }

    /// Handles the worker's exit. Returns how the machine ended, and its id if that is news to others: not if it never ran,
    /// which its fork reports, nor if it was killed on request.
    pub(super) fn on_exit(&self, how: Option<Exit>) -> (Option<MachineId>, Ended) {
        let group = self.group.lock().take();
        let oom_kills = group.as_ref().map_or(0, WorkerGroup::oom_kills);
        let was_over = group.as_ref().is_some_and(WorkerGroup::was_over_its_limit);
        let mut mail = self.mail();
        let was_killed = mail.was_killed;
        // In order of trust: what the kernel says, then the pool, then the worker.
        let said = mail.verdict.take().or(mail.said_end.take());
        // This also happens when the host is out of memory: the kernel may then kill any process.
        let is_unasked = said.is_none() && !was_killed;
        mail.never_ran = is_unasked && mail.running.is_none() && how == Some(Exit::Signal(libc::SIGKILL));
        let ended = match (said, how) {
            // Not the machine's fault: where there is memory it may run.
            (_, Some(Exit::Signal(libc::SIGKILL))) if oom_kills > 0 && !was_over => Ended {
                reason: Reason::RamUnavailable,
                detail: "the host had no memory left, and the kernel killed it".to_owned(),
            },
            (_, Some(Exit::Signal(libc::SIGKILL))) if oom_kills > 0 => {
                Ended { reason: Reason::Oom, detail: "it went over its memory limit, and the kernel killed it".to_owned() }
            }
            (_, Some(Exit::Signal(libc::SIGSYS))) => Ended {
                reason: Reason::JailViolation,
                detail: "its worker made a system call that it may not make; the kernel's audit log names it".to_owned(),
            },
            (Some(said), _) => said,
            (None, _) if was_killed => Ended { reason: Reason::Killed, detail: "somebody asked for it".to_owned() },
            (None, Some(Exit::Signal(signal))) => {
                Ended { reason: Reason::WorkerCrashed, detail: format!("its worker was ended by signal {signal}") }
            }
            (None, Some(Exit::Status(status))) => {
                Ended { reason: Reason::WorkerCrashed, detail: format!("its worker ended with status {status}") }
            }
            (None, None) => {
                Ended { reason: Reason::WorkerCrashed, detail: "its zygote ended, and its worker with it".to_owned() }
            }
        };
        mail.ended = Some(ended.clone());
        mail.pidfd = None;
        let machine = mail.machine.filter(|_| mail.running.is_some() && !was_killed);
        drop(mail);
        self.changed.notify_all();
        // Put back, to be removed once the kernel has released its last process.
        *self.group.lock() = group;
        (machine, ended)
    }
}

impl Keeper for Weak<Worker> {
    fn end(&self, ended: Ended) {
        if let Some(worker) = self.upgrade() {
            worker.sentence(ended);
        }
    }

    fn let_go(&self) {
        if let Some(worker) = self.upgrade() {
            // If the worker is gone, so are its page faults.
            worker.channel.send(&ToWorker::LetGo, &[]).unwrap_or_default();
        }
    }
}

impl AsFd for Worker {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.channel.as_fd()
    }
}

/// Memory that a worker may use besides its guest's pages: its process, KVM's tables for its memory slots, its page tables.
pub(super) fn overhead_bytes(class: Class) -> u64 {
    (32 << 20) + class.region_bytes() / 64
}

pub(super) fn of_groups(error: CgroupError) -> PoolError {
    PoolError::Step { step: "limiting the worker's processes", source: std::io::Error::other(error) }
}
