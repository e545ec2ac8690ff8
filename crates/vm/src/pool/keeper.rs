//! Keeps shells in stock: how many there should be, and the threads that build them.
//!
//! For each class in use, the pool keeps as many idle shells as were requested in the busiest second of the last minute, or as
//! many as memory allows: a shell costs its process, and kernel tables in proportion to its guest memory. A class that was not
//! requested for ten minutes has none.

use std::collections::{HashMap, VecDeque};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, PoisonError, Weak};
use std::time::{Duration, Instant};

use super::seats::{Outcome, Prepared, Seats, can_be_prepared, prepare};
use super::worker::Worker;
use super::{Inner, PoolError, State, Zygote};
use crate::class::{Class, CpuModel};
use crate::cpu::GuestCpu;
use crate::host::available_memory;
use crate::image::Image;
use crate::jail::apply::{THREADS_MAX, uid_of_worker};
use crate::jail::cgroup::{CgroupError, WorkerGroup};
use crate::worker::channel::Channel;
use crate::worker::protocol::{Failure, ToWorker, ToZygote, WireCpu};

const BUCKET: Duration = Duration::from_secs(1);
const WINDOW: Duration = Duration::from_secs(60);
const IDLE: Duration = Duration::from_secs(600);
/// Pause after a failed build before another shell is built ahead.
const BACK_OFF: Duration = Duration::from_secs(1);
/// Pause after a fork before its shell is replaced: the fork's answer is still on its way, perhaps to another host.
const AFTER_FORK: Duration = Duration::from_millis(2);
/// In a series of forks less than [`AFTER_FORK`] apart, no shells are built ahead for this long after the first.
const FORKS_FIRST: Duration = Duration::from_millis(250);
/// Interval for retrying to remove a control group that the kernel still holds.
pub(super) const GROUPS_ROUND: Duration = Duration::from_millis(5);
/// How often an idle builder checks whether demand has gone down.
const ROUND: Duration = Duration::from_secs(5);

/// The shells of one class.
#[derive(Debug, Default)]
pub(super) struct Shelf {
    pub(super) ready: Vec<Arc<Worker>>,
    /// Workers that are prepared for an image, and of use only to that.
    pub(super) seats: Seats,
    pub(super) building: u32,
    /// Forks that wait for a shell.
    waiting: u32,
    /// Number of shells requested in each second, newest last.
    demand: VecDeque<(Instant, u32)>,
    last_demand: Option<Instant>,
    /// Errors of failed builds; each is returned to one of the waiting forks.
    failures: Vec<Failure>,
    /// When the last build failed.
    last_failure: Option<Instant>,
}

impl Shelf {
    pub(super) fn ready_count(&self) -> u32 {
        u32::try_from(self.ready.len()).unwrap_or(u32::MAX)
    }

    /// Shells that are ready, those among them that are prepared for an image.
    pub(super) fn idle_count(&self) -> u32 {
        self.ready_count() + self.seats.ready_count()
    }

    /// Records that `count` shells were requested.
    pub(super) fn note_demand(&mut self, now: Instant, count: u32) {
        self.last_demand = Some(now);
        match self.demand.back_mut() {
            Some((since, sum)) if now - *since < BUCKET => *sum = sum.saturating_add(count),
            _ => self.demand.push_back((now, count)),
        }
        while self.demand.front().is_some_and(|(since, _)| now - *since > WINDOW) {
            self.demand.pop_front();
        }
    }

    /// How many idle shells there should be, regardless of memory.
    fn wanted(&self, now: Instant, min: u32, max: u32) -> u32 {
        if self.last_demand.is_none_or(|last| now - last > IDLE) {
            return 0;
        }
        let recent = self.demand.iter().filter(|(since, _)| now - *since <= WINDOW);
        let wanted = recent.map(|(_, count)| *count).max().unwrap_or(0).clamp(min.min(max), max);
        wanted.saturating_add(self.seats.wanted()).min(max)
    }

    /// Drops all idle shells, since the pool stops.
    pub(super) fn take_all(&mut self) {
        self.ready.clear();
        self.seats = Seats::default();
    }

