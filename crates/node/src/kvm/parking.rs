//! Decides when machines are [parked](super::parkable), and wakes them for their packets and timers. docs/design/parking.md has the
//! reasons.

use std::collections::{BTreeSet, HashMap};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use agent::protocol::PORT;
use parking_lot::{Condvar, Mutex};
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::io::Errno;
use rustix::time::Timespec;
use vm::Pool;
use vm::pool::{Jailed, PageOutCause, Parked};

use super::parkable::{Form, Parkable};
use crate::engine::{EngineError, ErrorKind};
use crate::guest::quiet::{Quiet, quiet_time};

/// Interval at which unused machines are looked for, and timers are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// With more awake machines than this, each is parked after a fifth of its usual time.
const CROWD: usize = 128;
/// While more machines than this wait to be parked, each request parks one before it wakes another.
const BACKLOG_MAX: usize = 16;
/// Time after which an unused machine is parked while a request waits for memory, or the node has none left.
const URGENT_DELAY: Duration = Duration::from_millis(300);
/// A machine's time until it is parked doubles whenever that was in vain, this many times.
const DOUBLINGS_MAX: u32 = 4;
/// A small machine that still has its worker this long after its last use may be paged out instead: usually, and in a shortage.
const PATIENCE: Duration = Duration::from_secs(20);
const URGENT_PATIENCE: Duration = Duration::from_secs(3);
/// Parking and waking a machine is not worth its CPU time for less than this.
const PARKED_MIN: Duration = Duration::from_secs(10);
/// A machine wakes this long before its next timer, and earlier by [`WAKE_TIME`] for each machine that is due before it.
const LEAD_TIME: Duration = Duration::from_secs(2);
const WAKE_TIME: Duration = Duration::from_millis(30);
/// Number of machines that wake for their timers between two checks for packets.
const WAKES_PER_ROUND: usize = 64;
/// Frames that arrive this long before the agent is asked have had their effect by then, including a delayed ACK.
const SETTLING_TIME: Duration = Duration::from_millis(250);
/// Memory that is reserved for a machine that wakes: the most that it takes while it can be parked again.
const WAKE_BYTES: u64 = 12 << 20;
/// Time after which that reservation ends, because the measurements show what the machine needs.
const RESERVATION_TIME: Duration = Duration::from_secs(5);
/// Maximum time for which a wake waits for memory.
const ROOM_TIMEOUT: Duration = Duration::from_secs(30);

/// The schedule of all machines with an agent.
pub(super) struct Parking {
    pool: Arc<Pool>,
    /// Time after which an unused machine is parked.
    delay: Option<Duration>,
    /// The links of parked machines. Each is tagged with the number of its machine.
    links: OwnedFd,
    table: Mutex<Table>,
    /// The machines that are due to be parked.
    backlog: Mutex<Vec<Arc<Parkable>>>,
    room: Mutex<Room>,
    room_changed: Condvar,
}

/// The machines, by their numbers.
#[derive(Default)]
struct Table {
    awake: HashMap<u64, Awake>,
    parked: HashMap<u64, Sleeper>,
    /// The next timer of each entry of `parked`.
    timers: BTreeSet<(Instant, u64)>,
    is_stopped: bool,
}

struct Awake {
    machine: Weak<Parkable>,
    doublings: u32,
    /// The time of the last attempt to park it, of its start, or of the timer for which it has woken.
    tried: Instant,
}

struct Sleeper {
    machine: Weak<Parkable>,
    doublings: u32,
    since: Instant,
    timer: Instant,
    /// Whether an attempt to wake it has failed.
    has_failed: bool,
}

/// The memory that is left for machines to wake in.
#[derive(Default)]
struct Room {
    /// The free memory at the last measurement.
    free_bytes: u64,
    /// The time at which each reservation was made, by the number of its machine.
    reservations: HashMap<u64, Instant>,
    waiting: usize,
    /// Whether a wake has given up since machines were last parked.
    was_missed: bool,
}

