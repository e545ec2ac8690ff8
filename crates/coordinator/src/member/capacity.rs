//! The capacity lease: what this node may start without asking the leader. Forks that no leader has placed draw on it, so that
//! they wait for nobody; placement counts all of it as taken.
//!
//! ```text
//!  one child of an image that is here in whole ──▶ within the lease? ──▶ goes on     no message
//!                      ┌───────────────────────────────────── │ no
//!                      ▼
//!           the cluster places it ──▶ elsewhere
//!                      │ here
//!                      ▼
//!  fork here ──▶ within the lease? ──▶ goes on                                       no message
//!                      │ no
//!                      ▼
//!                GrantCapacity ──▶ granted: what is needed, and some more ──▶ goes on
//!                      │             full: only what is needed; or NO_PLACE
//!                      ▼
//!                nobody decides: goes on. What is cut off is given nothing by the others either
//! ```
//!
//! A lease is renewed while it is used, and runs out otherwise. A closed node gives it back.

use std::time::{Duration, Instant};

use control::State;
use control::command::{Answer, Command, Refusal};
use control::state::Resources;
use parking_lot::{Mutex, MutexGuard};
use types::Epoch;

use super::{EACH_CPU_MILLIS, Membership};
use crate::error::ClusterError;

/// How long a lease lasts.
const TERM: Duration = Duration::from_secs(60);
/// A lease with less time left than this is renewed, if it was used since the last time.
const RENEW_AT: Duration = Duration::from_secs(40);
/// How long the leader's answer may take: a fork waits for it.
const GRANT_WITHIN: Duration = Duration::from_secs(1);
/// A request for capacity asks for more than it needs, by the node's capacity divided by this, so that the next forks find
/// room.
const SPARE_SHARE: u64 = 8;

/// This node's lease, and the forks that are about to use it.
#[derive(Default)]
pub(crate) struct CapacityLease {
    inner: Mutex<Inner>,
    /// Locked while more is asked for: two that ask at once would each be given the same.
    asking: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Inner {
    /// The number of this node's current start: a lease is valid for one start.
    incarnation: u64,
    lease: Option<Lease>,
    /// What forks under way will take, which nothing else counts yet.
    in_flight: Resources,
}

#[derive(Clone, Copy)]
struct Lease {
    epoch: Epoch,
    /// What all machines on this node that are not tasks may take together.
    allowed: Resources,
    until: Instant,
    is_spent: bool,
}

/// Room reserved for machines that are about to start. It is dropped when they run, and are counted as running.
pub(crate) struct Room<'a> {
    capacity: &'a CapacityLease,
    room: Resources,
}

impl Drop for Room<'_> {
    fn drop(&mut self) {
        let mut inner = self.capacity.lock();
        inner.in_flight = inner.in_flight.less(self.room);
    }
}

impl Inner {
    /// The lease, if it has this much room beside what is taken.
    fn lease_with(&mut self, taken: Resources, room: Resources, now: Instant) -> Option<&mut Lease> {
        let mut wanted = taken;
        wanted += self.in_flight;
        wanted += room;
        self.lease.as_mut().filter(|lease| lease.until > now && wanted.fits(lease.allowed))
    }
}

impl CapacityLease {
    /// The number of this node's current start.
    pub(super) fn incarnation(&self) -> u64 {
        self.lock().incarnation
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Drops the lease: it was granted to an earlier start of this node.
    pub(crate) fn empty(&self, incarnation: u64) {
        let mut inner = self.lock();
        (inner.incarnation, inner.lease) = (incarnation, None);
    }

    /// Reserves room if the lease has it. `taken` is called under the lock: a machine that has just started is counted twice
    /// rather than not at all.
    fn take(&self, taken: impl Fn() -> Resources, room: Resources, now: Instant) -> Option<Room<'_>> {
        let mut inner = self.lock();
        inner.lease_with(taken(), room, now)?.is_spent = true;
        inner.in_flight += room;
        Some(Room { capacity: self, room })
    }