    pub(super) fn forget(&mut self, worker: &Arc<Worker>) {
        self.ready.retain(|ready| !Arc::ptr_eq(ready, worker));
        self.seats.forget(worker);
    }
}

/// What one idle machine costs, in bytes: its process, and kernel tables (measured: docs/performance.md, L5).
#[must_use]
pub fn machine_cost_bytes(class: Class) -> u64 {
    (1 << 20) + class.memory().bytes() / 400
}

/// Memory that a worker may use besides its guest's pages: its process, KVM's tables for its memory slots, its page tables.
pub(super) fn overhead_bytes(class: Class) -> u64 {
    (32 << 20) + class.region_bytes() / 64
}

/// How many idle shells of each class there should be.
pub(super) fn wanted(inner: &Inner, state: &State, now: Instant) -> HashMap<Class, u32> {
    let settings = &inner.settings;
    let mut wanted: HashMap<Class, u32> = state
        .shelves
        .iter()
        .map(|(class, shelf)| (*class, shelf.wanted(now, settings.shells_min, settings.shells_max)))
        .collect();
    let cost: u64 = wanted.iter().map(|(class, count)| machine_cost_bytes(*class) * u64::from(*count)).sum();
    let budget = available_memory().unwrap_or(0) / settings.memory_share.max(1);
    if cost > budget {
        for count in wanted.values_mut() {
            let fitting = u128::from(*count) * u128::from(budget) / u128::from(cost.max(1));
            *count = u32::try_from(fitting).unwrap_or(u32::MAX);
        }
    }
    wanted
}

/// A request for a number of shells; builders build those that are missing. Dropping it withdraws the request for shells that
/// were not taken.
pub(super) struct Demand<'a> {
    inner: &'a Inner,
    class: Class,
    /// The image that is forked, if it is one that a worker can be prepared for.
    image: Option<&'a Arc<Image>>,
    prepared: Option<Prepared>,
    left: u32,
    asked: Instant,
    deadline: Instant,
}

impl<'a> Demand<'a> {
    /// A request for a machine that is not a child.
    pub(super) fn of(inner: &'a Inner, class: Class) -> Self {
        Self::new(inner, class, None, 1)
    }

    /// A request for children of an image.
    pub(super) fn of_children(inner: &'a Inner, image: &'a Arc<Image>, count: usize) -> Self {
        Self::new(inner, image.class(), can_be_prepared(image).then_some(image), count)
    }

    fn new(inner: &'a Inner, class: Class, image: Option<&'a Arc<Image>>, count: usize) -> Self {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        let asked = Instant::now();
        // One deadline for all of them; a thousand take seconds.
        let deadline = asked + super::PATIENCE + Duration::from_millis(20) * count;
        let mut state = inner.lock();
        if state.forks == 0 && asked - state.fork_ended >= AFTER_FORK {
            state.forks_since = asked;
        }
        state.forks += 1;
        let shelf = state.shelves.entry(class).or_default();
        shelf.note_demand(asked, count);
        let prepared = image.filter(|_| count > 0).and_then(|image| shelf.seats.take(image));
        let left = count.saturating_sub(u32::from(prepared.is_some()));
        shelf.waiting += left;
        let is_short = shelf.ready_count() < shelf.waiting;
        drop(state);
        if is_short {
            inner.changed.notify_all();
        }
        Self { inner, class, image, prepared, left, asked, deadline }
    }

    /// Takes the worker that is prepared for the image, if there is one.
    pub(super) fn take_prepared(&mut self) -> Option<Prepared> {
        self.prepared.take()
    }

    /// Takes a shell, or waits until one is built. The flag says whether one was ready.
    pub(super) fn take(&mut self) -> Result<(Arc<Worker>, bool), PoolError> {
        self.left = self.left.saturating_sub(1);
        take_shell(self.inner, self.class, self.asked, self.deadline)
    }
}

