//! The pool of a node's worker processes. It keeps shells (pre-built VMs) ready for each class, turns them into machines,
//! notices when workers exit, and frees their resources.
//!
//! ```text
//! wanted ──spawn──▶ worker ──Build──▶ shell, on its shelf ──Fork──▶ machine ──▶ ended(reason) ──▶ reaped
//!                     └── fails ──▶ a waiting fork gets the error
//! ```
//!
//! The pool's threads build, replace and tear down shells off the fork path. A fork takes a shell, sends it the image's file
//! descriptors, and waits. If no shell of the class is ready, the fork waits until one is built.

mod block_logs;
mod code;
mod code_file;
mod driver;
mod forecast;
mod fork;
mod freeze;
mod keeper;
mod last_image;
mod machine;
mod mail;
mod park;
mod patch;
mod placer;
mod rebase;
mod resources;
mod seats;
mod self_test;
mod shared_blocks;
mod spawn;
#[cfg(feature = "testing")]
mod testing;
mod tracker;
mod worker;

use std::collections::HashMap;
use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use thiserror::Error;
use types::MachineId;

use crate::class::Class;
use crate::disk::{self, Disk};
use crate::host::Host;
use crate::host_image::AwaitError;
use crate::image::{Image, Policy, SentPatch, SentPatchError};
use crate::jail::cgroup::{Groups, WorkerGroup};
use crate::jail::{Jail, Mechanism, SEE_DOCTOR};
use crate::machine::Ended;
use crate::worker::channel::Channel;
use crate::worker::protocol::{Failure, ToWorker};
pub use forecast::{BURST_TIME, Forecast};
pub use fork::ForkTimes;
use keeper::Shelf;
pub use keeper::machine_cost_bytes;
pub use machine::Jailed;
pub use park::Parked;
pub use resources::{Memory, PageOutCause, RateLimits};
use worker::Worker;

/// Timeout for requests that a worker usually handles within milliseconds. Generous, since test hosts are slow and shared.
pub(crate) const WORKER_TIMEOUT: Duration = Duration::from_secs(60);

/// Configuration of a pool.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The zygote's program and arguments. The program must call [`zygote::main`](crate::worker::zygote::main).
    pub zygote: (PathBuf, Vec<OsString>),
    /// How workers are confined.
    pub jail: Jail,
    /// Name of the node's cgroups; `None` to use no cgroups.
    pub groups: Option<String>,
    /// Minimum number of idle shells kept for each class that is in use.
    pub shells_min: u32,
    /// Maximum number of idle shells kept for each class.
    pub shells_max: u32,
    /// All idle shells together may use 1/`memory_share` of the host's free memory.
    pub memory_share: u64,
    /// Number of threads that build shells in advance.
    pub builders: u32,
    /// Extra threads per builder thread, which build shells only for forks that are already waiting. They help because a build
    /// spends much of its time blocked.
    pub helpers_per_builder: u32,
    /// How long a branch waits for missing pages to be fetched, when the branched machine has written only part of an extent.
    pub page_timeout: Duration,
    /// Where the writes to machines' disks go.
    pub disks: disk::Settings,
    /// Whether the Linux children of an image share decoded and translated code on the software CPU.
    pub shares_code: bool,
    /// Whether the software CPU translates hot code.
    pub translator: crate::Translator,
    /// The policy of freezes. What the host does not support is turned off.
    pub policy: Policy,
}

impl Settings {
    /// Default settings. `program`, started with `arguments`, becomes the zygote.
    #[must_use]
    pub fn new(program: impl Into<PathBuf>, arguments: impl IntoIterator<Item = OsString>) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        Self {
            zygote: (program.into(), arguments.into_iter().collect()),
            jail: Jail::whole(),
            groups: None,
            shells_min: 4,
            shells_max: u32::try_from(cores * 16).unwrap_or(0).max(512),
            memory_share: 16,
            builders: u32::try_from(cores.min(8).max(cores / 4)).unwrap_or(1),
            helpers_per_builder: 2,
            page_timeout: Duration::from_secs(30),
            disks: disk::Settings::default(),
            shares_code: true,
            translator: crate::Translator::default(),
            policy: Policy::default(),
        }
    }
}