    /// Whether the lease has room now.
    fn has(&self, taken: impl Fn() -> Resources, room: Resources, now: Instant) -> bool {
        self.lock().lease_with(taken(), room, now).is_some()
    }

    /// What running machines take, and forks under way will.
    fn wanted(&self, taken: impl Fn() -> Resources) -> Resources {
        let inner = self.lock();
        let mut wanted = taken();
        wanted += inner.in_flight;
        wanted
    }

    /// Reserves room without looking at the lease.
    fn take_anyhow(&self, room: Resources) -> Room<'_> {
        self.lock().in_flight += room;
        Room { capacity: self, room }
    }
}

impl Membership {
    /// Reserves room for machines if the lease has it.
    pub(crate) fn room_leased(&self, count: u64, each_bytes: u64, taken: impl Fn() -> Resources) -> Option<Room<'_>> {
        self.capacity.take(taken, each(each_bytes).times(count), Instant::now())
    }

    /// Whether the lease has room for so many machines, memory aside: if not, the engine need not be asked how much memory they
    /// take.
    pub(crate) fn may_have_room(&self, count: u64, taken: impl Fn() -> Resources) -> bool {
        self.capacity.has(taken, each(0).times(count), Instant::now())
    }

    /// Reserves room for machines that no leader has placed, and asks for more capacity if the lease is too small. `taken` says
    /// what running machines take here.
    ///
    /// # Errors
    /// [`ClusterError`] if the cluster has given the room to others, or wants nothing new here.
    pub(crate) async fn room_here(
        &self,
        count: u64,
        each_bytes: u64,
        taken: impl Fn() -> Resources,
    ) -> Result<Room<'_>, ClusterError> {
        let room = each(each_bytes).times(count);
        if let Some(room) = self.capacity.take(&taken, room, Instant::now()) {
            return Ok(room);
        }
        let _one_at_a_time = self.capacity.asking.lock().await;
        // Whoever held the lock before may have asked for enough.
        if let Some(room) = self.capacity.take(&taken, room, Instant::now()) {
            return Ok(room);
        }
        let held = self.capacity.take_anyhow(room);
        match self.ask_for(self.capacity.wanted(&taken)).await {
            Ok(()) => Ok(held),
            Err(ClusterError::Refused(Refusal::Full(_))) => {
                let why = format!("{} has given the rest to others", self.name);
                Err(ClusterError::NoPlace { count, left: count, why })
            }
            Err(error @ ClusterError::Refused(Refusal::Closed(_))) => Err(error),
            // No quorum, or the cluster does not know this node, or has given it up. Nothing is placed here meanwhile, and what
            // runs here is reported when the node is back.
            Err(error) => {
                tracing::debug!(%error, "forked without a lease");
                Ok(held)
            }
        }
    }

    /// Asks for a lease of `needed` for all machines here that are not tasks, and of some more if there is room.
    async fn ask_for(&self, needed: Resources) -> Result<(), ClusterError> {
        let state = self.consensus.stale();
        let incarnation = self.capacity.lock().incarnation;
        // What the cluster says of an earlier start is out of date.
        let node = state.nodes.get(&self.node).filter(|node| node.incarnation == incarnation);
        let node = node.ok_or(Refusal::UnknownNode(self.node))?;
        let capacity = node.facts.capacity;
        let share = |of: u64| of / SPARE_SHARE;
        let mut generous = needed;
        generous += Resources {
            memory_bytes: share(capacity.memory_bytes),
            cpu_millis: share(capacity.cpu_millis),
            machines: share(capacity.machines),
        };
        let mut last = Refusal::Full(self.node);
        for wanted in [generous, needed] {
            let command = Command::GrantCapacity {
                node: self.node,
                incarnation,
                resources: wanted,
                lasts_ms: u64::try_from(TERM.as_millis()).expect("a minute"),
            };
            // Counted from before the request, so that the lease ends here no later than at the leader.
            let until = Instant::now() + TERM;
            match self.consensus.propose(None, command, self.timing.stretch(GRANT_WITHIN)).await? {
                Answer::Granted(epoch) => {
                    let mut inner = self.capacity.lock();
                    if inner.incarnation == incarnation {
                        inner.lease = Some(Lease { epoch, allowed: wanted, until, is_spent: true });
                    }
                    return Ok(());
                }
                Answer::Refused(refusal @ Refusal::Full(_)) => last = refusal,
                Answer::Refused(refusal) => return Err(refusal.into()),
                // The leader has answered another question: nothing was granted.
                answer => {
                    tracing::warn!(?answer, "no answer to a request for a lease");
                    return Err(Refusal::UnknownNode(self.node).into());
                }
            }
        }
        Err(last.into())
    }

    /// Renews the lease if it is used, and gives it back if this node is closed. `taken` is what running machines take here.
    pub(crate) async fn tend_lease(&self, state: &State, taken: Resources) {
        let now = Instant::now();
        let Some(lease) = self.capacity.lock().lease else { return };
        let is_open = state.nodes.get(&self.node).is_some_and(control::state::Node::is_open);
        if !is_open || lease.until <= now {
            self.capacity.lock().lease = None;
            let command = Command::ReturnCapacity { node: self.node, epoch: lease.epoch };
            if !is_open && let Err(error) = self.consensus.propose(None, command, self.timing.stretch(GRANT_WITHIN)).await {
                tracing::debug!(%error, "a lease is not given back: it runs out");
            }
        } else if lease.is_spent && lease.until - now < RENEW_AT {
            let _one_at_a_time = self.capacity.asking.lock().await;
            if let Err(error) = self.ask_for(self.capacity.wanted(|| taken)).await {
                tracing::debug!(%error, "a lease is not renewed");
            }
            // It is renewed next time only if something is forked until then.
            if let Some(lease) = &mut self.capacity.lock().lease {
                lease.is_spent = false;
            }
        }
    }
}