impl Drop for Demand<'_> {
    fn drop(&mut self) {
        if let Some(unused) = self.prepared.take() {
            unused.worker.kill();
        }
        let most = Seats::most(self.inner.settings.shells_min, self.inner.settings.shells_max);
        let mut state = self.inner.lock();
        state.forks = state.forks.saturating_sub(1);
        state.fork_ended = Instant::now();
        if let Some(shelf) = state.shelves.get_mut(&self.class) {
            shelf.waiting = shelf.waiting.saturating_sub(self.left);
            if shelf.waiting == 0 {
                shelf.failures.clear();
            }
        }
        let shelf = state.shelves.get_mut(&self.class);
        let useless = self.image.zip(shelf).and_then(|(image, shelf)| shelf.seats.note_fork(image, Instant::now(), most));
        drop(state);
        if let Some(useless) = useless {
            useless.worker.kill();
        }
        self.inner.changed.notify_all();
    }
}

fn take_shell(inner: &Inner, class: Class, asked: Instant, deadline: Instant) -> Result<(Arc<Worker>, bool), PoolError> {
    let mut state = inner.lock();
    let mut has_waited = false;
    loop {
        let zygote_failed = match &state.zygote {
            Zygote::Failed(failure) => Some(failure.clone()),
            Zygote::Starting | Zygote::Ready(_) => None,
        };
        let is_stopping = state.is_stopping;
        let shelf = state.shelves.entry(class).or_default();
        let outcome = if is_stopping {
            Some(Err(PoolError::Stopping))
        } else if let Some(worker) = shelf.ready.pop() {
            Some(Ok((worker, !has_waited)))
        } else if let Some(failure) = shelf.failures.pop() {
            Some(Err(PoolError::Failed(failure)))
        } else {
            let left = deadline.saturating_duration_since(Instant::now());
            (left.is_zero()).then(|| Err(zygote_failed.map_or(PoolError::Stuck(deadline - asked), PoolError::Failed)))
        };
        if let Some(outcome) = outcome {
            shelf.waiting = shelf.waiting.saturating_sub(1);
            return outcome;
        }
        has_waited = true;
        let left = deadline.saturating_duration_since(Instant::now());
        state = inner.changed.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0;
    }
}

/// Main loop of a thread that builds shells, and takes down surplus ones.
pub(super) fn build_shells(inner: Arc<Inner>) {
    loop {
        let mut state = inner.lock();
        let (class, is_awaited, shell) = loop {
            if state.is_stopping {
                return;
            }
            match next_class(&inner, &mut state) {
                Next::Build(class, is_awaited) => break (class, is_awaited, None),
                Next::Prepare(class, shell) => break (class, false, Some(shell)),
                Next::TakeDown(worker) => {
                    drop(state);
                    worker.kill();
                    state = inner.lock();
                }
                Next::Later(pause) => {
                    state = inner.changed.wait_timeout(state, pause).unwrap_or_else(PoisonError::into_inner).0;
                }
                Next::Nothing if state.groups_left.is_empty() => {
                    state = inner.changed.wait_timeout(state, ROUND).unwrap_or_else(PoisonError::into_inner).0;
                }
                Next::Nothing => {
                    drop(state);
                    if !remove_groups(&inner) {
                        std::thread::sleep(GROUPS_ROUND);
                    }
                    state = inner.lock();
                }
            }
        };
        let shelf = state.shelves.entry(class).or_default();
        shelf.building += 1;
        let image = if is_awaited { None } else { shelf.seats.next() };
        drop(state);
        let built = shell.map_or_else(|| build(&inner, class, is_awaited), Ok);
        // Dropped after the lock: it may be the last of its image.
        let strong = image.as_ref().and_then(Weak::upgrade);
        let (built, outcome) = match (built, &strong) {
            (Ok(worker), Some(image)) if !has_waiting(&inner, class) => match prepare(&inner, Arc::clone(&worker), image) {
                Ok(prepared) => (None, Outcome::Prepared(prepared)),
                Err(_) => {
                    worker.kill();
                    (None, Outcome::Refused)
                }
            },
            (built, _) => (Some(built), Outcome::NoShell),
        };
        let mut state = inner.lock();
        let is_stopping = state.is_stopping;
        let shelf = state.shelves.entry(class).or_default();
        shelf.building = shelf.building.saturating_sub(1);
        let useless = image.and_then(|image| shelf.seats.seat(&image, outcome));
        match built {
            None => {}
            Some(Ok(worker)) if is_stopping || worker.mail().ended.is_some() => worker.kill(),
            Some(Ok(worker)) => shelf.ready.push(worker),
            Some(Err(error)) => {
                let failure = match error {
                    PoolError::Failed(failure) => failure,
                    other => {
                        let errno = other.errno().unwrap_or(0);
                        Failure { message: other.to_string(), remedy: other.remedy().to_owned(), errno }
                    }
                };
                shelf.last_failure = Some(Instant::now());
                // The fork may have left meanwhile. A later one must not get this error.
                if is_awaited && shelf.waiting > 0 {
                    shelf.failures.push(failure);
                }
            }
        }
        drop(state);
        if let Some(useless) = useless {
            useless.worker.kill();
        }
        inner.changed.notify_all();
    }
}

