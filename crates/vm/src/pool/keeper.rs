//! Keeps a stock of shells (pre-built workers): the target count, and the threads that build them.
//!
//! For each class in use, the pool keeps as many idle shells as its [`Forecast`] wants, or as
//! many as memory allows: a shell costs its process, and kernel tables in proportion to its guest memory. A class that was not
//! requested for ten minutes has none.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::MutexGuard;

use super::seats::{Outcome, Prepared, Seats, can_be_prepared, prepare};
use super::spawn::build;
use super::worker::Worker;
use super::{BURST_TIME, Forecast, Inner, PoolError, State, Zygote};
use crate::class::Class;
use crate::host::available_memory;
use crate::image::Image;
use crate::worker::protocol::Failure;

/// Time after the last request for which shells and prepared workers are kept.
pub(super) const RETENTION: Duration = Duration::from_secs(600);
/// How long to stop building spare shells after a build has failed.
const BACK_OFF: Duration = Duration::from_secs(1);
/// Delay between a fork and building the replacement shell, so that the build does not slow down sending the fork's response.
const AFTER_FORK: Duration = Duration::from_millis(2);
/// Longest time for which building spare shells is postponed while forks keep arriving less than [`AFTER_FORK`] apart.
const FORK_BURST_PRIORITY: Duration = BURST_TIME;
/// Interval between attempts to remove a cgroup that the kernel still holds.
pub(super) const CGROUP_RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// How often an idle builder thread checks whether demand for shells has dropped, leaving surplus shells to kill.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The stock of shells (pre-built workers) for one machine class, and the recent demand for them.
#[derive(Debug)]
pub(super) struct Shelf {
    pub(super) ready: Vec<Arc<Worker>>,
    /// Workers that are prepared for a specific image.
    pub(super) seats: Seats,
    pub(super) building: u32,
    /// Number of forks that are waiting for a shell.
    waiting: u32,
    /// The demand for shells that are not prepared for an image.
    pub(super) demand: Forecast,
    /// Errors of failed builds; each is returned to one of the waiting forks.
    failures: Vec<Failure>,
    /// When the last build failed.
    last_failure: Option<Instant>,
}

impl Default for Shelf {
    fn default() -> Self {
        let (ready, seats, failures, demand) = (Vec::new(), Seats::default(), Vec::new(), Forecast::new(RETENTION));
        Self { ready, seats, building: 0, waiting: 0, demand, failures, last_failure: None }
    }
}

impl Shelf {
    pub(super) fn ready_count(&self) -> u32 {
        u32::try_from(self.ready.len()).unwrap_or(u32::MAX)
    }

    /// Number of ready shells, including those prepared for an image.
    pub(super) fn idle_count(&self) -> u32 {
        self.ready_count() + self.seats.ready_count()
    }

    /// Returns the target number of idle shells for recent demand, between `min` and `max`. The memory budget is not applied.
    fn wanted(&self, now: Instant, min: u32, max: u32) -> u32 {
        self.demand.wanted(now, min).saturating_add(self.seats.wanted()).min(max)
    }

    /// Removes the idle shell that is cheapest to lose. `for_any` is the target number of shells not prepared for any image.
    fn take_spare(&mut self, for_any: u32) -> Option<Arc<Worker>> {
        let of_batch = if self.ready_count() > for_any { None } else { self.seats.take_beyond(1) };
        of_batch.or_else(|| self.ready.pop()).or_else(|| self.seats.take_beyond(0))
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

/// Estimated memory cost of an idle machine in bytes: its process and kernel tables (measured: docs/performance.md, L5).
#[must_use]
pub fn machine_cost_bytes(class: Class) -> u64 {
    (1 << 20) + class.memory().bytes() / 400
}

/// Returns the target number of idle shells for each class, within the memory budget.
pub(super) fn wanted(inner: &Inner, state: &State, now: Instant) -> HashMap<Class, u32> {
    let settings = &inner.settings;
    let shells_max = if state.is_self_testing { 0 } else { settings.shells_max };
    let (mut wanted, mut for_batches) = (HashMap::new(), HashMap::new());
    for (class, shelf) in &state.shelves {
        let all = shelf.wanted(now, settings.shells_min, shells_max);
        let more = shelf.seats.for_batches().min(all);
        wanted.insert(*class, all - more);
        for_batches.insert(*class, more);
    }
    let left = fit(&mut wanted, available_memory().unwrap_or(0) / settings.memory_share.max(1));
    fit(&mut for_batches, left);
    wanted.into_iter().map(|(class, count)| (class, count + for_batches[&class])).collect()
}

/// Scales all counts down until the shells fit in `budget` bytes. Returns the remaining budget.
fn fit(counts: &mut HashMap<Class, u32>, budget: u64) -> u64 {
    let cost: u64 = counts.iter().map(|(class, count)| machine_cost_bytes(*class) * u64::from(*count)).sum();
    if cost > budget {
        for count in counts.values_mut() {
            let fitting = u128::from(*count) * u128::from(budget) / u128::from(cost);
            *count = u32::try_from(fitting).unwrap_or(u32::MAX);
        }
    }
    budget.saturating_sub(cost)
}

/// A request for a number of shells; builders build those that are missing. Dropping it withdraws the request for shells that
/// were not taken.
pub(super) struct Demand<'a> {
    inner: &'a Inner,
    class: Class,
    /// The image being forked, if workers can be prepared for it.
    image: Option<&'a Arc<Image>>,
    prepared: Vec<Prepared>,
    count: u32,
    left: u32,
    asked: Instant,
    deadline: Instant,
}

impl<'a> Demand<'a> {
    /// Requests one unprepared shell.
    pub(super) fn of(inner: &'a Inner, class: Class) -> Self {
        Self::new(inner, class, None, 1)
    }