/// What this many machines count as, with this much memory in total.
#[must_use]
pub fn counted((machines, memory_bytes): (u64, u64)) -> Resources {
    Resources { memory_bytes, cpu_millis: machines * EACH_CPU_MILLIS, machines }
}

/// What one machine is counted as.
pub(crate) fn each(memory_bytes: u64) -> Resources {
    Resources { memory_bytes, cpu_millis: EACH_CPU_MILLIS, machines: 1 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machines(count: u64) -> Resources {
        Resources { memory_bytes: 1 << 20, cpu_millis: EACH_CPU_MILLIS, machines: 1 }.times(count)
    }

    #[test]
    fn forks_at_once_do_not_spend_a_lease_twice_and_none_is_spent_after_its_end() {
        let capacity = CapacityLease::default();
        let now = Instant::now();
        assert!(capacity.take(|| machines(0), machines(1), now).is_none(), "there is none");
        assert!(!capacity.has(|| machines(0), machines(0), now));
        let lease = Lease { epoch: Epoch(1), allowed: machines(10), until: now + TERM, is_spent: false };
        capacity.lock().lease = Some(lease);
        assert!(capacity.has(|| machines(4), machines(6), now) && !capacity.lock().lease.unwrap().is_spent, "nothing is taken");
        let first = capacity.take(|| machines(4), machines(3), now).unwrap();
        assert!(capacity.take(|| machines(4), machines(4), now).is_none(), "three are on their way");
        let second = capacity.take(|| machines(4), machines(3), now).unwrap();
        assert!(capacity.take(|| machines(4), machines(1), now).is_none());
        drop((first, second));
        assert!(capacity.take(|| machines(10), machines(1), now).is_none(), "they run, and are counted by who asks");
        assert!(capacity.take(|| machines(4), machines(6), now + TERM - Duration::from_millis(1)).is_some());
        assert!(capacity.take(|| machines(0), machines(1), now + TERM).is_none());
        assert!(capacity.lock().lease.unwrap().is_spent);
    }
}