impl Parking {
    /// Starts the threads that park and wake machines.
    pub(super) fn start(pool: &Arc<Pool>, delay: Option<Duration>) -> std::io::Result<Arc<Self>> {
        let parking = Arc::new(Self {
            pool: Arc::clone(pool),
            delay,
            links: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            table: Mutex::default(),
            backlog: Mutex::default(),
            room: Mutex::new(Room { free_bytes: u64::MAX, ..Room::default() }),
            room_changed: Condvar::new(),
        });

        if delay.is_some() {
            for (name, round) in [("parking", Self::park_unused as fn(&Self)), ("waking", Self::wake_due)] {
                let shared = Arc::clone(&parking);
                std::thread::Builder::new().name(name.to_owned()).spawn(move || {
                    while !shared.table.lock().is_stopped {
                        round(&shared);
                    }
                })?;
            }
        }
        Ok(parking)
    }

    pub(super) fn stop(&self) {
        *self.table.lock() = Table { is_stopped: true, ..Table::default() };
    }

    /// Whether machines may be without a worker.
    pub(super) fn is_enabled(&self) -> bool {
        self.delay.is_some()
    }

    /// Whether a machine has not been unused for long enough to know that it will keep its worker.
    pub(super) fn may_still_park(&self, machine: &Parkable, cause: PageOutCause) -> bool {
        let patience = match cause {
            PageOutCause::Idle => PATIENCE,
            PageOutCause::Shortage => URGENT_PATIENCE,
            PageOutCause::Request => Duration::ZERO,
        };
        self.is_enabled() && machine.awake_and_unused_since().is_some_and(|used| used.elapsed() < patience)
    }

    /// Adds a machine that has a worker.
    pub(super) fn watch(&self, machine: &Arc<Parkable>) {
        if !self.is_enabled() {
            return;
        }

        let mut table = self.table.lock();
        let sleeper = table.remove_sleeper(machine.number);

        // A machine that has woken for its timer stays until then. Otherwise it would take the turn of those after it again.
        let now = Instant::now();
        let timer = sleeper.as_ref().map(|sleeper| sleeper.timer);
        let tried = timer.filter(|timer| *timer <= now + lead_time(table.timers.len())).map_or(now, |timer| timer.max(now));

        let doublings = match sleeper {
            Some(sleeper) if sleeper.since.elapsed() < PARKED_MIN => (sleeper.doublings + 1).min(DOUBLINGS_MAX),
            _ => 0,
        };
        table.awake.insert(machine.number, Awake { machine: Arc::downgrade(machine), doublings, tried });
    }

    /// Removes a machine that has ended.
    pub(super) fn forget(&self, machine: &Parkable) {
        let mut table = self.table.lock();
        table.awake.remove(&machine.number);
        table.remove_sleeper(machine.number);
        drop(table);

        self.release_room(machine);
    }

    /// Sets the memory that the node's limit leaves.
    pub(super) fn set_room(&self, bytes: u64) {
        let mut room = self.room.lock();
        room.free_bytes = bytes;
        room.reservations.retain(|_, since| since.elapsed() < RESERVATION_TIME);
        self.room_changed.notify_all();
    }

    /// Returns a machine's worker, and starts one if necessary.
    pub(super) fn wake(&self, machine: &Arc<Parkable>) -> Result<Arc<Jailed>, EngineError> {
        // Otherwise many requests would outrun the few threads that park, and the awake machines would slow those down further.
        if !matches!(machine.peek(), Form::Awake(_)) && self.backlog.lock().len() > BACKLOG_MAX {
            self.park_next();
        }

        self.wake_within(machine, ROOM_TIMEOUT)
    }

    fn wake_within(&self, machine: &Arc<Parkable>, timeout: Duration) -> Result<Arc<Jailed>, EngineError> {
        if matches!(machine.peek(), Form::Unstarted(_) | Form::Parked(_)) {
            self.reserve_room(machine, timeout)?;
        }

        machine.wake(&self.pool, |earlier| {
            if let Form::Parked(parked) = earlier {
                self.unwatch_link(parked);
            }
            self.watch(machine);
        })
    }

    fn reserve_room(&self, machine: &Parkable, timeout: Duration) -> Result<(), EngineError> {
        let mut room = self.room.lock();
        room.waiting += 1;
        self.room_changed.wait_while_for(&mut room, |room| !room.admits(machine.number), timeout);
        room.waiting -= 1;

        if room.admits(machine.number) {
            room.reservations.insert(machine.number, Instant::now());
            return Ok(());
        }

        room.was_missed = true;
        Err(EngineError {
            kind: ErrorKind::Exhausted,
            message: format!(
                "the idle machine needs {} MiB of memory to wake, and the node has had no room for {} s (--machine-memory)",
                WAKE_BYTES >> 20,
                timeout.as_secs()
            ),
            remedy: "the machine is unharmed; retry when other machines are idle, or kill some".to_owned(),
        })
    }