/// Why a request to the pool failed.
#[derive(Debug, Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum PoolError {
    #[error("cannot start the zygote: {source}")]
    Zygote { source: io::Error },
    #[error("{0}")]
    Failed(Failure),
    #[error("the machine has ended ({0})")]
    Ended(Ended),
    #[error("the machine did not start: its worker process was killed by the kernel or another program ({0})")]
    NeverRan(Ended),
    #[error("the worker did not respond within {0:?} and was killed")]
    Stuck(Duration),
    #[error("{step} failed: {source}")]
    Step { step: &'static str, source: io::Error },
    #[error("the worker sent an invalid response: {what}")]
    Lie { what: String },
    #[error("{0}")]
    Absent(AwaitError),
    #[error("the pool is stopping")]
    Stopping,
    #[error("a memory limit of {asked_bytes} bytes is too low for a machine; the minimum is {least_bytes}")]
    Limit { asked_bytes: u64, least_bytes: u64 },
    #[error("{0}")]
    Volume(String),
    #[error("cannot store the machine's writes to volume {0}")]
    VolumeCommit(String),
}

/// The remedy for a forbidden system call.
pub const AFTER_VIOLATION: &str =
    "run farfork doctor, which names the system call if every machine makes it; otherwise treat the guest as hostile";

impl PoolError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &str {
        match self {
            Self::Failed(failure) => &failure.remedy,
            Self::Step { source, .. } | Self::Zygote { source } => match source.raw_os_error() {
                Some(libc::EMFILE | libc::ENFILE) => "raise the limit on open files (ulimit -n, fs.file-max)",
                Some(libc::ENOMEM | libc::ENOSPC) => "kill other machines to free memory on the host",
                Some(libc::EAGAIN) => "raise the limits on processes and threads (ulimit -u, pids.max)",
                _ => SEE_DOCTOR,
            },
            Self::Ended(ended) if ended.reason == types::Reason::JailViolation => AFTER_VIOLATION,
            Self::Ended(_) | Self::Lie { .. } => "fork again from its image",
            Self::NeverRan(_) => {
                "check the kernel log (dmesg) for what killed the worker: most likely the host is out of memory"
            }
            Self::Stuck(_) => "check the kernel log (dmesg) for why the worker hung, then fork again from its image",
            Self::Absent(_) => "find the image's holders with farfork show, and branch again when one is reachable",
            Self::Stopping => "retry when the node has restarted",
            Self::Limit { .. } => "raise the limit",
            Self::Volume(_) => "mount fewer or smaller volumes, or mount them with :ro",
            Self::VolumeCommit(_) => "check that the node's store has room (farfork store)",
        }
    }

    /// The `errno` that caused the error, if there is one.
    #[must_use]
    pub fn errno(&self) -> Option<i32> {
        match self {
            Self::Failed(failure) => Some(failure.errno).filter(|errno| *errno != 0),
            Self::Step { source, .. } | Self::Zygote { source } => source.raw_os_error(),
            _ => None,
        }
    }
}

/// Optional settings of a fork.
#[derive(Clone, Copy, Debug, Default)]
pub struct ForkOptions<'a> {
    /// Persistent volumes of the only child, which replace the image's mounts at the same paths.
    pub written_volumes: &'a [crate::disk::Volume],
    /// Limit on the private pages that the machine may create by writing, in bytes; `None` for all of its RAM. The overhead of
    /// its worker process is not counted.
    pub limit_bytes: Option<u64>,
    /// Memory in the image that counts towards that limit, because the machine has written it before a pause or a move.
    pub carried_bytes: u64,
}

/// Statistics on the shells (pre-built workers) of one machine class.
#[derive(Clone, Copy, Debug)]
pub struct ShelfFacts {
    /// The class of these shells.
    pub class: Class,
    /// Number of shells that are built and idle, including those prepared for an image.
    pub ready: u32,
    /// Number of shells that are being built.
    pub building: u32,
    /// How many idle shells the pool aims for.
    pub wanted: u32,
}