/// Whether forks wait for shells of this class, of any image.
fn has_waiting(inner: &Inner, class: Class) -> bool {
    inner.lock().shelves.get(&class).is_some_and(|shelf| shelf.waiting > shelf.ready_count())
}

/// Tries to remove the control groups of workers that have exited. Returns whether all are gone.
pub(super) fn remove_groups(inner: &Inner) -> bool {
    let mut left = std::mem::take(&mut inner.lock().groups_left);
    left.retain_mut(|group| !group.remove());
    let is_done = left.is_empty();
    inner.lock().groups_left.extend(left);
    is_done
}

enum Next {
    /// Build a shell of this class; the flag says whether a fork waits for it.
    Build(Class, bool),
    /// Prepare this shell for an image, since there are as many shells as there may be.
    Prepare(Class, Arc<Worker>),
    TakeDown(Arc<Worker>),
    /// Build nothing for this long.
    Later(Duration),
    Nothing,
}

fn next_class(inner: &Inner, state: &mut State) -> Next {
    let starved = state.shelves.iter().find(|(_, shelf)| shelf.waiting > shelf.building + shelf.ready_count());
    if let Some((class, _)) = starved {
        return Next::Build(*class, true);
    }
    let now = Instant::now();
    // Building takes CPU time from forks in progress, so it waits for them; but an endless series of forks must not prevent it.
    let forks_left = FORKS_FIRST.saturating_sub(now - state.forks_since);
    let after_fork = if state.forks > 0 { FORKS_FIRST } else { AFTER_FORK.saturating_sub(now - state.fork_ended) };
    let pause = forks_left.min(after_fork);
    if !pause.is_zero() {
        return Next::Later(pause);
    }
    let has_failed = |shelf: &Shelf| shelf.last_failure.is_some_and(|at| now - at < BACK_OFF);
    let wanted = wanted(inner, state, now);
    for (class, shelf) in &mut state.shelves {
        let wanted = wanted.get(class).copied().unwrap_or(0);
        if let Some(useless) = shelf.seats.take_useless(wanted > 0) {
            return Next::TakeDown(useless.worker);
        }
        if shelf.idle_count() + shelf.building < wanted && !has_failed(shelf) {
            return Next::Build(*class, false);
        }
        let has_enough = shelf.ready_count() > 1 && shelf.ready_count() + shelf.seats.wanted() > wanted;
        if has_enough
            && shelf.waiting == 0
            && shelf.seats.is_due()
            && let Some(worker) = shelf.ready.pop()
        {
            return Next::Prepare(*class, worker);
        }
        if shelf.idle_count() > wanted
            && shelf.waiting == 0
            && let Some(worker) = shelf.ready.pop().or_else(|| shelf.seats.take_any())
        {
            return Next::TakeDown(worker);
        }
    }
    Next::Nothing
}