    fn release_room(&self, machine: &Parkable) {
        self.room.lock().reservations.remove(&machine.number);
        self.room_changed.notify_all();
    }

    /// Parks the machines that have been unused for long enough.
    fn park_unused(&self) {
        std::thread::sleep(CHECK_INTERVAL);
        let due = self.take_unused();
        let thread_count = crate::cores::count().min(due.len());
        *self.backlog.lock() = due;

        let work = || while self.park_next() {};
        std::thread::scope(|scope| {
            for _ in 1..thread_count {
                // If no thread can be started, this one does all the work.
                let _ = std::thread::Builder::new().name("parking".to_owned()).spawn_scoped(scope, work);
            }
            work();
        });
    }

    /// Tries to park a machine of the backlog. Returns `false` if there is none.
    fn park_next(&self) -> bool {
        let Some(machine) = self.backlog.lock().pop() else { return false };
        if let Err(error) = self.park(&machine) {
            tracing::debug!(machine = %machine.forked_as, %error, "cannot park a machine");
        }
        true
    }

    /// Returns the machines that are due, and records the attempt.
    fn take_unused(&self) -> Vec<Arc<Parkable>> {
        let mut room = self.room.lock();
        let is_urgent = std::mem::take(&mut room.was_missed) || room.waiting > 0 || room.free_bytes == 0;
        drop(room);

        let now = Instant::now();
        let mut table = self.table.lock();
        let delay = self.delay.unwrap_or_default() / if table.awake.len() > CROWD { 5 } else { 1 };

        let mut due = Vec::new();
        table.awake.retain(|_, awake| {
            let Some(machine) = awake.machine.upgrade() else { return false };
            let Some(used) = machine.awake_and_unused_since() else { return true };

            let delay = if is_urgent { URGENT_DELAY } else { delay * (1 << awake.doublings) };
            if now >= used.max(awake.tried) + delay {
                awake.tried = now;
                due.push(machine);
            }
            true
        });
        due
    }

    fn park(&self, machine: &Arc<Parkable>) -> Result<(), EngineError> {
        let asked = Instant::now();
        let quiet = match machine.form() {
            Form::Awake(jailed) if jailed.may_be_parked() && machine.awake_and_unused_since().is_some() => {
                machine.upkeep(&jailed, || quiet_time(&|| jailed.connect(PORT).ok()))
            }
            _ => Quiet::BUSY,
        };

        let timer = asked + quiet.time;
        let is_worthwhile = self.table.lock().is_worthwhile(quiet.time, timer);
        let on_parked = |parked: &Parked| {
            self.add_sleeper(machine, parked, timer);
            self.release_room(machine);
        };
        let is_parked = is_worthwhile && machine.park(asked - SETTLING_TIME, on_parked)?;

        if !is_parked && let Some(awake) = self.table.lock().awake.get_mut(&machine.number) {
            awake.doublings = (awake.doublings + 1).min(DOUBLINGS_MAX);
        }
        Ok(())
    }

    fn add_sleeper(&self, machine: &Arc<Parkable>, parked: &Parked, mut timer: Instant) {
        let mut table = self.table.lock();
        // Without its entry, the machine has been killed.
        let Some(Awake { doublings, .. }) = table.awake.remove(&machine.number) else { return };
        let number = machine.number;

        let watch = |link| epoll::add(&self.links, link, EventData::new_u64(number), EventFlags::IN | EventFlags::ONESHOT);
        if let Some(Err(error)) = parked.link().map(watch) {
            tracing::warn!(machine = %machine.forked_as, %error, "cannot wait for the packets of a parked machine; waking it");
            timer = Instant::now();
        }

        table.timers.insert((timer, number));
        table.parked.insert(
            number,
            Sleeper { machine: Arc::downgrade(machine), doublings, since: Instant::now(), timer, has_failed: false },
        );
        crate::metrics::parked();
    }

    /// The next worker has a copy of the link, so closing the parked machine's would not remove it from the set.
    fn unwatch_link(&self, parked: &Parked) {
        // This fails only if the link could not be added.
        let _ = parked.link().map(|link| epoll::delete(&self.links, link));
    }