/// A node's worker processes; see the module's documentation.
#[derive(Debug)]
pub struct Pool {
    inner: Arc<Inner>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

#[derive(Debug)]
pub(crate) struct Inner {
    /// Number of this pool within the process; workers' user IDs depend on it.
    number: u32,
    pub(crate) host: Host,
    settings: Settings,
    /// The policy of freezes, as far as the host supports it.
    policy: Policy,
    groups: Option<Groups>,
    state: Mutex<State>,
    changed: Condvar,
    /// Notified when more forks wait for shells than the regular builder threads can serve, and when the pool stops.
    crowded: Condvar,
    next_worker: AtomicU64,
    events: std::os::fd::OwnedFd,
    disk_space: Arc<disk::Space>,
    /// The server of all disks, started with the first shell that has a disk.
    disks: Mutex<Option<Arc<disk::server::Server>>>,
    code: code::Caches,
}

#[derive(Debug)]
struct State {
    zygote: Zygote,
    /// The channel to the zygote, also while the zygote is still starting.
    zygote_channel: Option<Arc<Channel>>,
    /// Deadline for the restart of a zygote that has exited.
    zygote_due: Instant,
    workers: HashMap<u64, Arc<Worker>>,
    shelves: HashMap<Class, Shelf>,
    /// Number of forks in progress; `forks_since` is when the current burst began. Shells are replaced when no fork is in
    /// progress, or once the burst has lasted too long.
    forks: u32,
    forks_since: Instant,
    /// When the last fork ended.
    fork_ended: Instant,
    is_stopping: bool,
    /// Whether [`Pool::self_test`] is running, for whose machines no spare shells are built.
    is_self_testing: bool,
    /// Control groups of workers that have exited, which the kernel has not let us remove yet.
    groups_left: Vec<WorkerGroup>,
    ends: Vec<Sender<(MachineId, Ended)>>,
}

/// State of the zygote, the process from which all workers are forked.
#[derive(Debug)]
enum Zygote {
    Starting,
    Ready(Arc<Channel>),
    Failed(Failure),
}

impl Pool {
    /// Starts the zygote and the pool's threads.
    ///
    /// # Errors
    /// [`PoolError`] if the zygote cannot be started or confined.
    pub fn open(host: Host, settings: Settings) -> Result<Self, PoolError> {
        let groups = settings.groups.as_deref().filter(|_| settings.jail.has(Mechanism::ControlGroup));
        let groups = groups.map(|name| {
            Groups::open(name)
                .and_then(|groups| groups.admit_node(std::process::id()).map(|()| groups))
                .map_err(|error| PoolError::Failed(Failure::of(&error, error.remedy())))
        });
        let groups = groups.transpose()?;
        let events = rustix::event::epoll::create(rustix::event::epoll::CreateFlags::CLOEXEC);
        let events = events.map_err(|error| PoolError::Step { step: "epoll_create", source: error.into() })?;
        let state = State {
            zygote: Zygote::Starting,
            zygote_channel: None,
            zygote_due: Instant::now(),
            workers: HashMap::new(),
            shelves: HashMap::new(),
            forks: 0,
            forks_since: Instant::now(),
            fork_ended: Instant::now(),
            is_stopping: false,
            is_self_testing: false,
            groups_left: Vec::new(),
            ends: Vec::new(),
        };
        let next_worker = AtomicU64::new(1);
        static NEXT_POOL: AtomicU32 = AtomicU32::new(0);
        let number = NEXT_POOL.fetch_add(1, Ordering::Relaxed);
        let policy = Policy {
            early_bytes: settings.policy.early_bytes.filter(|_| host.can_start_early()),
            allows_loose_pages: settings.policy.allows_loose_pages && host.can_track_writes(),
            compares_faulted_pages: settings.policy.compares_faulted_pages || host.backend() == crate::Backend::Kvm,
            ..settings.policy
        };
        let inner = Arc::new(Inner {
            number,
            host,
            disk_space: disk::Space::new(settings.disks.clone()),
            settings,
            policy,
            groups,
            state: Mutex::new(state),
            changed: Condvar::new(),
            crowded: Condvar::new(),
            next_worker,
            events,
            disks: Mutex::default(),
            code: code::Caches::default(),
        });
        let pool = Self { inner: Arc::clone(&inner), threads: Mutex::new(Vec::new()) };
        pool.start("pool", driver::drive)?;
        {
            let starting = |state: &mut State| matches!(state.zygote, Zygote::Starting);
            let mut state = inner.lock();
            inner.changed.wait_while_for(&mut state, starting, WORKER_TIMEOUT);
            match &state.zygote {
                Zygote::Ready(_) => {}
                Zygote::Failed(failure) => return Err(PoolError::Failed(failure.clone())),
                Zygote::Starting => return Err(PoolError::Stuck(WORKER_TIMEOUT)),
            }
        }
        pool.start("shared-code", code::read_logs)?;
        for _ in 0..inner.settings.builders {
            pool.start("builder", keeper::build_shells)?;
            for _ in 0..inner.settings.helpers_per_builder {
                pool.start("builder", keeper::build_awaited)?;
            }
        }
        Ok(pool)
    }