    /// Requests `count` workers for children of `image`, preferring workers that are already prepared for the image.
    pub(super) fn of_children(inner: &'a Inner, image: &'a Arc<Image>, count: usize) -> Self {
        Self::new(inner, image.class(), can_be_prepared(image).then_some(image), count)
    }

    fn new(inner: &'a Inner, class: Class, image: Option<&'a Arc<Image>>, count: usize) -> Self {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        let asked = Instant::now();
        // The batch shares one deadline, which grows with its size: a thousand shells take seconds.
        let deadline = asked + super::WORKER_TIMEOUT + Duration::from_millis(20) * count;
        let mut state = inner.lock();
        if state.forks == 0 && asked - state.fork_ended >= AFTER_FORK {
            state.forks_since = asked;
        }
        state.forks += 1;
        let shelf = state.shelves.entry(class).or_default();
        let prepared = image.map(|image| shelf.seats.take(image, count)).unwrap_or_default();
        let left = count.saturating_sub(u32::try_from(prepared.len()).unwrap_or(u32::MAX));
        shelf.demand.note(asked, left);
        shelf.waiting += left;
        let missing = shelf.waiting.saturating_sub(shelf.ready_count());
        drop(state);
        if missing > 0 {
            inner.changed.notify_all();
        }
        if missing > inner.settings.builders {
            inner.crowded.notify_all();
        }
        Self { inner, class, image, prepared, count, left, asked, deadline }
    }

    /// Takes a worker that is prepared for the image, if there is one.
    pub(super) fn take_prepared(&mut self) -> Option<Prepared> {
        self.prepared.pop()
    }

    /// Takes a shell, waiting for a build if none is idle. The returned flag is true if no wait was needed.
    pub(super) fn take(&mut self) -> Result<(Arc<Worker>, bool), PoolError> {
        self.left = self.left.saturating_sub(1);
        take_shell(self.inner, self.class, self.asked, self.deadline)
    }
}

impl Drop for Demand<'_> {
    fn drop(&mut self) {
        for unused in self.prepared.drain(..) {
            unused.worker.kill();
        }
        let mut state = self.inner.lock();
        state.forks = state.forks.saturating_sub(1);
        state.fork_ended = Instant::now();
        if let Some(shelf) = state.shelves.get_mut(&self.class) {
            shelf.waiting = shelf.waiting.saturating_sub(self.left);
            if shelf.waiting == 0 {
                shelf.failures.clear();
            }
        }
        if let Some((image, shelf)) = self.image.zip(state.shelves.get_mut(&self.class)) {
            shelf.seats.note_fork(image, self.count, Instant::now(), &self.inner.settings);
        }
        drop(state);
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
        inner.changed.wait_for(&mut state, left);
    }
}

/// Main loop of a thread that builds shells and kills surplus shells.
pub(super) fn build_shells(inner: Arc<Inner>) {
    loop {
        let mut state = inner.lock();
        let task = loop {
            if state.is_stopping {
                return;
            }
            match next_class(&inner, &mut state) {
                Next::Make(task) => break task,
                Next::TakeDown(worker) => {
                    drop(state);
                    worker.kill();
                    state = inner.lock();
                }
                Next::Later(pause) => {
                    inner.changed.wait_for(&mut state, pause);
                }
                Next::Nothing if state.groups_left.is_empty() => {
                    inner.changed.wait_for(&mut state, IDLE_CHECK_INTERVAL);
                }
                Next::Nothing => {
                    drop(state);
                    if !remove_groups(&inner) {
                        std::thread::sleep(CGROUP_RETRY_INTERVAL);
                    }
                    state = inner.lock();
                }
            }
        };
        execute(&inner, state, task);
    }
}