    /// Waits for packets, and wakes the machines that have one or whose timers are near.
    fn wake_due(&self) {
        let mut events = Vec::with_capacity(64);
        let timeout = Timespec::try_from(CHECK_INTERVAL).ok();
        let waited = epoll::wait(&self.links, rustix::buffer::spare_capacity(&mut events), timeout.as_ref());
        if let Some(error) = waited.err().filter(|error| *error != Errno::INTR) {
            tracing::error!(%error, "cannot wait for the packets of parked machines");
            std::thread::sleep(CHECK_INTERVAL);
        }

        let table = self.table.lock();
        let with_packets = events.iter().map(|event| ({ event.data }).u64());
        let numbers = with_packets.chain(due_timers(&table.timers, Instant::now()).take(WAKES_PER_ROUND));
        let due: Vec<(u64, Weak<Parkable>)> =
            numbers.filter_map(|number| Some((number, table.parked.get(&number)?.machine.clone()))).collect();
        drop(table);

        for (number, machine) in due {
            let Some(machine) = machine.upgrade() else {
                self.table.lock().remove_sleeper(number);
                continue;
            };

            if machine.is_suspended() {
                self.table.lock().record_failure(number);
                continue;
            }

            // Waiting for memory here would hold up all other machines.
            if let Err(error) = self.wake_within(&machine, Duration::ZERO)
                && self.table.lock().record_failure(number)
            {
                tracing::warn!(machine = %machine.forked_as, %error, "cannot wake a machine for a packet or a timer; retrying");
            }
        }
    }
}

impl Room {
    /// Whether a machine has a reservation, or there is memory for one more.
    fn admits(&self, number: u64) -> bool {
        self.reservations.contains_key(&number) || WAKE_BYTES * (self.reservations.len() as u64 + 1) <= self.free_bytes
    }
}

impl Table {
    /// Whether a machine that is quiet for this time, until `timer`, would stay parked for long enough.
    fn is_worthwhile(&self, time: Duration, timer: Instant) -> bool {
        let is_enough = |earlier_timers: usize| time >= PARKED_MIN + lead_time(earlier_timers);
        is_enough(0) && (is_enough(self.timers.len()) || is_enough(self.timers.range(..(timer, 0)).count()))
    }

    fn remove_sleeper(&mut self, number: u64) -> Option<Sleeper> {
        let sleeper = self.parked.remove(&number)?;
        self.timers.remove(&(sleeper.timer, number));
        Some(sleeper)
    }

    /// Makes a machine that has failed to wake due at once, since a packet is reported only once. Returns whether this is its first
    /// failure.
    fn record_failure(&mut self, number: u64) -> bool {
        let Some(sleeper) = self.parked.get_mut(&number) else { return false };
        self.timers.remove(&(sleeper.timer, number));
        sleeper.timer = Instant::now();
        self.timers.insert((sleeper.timer, number));
        !std::mem::replace(&mut sleeper.has_failed, true)
    }
}

/// Returns the time by which a machine must wake before its timer, if this many others have to wake first.
fn lead_time(earlier_timers: usize) -> Duration {
    LEAD_TIME + WAKE_TIME * u32::try_from(earlier_timers).unwrap_or(u32::MAX)
}

/// Returns the entries that must wake now, so that all are awake when their timers expire.
fn due_timers(timers: &BTreeSet<(Instant, u64)>, now: Instant) -> impl Iterator<Item = u64> {
    let horizon = now + lead_time(timers.len());
    let near = timers.iter().take_while(move |(timer, _)| *timer <= horizon);
    let last_due = near.enumerate().filter(|(earlier, (timer, _))| *timer <= now + lead_time(*earlier)).last();
    timers.iter().take(last_due.map_or(0, |(earlier, _)| earlier + 1)).map(|(_, number)| *number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machines_with_the_same_timer_start_to_wake_early_enough_for_all() {
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let mut timers: BTreeSet<(Instant, u64)> = (1..=1000).map(|number| (at(100), number)).collect();
        timers.insert((at(10), 0));
        timers.insert((at(3600), 1001));

        let due = |seconds| due_timers(&timers, at(seconds)).count();
        assert_eq!([0, 8, 60, 68, 100].map(due), [0, 1, 1, 1001, 1001]);
    }
}