    fn start(&self, name: &str, life: fn(Arc<Inner>)) -> Result<(), PoolError> {
        let inner = Arc::clone(&self.inner);
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || life(inner));
        let thread = thread.map_err(|source| PoolError::Step { step: "starting a thread", source })?;
        self.threads.lock().push(thread);
        Ok(())
    }

    /// The host on which the pool's machines run.
    #[must_use]
    pub fn host(&self) -> &Host {
        &self.inner.host
    }

    /// Returns the policy of freezes, as far as the host supports it.
    #[must_use]
    pub fn policy(&self) -> Policy {
        self.inner.policy
    }

    /// Forks a child of `image` for each ID, in parallel, and returns the results in the order of the IDs. Children that were
    /// forked are running when this returns.
    #[must_use]
    pub fn fork(
        &self,
        image: &Arc<Image>,
        ids: &[MachineId],
        options: ForkOptions<'_>,
    ) -> Vec<Result<(Jailed, ForkTimes), PoolError>> {
        fork::fork_all(&self.inner, image.for_children(ids.len()), ids, options)
    }

    /// Makes the image of a patch from another node. `base` must be the image that it builds on.
    ///
    /// # Errors
    /// If the patch is invalid, the base is not fully in memory, or the host is out of memory or disk space.
    pub fn open_patch(&self, patch: SentPatch, base: &Arc<Image>) -> Result<Arc<Image>, SentPatchError> {
        if base.is_patch() || !seats::can_be_prepared(base) {
            return Err(SentPatchError::BaseIsNotPlain);
        }
        patch.open(&self.inner.host, base, &self.inner.disk_space).map(Arc::new)
    }

    /// Whether children share decoded and translated code.
    #[must_use]
    pub fn shares_code(&self) -> bool {
        code::is_shared(&self.inner)
    }

    /// Shares the code that children of `image` have run so far with later children, which otherwise happens in the background.
    /// Returns whether they have reached much new code since the last time. A failure is only logged.
    pub fn share_code(&self, image: &Arc<Image>) -> bool {
        code::update(&self.inner, image.mapped_by_children())
    }

    /// Keeps the translated code of `image` in a file from now on. If the image has no code yet, it gets that of the file. Only
    /// this program may be able to write to the file's directory. A failure is only logged.
    pub fn keep_code(&self, image: &Arc<Image>, path: PathBuf) {
        code::keep_in_file(&self.inner, image.folded().unwrap_or(image), path);
    }

    /// Boots a first parent (a machine that is not forked) that runs the probe guest.
    ///
    /// # Errors
    /// If no shell can be built or the worker fails.
    pub fn boot_probe(&self, class: Class, id: MachineId) -> Result<Jailed, PoolError> {
        machine::boot_probe(&self.inner, class, id)
    }

    /// Boots a first parent that starts a Linux kernel, in memory that [`crate::linux::load`] has filled.
    ///
    /// # Errors
    /// If no shell can be built or the worker fails.
    pub fn boot_linux(
        &self,
        class: Class,
        id: MachineId,
        memory: Vec<std::fs::File>,
        disk: Option<Disk>,
        start: crate::linux::Start,
    ) -> Result<Jailed, PoolError> {
        machine::boot(&self.inner, class, id, memory, disk, &ToWorker::BootLinux { id, start })
    }

    /// Announces that `count` machines of this class are about to be forked at once, so that shells are built for them.
    pub fn expect(&self, class: Class, count: u32) {
        let mut state = self.inner.lock();
        state.shelves.entry(class).or_default().demand.announce(Instant::now(), count);
        drop(state);
        self.inner.changed.notify_all();
    }