/// Has the zygote fork a worker, and the worker build a shell.
fn build(inner: &Inner, class: Class, is_awaited: bool) -> Result<Arc<Worker>, PoolError> {
    let step = |step| move |source| PoolError::Step { step, source };
    let (ours, theirs) = Channel::pair().map_err(step("socketpair"))?;
    let number = inner.next_worker();
    let worker = Arc::new(Worker::new(number, class, ours));
    let zygote = {
        let mut state = inner.lock();
        if state.is_stopping {
            return Err(PoolError::Stopping);
        }
        let zygote = match &state.zygote {
            Zygote::Ready(channel) => Arc::clone(channel),
            Zygote::Failed(failure) => return Err(PoolError::Failed(failure.clone())),
            Zygote::Starting => return Err(PoolError::Stopping),
        };
        // Under the same lock: if this zygote ends, the worker is among those that end with it.
        state.workers.insert(number, Arc::clone(&worker));
        zygote
    };
    let born = bear(inner, &zygote, &worker, theirs, is_awaited);
    if born.is_err() {
        worker.kill();
        if worker.mail().pid.is_none() {
            // No exit will be reported for it.
            inner.lock().workers.remove(&number);
            inner.changed.notify_all();
        }
    }
    born.map(|()| worker)
}

fn bear(inner: &Inner, zygote: &Channel, worker: &Arc<Worker>, theirs: Channel, is_awaited: bool) -> Result<(), PoolError> {
    use rustix::event::epoll;
    let step = |step| move |source| PoolError::Step { step, source };
    failpoint!("pool.bear", |source| PoolError::Step { step: "asking for a worker", source });
    let events = epoll::add(&inner.events, worker.as_fd(), epoll::EventData::new_u64(worker.number), epoll::EventFlags::IN);
    events.map_err(|error| PoolError::Step { step: "epoll_ctl", source: error.into() })?;
    let uid = uid_of_worker(inner.number, worker.number);
    let memory = worker.class.region_bytes() + overhead_bytes(worker.class);
    let group = inner.groups.as_ref().map(|groups| groups.worker(worker.number, memory, THREADS_MAX)).transpose();
    let group = group.map_err(of_groups)?;
    let entrances = group.as_ref().map_or(Ok(Vec::new()), WorkerGroup::entrances).map_err(of_groups)?;
    *worker.group.lock().unwrap_or_else(PoisonError::into_inner) = group;
    let descriptors: Vec<BorrowedFd<'_>> = [theirs.as_fd()].into_iter().chain(entrances.iter().map(AsFd::as_fd)).collect();
    let spawn = ToZygote::Spawn { worker: worker.number, uid };
    zygote.send(&spawn, &descriptors).map_err(step("asking for a worker"))?;
    drop(descriptors);
    drop(theirs);
    worker.wait(|mail| mail.pid)?;
    let class = worker.class.into();
    let build = match worker.class.cpu() {
        CpuModel::Given(name) => {
            let cpu = inner.host.cpu_of(worker.class);
            let cpu = cpu.map_err(|error| PoolError::Failed(Failure::of(&error, error.remedy())))?;
            let cpu = GuestCpu::clone(&cpu);
            ToWorker::BuildGiven { class, is_awaited, cpu: Box::new(WireCpu { name, cpu }) }
        }
        CpuModel::Host | CpuModel::Portable => ToWorker::Build { class, is_awaited },
    };
    worker.send(&build, &[])?;
    worker.wait(|mail| mail.built.map(drop))
}

fn of_groups(error: CgroupError) -> PoolError {
    PoolError::Failed(Failure::of(&error, error.remedy()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shells_follow_demand() {
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let mut shelf = Shelf::default();
        assert_eq!(shelf.wanted(at(0), 4, 100), 0);
        shelf.note_demand(at(0), 1);
        assert_eq!(shelf.wanted(at(0), 4, 100), 4);
        shelf.note_demand(at(10), 30);
        shelf.note_demand(at(10), 20);
        assert_eq!(shelf.wanted(at(11), 4, 100), 50);
        assert_eq!(shelf.wanted(at(11), 4, 40), 40);
        shelf.note_demand(at(69), 6);
        assert_eq!(shelf.wanted(at(69), 4, 100), 50);
        assert_eq!(shelf.wanted(at(71), 4, 100), 6);
        assert_eq!(shelf.wanted(at(600), 4, 100), 4);
        assert_eq!(shelf.wanted(at(670), 4, 100), 0);
    }
}