/// Main loop of a thread that builds shells only for waiting forks.
pub(super) fn build_awaited(inner: Arc<Inner>) {
    loop {
        let is_idle = |state: &mut State| !state.is_stopping && starved(state).is_none();
        let mut state = inner.lock();
        inner.crowded.wait_while(&mut state, is_idle);
        let Some(task) = starved(&state).filter(|_| !state.is_stopping) else { return };
        execute(&inner, state, task);
    }
}

/// A request to build or prepare one shell.
struct Task {
    class: Class,
    /// Whether a fork is waiting for the shell.
    is_awaited: bool,
    /// An existing shell to prepare, used when the stock is already at its maximum.
    shell: Option<Arc<Worker>>,
    /// The image to prepare the shell for.
    image: Option<Weak<Image>>,
}

/// Returns a task for a shell that a fork is waiting for and no thread is building yet.
fn starved(state: &State) -> Option<Task> {
    let is_starved =
        |shelf: &Shelf| shelf.waiting as usize > shelf.building as usize + shelf.ready.len() + shelf.failures.len();
    let (class, _) = state.shelves.iter().find(|(_, shelf)| is_starved(shelf))?;
    Some(Task { class: *class, is_awaited: true, shell: None, image: None })
}

fn execute(inner: &Arc<Inner>, mut state: MutexGuard<'_, State>, Task { class, is_awaited, shell, image }: Task) {
    let shelf = state.shelves.entry(class).or_default();
    shelf.building += 1;
    drop(state);
    let built = shell.map_or_else(|| build(inner, class, is_awaited), Ok);
    // Drop this reference only after the lock is released, since it may be the last reference to the image.
    let strong = image.as_ref().and_then(Weak::upgrade);
    let (built, outcome) = match (built, &strong) {
        (Ok(worker), Some(image)) if !has_waiting(inner, class) => match prepare(inner, Arc::clone(&worker), image) {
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
            // Store the error only if a fork is still waiting, so that a later fork does not receive a stale error.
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

/// Whether any fork is waiting for a shell of this class.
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
    Make(Task),
    TakeDown(Arc<Worker>),
    /// Wait this long before building any shell.
    Later(Duration),
    Nothing,
}

fn next_class(inner: &Inner, state: &mut State) -> Next {
    if let Some(task) = starved(state) {
        return Next::Make(task);
    }
    let now = Instant::now();
    // Building competes with forks for CPU time, so postpone it while forks are in progress, but only for a limited time.
    let forks_left = FORK_BURST_PRIORITY.saturating_sub(now - state.forks_since);
    let after_fork = if state.forks > 0 { FORK_BURST_PRIORITY } else { AFTER_FORK.saturating_sub(now - state.fork_ended) };
    let pause = forks_left.min(after_fork);
    if !pause.is_zero() {
        return Next::Later(pause);
    }
    let has_failed = |shelf: &Shelf| shelf.last_failure.is_some_and(|at| now - at < BACK_OFF);
    let wanted = wanted(inner, state, now);
    for (class, shelf) in &mut state.shelves {
        let wanted = wanted.get(class).copied().unwrap_or(0);
        if let Some(useless) = shelf.seats.take_useless(now) {
            return Next::TakeDown(useless.worker);
        }
        // When memory is short, general-purpose shells take priority over shells prepared for an expected batch of forks.
        let for_any =
            shelf.wanted(now, inner.settings.shells_min, inner.settings.shells_max).saturating_sub(shelf.seats.wanted());
        if shelf.idle_count() + shelf.building < wanted && !has_failed(shelf) {
            return Next::Make(Task {
                class: *class,
                is_awaited: false,
                shell: None,
                image: shelf.seats.next(shelf.ready_count() >= for_any),
            });
        }
        let has_enough = shelf.ready_count() > 1 && shelf.ready_count() + shelf.seats.wanted() > wanted;
        if has_enough
            && shelf.waiting == 0
            && let Some(image) = shelf.seats.next(shelf.ready_count() > for_any)
            && let Some(worker) = shelf.ready.pop()
        {
            return Next::Make(Task { class: *class, is_awaited: false, shell: Some(worker), image: Some(image) });
        }
        if shelf.idle_count() > wanted
            && shelf.waiting == 0
            && let Some(worker) = shelf.take_spare(for_any)
        {
            return Next::TakeDown(worker);
        }
    }
    Next::Nothing
}