    /// Waits until `count` shells of a class are ready. Returns `false` if `timeout` expires first.
    #[must_use]
    pub fn wait_for_shells(&self, class: Class, count: u32, timeout: Duration) -> bool {
        let too_few = |state: &mut State| state.shelves.get(&class).is_none_or(|shelf| shelf.idle_count() < count);
        let mut state = self.inner.lock();
        self.inner.changed.wait_while_for(&mut state, too_few, timeout);
        !too_few(&mut state)
    }

    /// Waits until workers are prepared for an image that was forked before, so that its next fork only has to wake them.
    /// Returns `false` if `timeout` expires first.
    #[must_use]
    pub fn wait_for_prepared(&self, image: &Arc<Image>, timeout: Duration) -> bool {
        let is_missing =
            |state: &mut State| state.shelves.get_mut(&image.class()).is_none_or(|shelf| !shelf.seats.is_full(image));
        let mut state = self.inner.lock();
        self.inner.changed.wait_while_for(&mut state, is_missing, timeout);
        !is_missing(&mut state)
    }

    /// The number of shells of each class, smallest class first.
    #[must_use]
    pub fn shelves(&self) -> Vec<ShelfFacts> {
        let now = Instant::now();
        let state = self.inner.lock();
        let wanted = keeper::wanted(&self.inner, &state, now);
        let facts = |(class, shelf): (&Class, &Shelf)| ShelfFacts {
            class: *class,
            ready: shelf.idle_count(),
            building: shelf.building,
            wanted: wanted.get(class).copied().unwrap_or(0),
        };
        let mut shelves: Vec<ShelfFacts> = state.shelves.iter().map(facts).collect();
        shelves.sort_by_key(|facts| (facts.class.memory(), facts.class.vcpu_count()));
        shelves
    }

    /// Returns a channel that receives the ID and reason of each machine that stops from now on, unless it was killed on
    /// request.
    #[must_use]
    pub fn ends(&self) -> Receiver<(MachineId, Ended)> {
        let (sender, receiver) = std::sync::mpsc::channel();
        self.inner.lock().ends.push(sender);
        receiver
    }

    /// Number of worker processes: machines, shells, and workers that are starting or exiting.
    #[must_use]
    pub fn worker_count(&self) -> usize {
        self.inner.lock().workers.len()
    }

    /// Waits until at most `most` workers are left. Returns `false` if `timeout` expires first.
    #[must_use]
    pub fn wait_for_workers(&self, most: usize, timeout: Duration) -> bool {
        let too_many = |state: &mut State| state.workers.len() > most;
        let mut state = self.inner.lock();
        self.inner.changed.wait_while_for(&mut state, too_many, timeout);
        !too_many(&mut state)
    }

    /// Kills every machine and shell, and waits until they are gone. The pool refuses all later requests.
    pub fn stop(&self) {
        let workers: Vec<Arc<Worker>> = {
            let mut state = self.inner.lock();
            state.is_stopping = true;
            state.shelves.values_mut().for_each(Shelf::take_all);
            state.workers.values().cloned().collect()
        };
        self.inner.changed.notify_all();
        self.inner.crowded.notify_all();
        self.inner.code.stop();
        for worker in workers {
            worker.kill();
            // Nobody needs the image that a copier may still be writing.
            worker.kill_process();
        }
        let _all_gone = self.wait_for_workers(0, WORKER_TIMEOUT);
        // Closing the channel stops the zygote, and with it the thread that listens to the zygote.
        if let Some(channel) = self.inner.lock().zygote_channel.take() {
            channel.shut_down();
        }
        for thread in std::mem::take(&mut *self.threads.lock()) {
            thread.join().unwrap_or_default();
        }
        if let Some(groups) = &self.inner.groups {
            let started = Instant::now();
            while !keeper::remove_groups(&self.inner) && started.elapsed() < WORKER_TIMEOUT {
                std::thread::sleep(keeper::CGROUP_RETRY_INTERVAL);
            }
            groups.close();
        }
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Inner {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn next_worker(&self) -> u64 {
        self.next_worker.fetch_add(1, Ordering::Relaxed)
    }
}
