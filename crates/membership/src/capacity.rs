//! The capacity lease: resources that this node may give to new machines without contacting the leader. Forks that the leader
//! has not placed use these resources, and need no network round trip. Placement counts the whole lease as used.
//!
//! ```text
//!  one child of an image that is complete here ──▶ within the lease? ──▶ proceeds    no message
//!                      ┌───────────────────────────────────── │ no
//!                      ▼
//!           the cluster places it ──▶ another node
//!                      │ here
//!                      ▼
//!  fork here ──▶ within the lease? ──▶ proceeds                                      no message
//!                      │ no
//!                      ▼
//!                GrantCapacity ──▶ granted: the need plus a margin ──▶ proceeds
//!                      │             full: only the need; or NO_PLACE
//!                      ▼
//!                no quorum: proceeds, since the cluster places nothing on a partitioned node
//! ```
//!
//! A lease is renewed while it is in use, and expires otherwise. A node that accepts no new machines returns its lease.

use std::time::Duration;

use control::State;
use control::command::{Command, CommandResponse, Refusal};
use control::state::{Node, Resources};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use types::Epoch;

use crate::{ClusterError, Membership};

/// How long a lease lasts.
const TERM: Duration = Duration::from_secs(60);
/// A lease with less time left than this is renewed, if it was used since the last renewal.
const RENEW_AT: Duration = Duration::from_secs(40);
/// Timeout for the leader's response. It is short because a fork waits for it.
const GRANT_TIMEOUT: Duration = Duration::from_secs(1);
/// A request for capacity asks for an extra `1 / SPARE_SHARE` of the node's capacity, so that later forks need no request of
/// their own.
const SPARE_SHARE: u64 = 8;

/// This node's capacity lease, and the resources reserved for forks in progress.
#[derive(Default)]
pub struct CapacityLease {
    inner: Mutex<Inner>,
    /// Held during a capacity request. Two concurrent requests would both be granted the same capacity.
    request_lock: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Inner {
    /// The node's incarnation. A lease is valid for one incarnation only.
    incarnation: u64,
    lease: Option<Lease>,
    /// Resources reserved by forks in progress, whose machines are not counted as running yet.
    in_flight: Resources,
    phase: Phase,
}

/// Progress of a shutdown that preserves machines. Only voters may cordon a node, but every node reports its use. So the others
/// learn of the phase from the CPU time that it reports, and place nothing there.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Phase {
    /// The node accepts new machines.
    #[default]
    Open,
    /// The node refuses new machines, and needs a quorum to save its own. It reports its capacity plus 1.
    Preserving,
    /// The node refuses new machines. It reports its capacity plus 2.
    Closed,
}

impl Phase {
    /// Returns the phase that a node has reported.
    pub fn of(node: &Node) -> Self {
        match node.local.cpu_millis.saturating_sub(node.facts.capacity.cpu_millis) {
            0 => Self::Open,
            1 => Self::Preserving,
            _ => Self::Closed,
        }
    }

    /// Returns the CPU time to report, in thousandths of a CPU.
    pub fn reported_millis(self, used: u64, capacity: u64) -> u64 {
        match self {
            Self::Open => used.min(capacity),
            Self::Preserving => capacity.saturating_add(1),
            Self::Closed => capacity.saturating_add(2),
        }
    }
}

#[derive(Clone, Copy)]
struct Lease {
    epoch: Epoch,
    /// Total resources that this node's machines may use, not counting tasks.
    allowed: Resources,
    until: Instant,
    is_used: bool,
}

/// Resources reserved for machines that are about to start. Drop the reservation once the machines are counted as running.
pub struct Room<'a> {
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
    /// Returns the lease if it has not expired and is large enough for the new reservation (`room`), the running machines
    /// (`taken`) and the forks in progress.
    fn lease_with(&mut self, taken: Resources, room: Resources, now: Instant) -> Option<&mut Lease> {
        let mut wanted = taken;
        wanted += self.in_flight;
        wanted += room;
        let is_open = self.phase == Phase::Open;
        self.lease.as_mut().filter(|lease| is_open && lease.until > now && wanted.fits(lease.allowed))
    }
}

impl CapacityLease {
    /// Returns the node's incarnation.
    pub fn incarnation(&self) -> u64 {
        self.lock().incarnation
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Starts a new incarnation, and drops the lease of the previous one.
    pub fn empty(&self, incarnation: u64) {
        let mut inner = self.lock();
        (inner.incarnation, inner.lease) = (incarnation, None);
    }

    /// Enters a phase of the shutdown.
    pub fn set_phase(&self, phase: Phase) {
        self.lock().phase = phase;
    }

    /// Returns the phase of the shutdown.
    pub fn phase(&self) -> Phase {
        self.lock().phase
    }

    /// Whether the node is stopping, and so refuses all reservations.
    pub fn is_closed(&self) -> bool {
        self.phase() != Phase::Open
    }

    /// Returns whether resources are reserved for machines that do not run yet.
    pub fn has_forks_in_progress(&self) -> bool {
        self.lock().in_flight.machines > 0
    }

    /// Reserves the resources `room` if the lease covers them. `taken` returns the resources of running machines. It is called
    /// under the lock, so a machine that has just started may be counted twice, but is never missed.
    fn take(&self, taken: impl Fn() -> Resources, room: Resources, now: Instant) -> Option<Room<'_>> {
        let mut inner = self.lock();
        inner.lease_with(taken(), room, now)?.is_used = true;
        inner.in_flight += room;
        Some(Room { capacity: self, room })
    }

    /// Returns whether the lease covers the resources `room` in addition to the running machines and the forks in progress.
    fn has(&self, taken: impl Fn() -> Resources, room: Resources, now: Instant) -> bool {
        self.lock().lease_with(taken(), room, now).is_some()
    }

    /// Returns the resources of running machines plus those of forks in progress.
    fn wanted(&self, taken: impl Fn() -> Resources) -> Resources {
        let inner = self.lock();
        let mut wanted = taken();
        wanted += inner.in_flight;
        wanted
    }

    /// Reserves the resources `room` without checking that the lease covers them. Returns `None` if the node is stopping.
    fn take_unchecked(&self, room: Resources) -> Option<Room<'_>> {
        let mut inner = self.lock();
        (inner.phase == Phase::Open).then(|| {
            inner.in_flight += room;
            Room { capacity: self, room }
        })
    }
}

impl Membership {
    /// Reserves resources for new machines. Returns `None` if the lease does not cover them.
    pub fn reserve_in_lease(&self, room: Resources, taken: impl Fn() -> Resources) -> Option<Room<'_>> {
        self.capacity.take(taken, room, Instant::now())
    }

    /// Returns whether the lease has room for `count` machines, ignoring their size. If it has none, the caller can skip
    /// asking the engine how much memory the machines need.
    pub fn may_have_room(&self, count: u64, taken: impl Fn() -> Resources) -> bool {
        self.capacity.has(taken, Resources { machines: count, cpu_millis: count, memory_bytes: 0 }, Instant::now())
    }

    /// Reserves room for machines that the leader has not placed, and requests more capacity if the lease is too small. `taken`
    /// returns the resources of this node's running machines.
    ///
    /// # Errors
    /// Fails if the cluster has assigned the capacity elsewhere, or if this node accepts no new machines.
    pub async fn reserve_or_request(
        &self,
        count: u64,
        each: Resources,
        taken: impl Fn() -> Resources,
    ) -> Result<Room<'_>, ClusterError> {
        let room = each.times(count);
        if let Some(room) = self.capacity.take(&taken, room, Instant::now()) {
            return Ok(room);
        }
        let _one_at_a_time = self.capacity.request_lock.lock().await;
        // Check the lease again: another fork may have obtained enough capacity while this fork waited for the lock.
        if let Some(room) = self.capacity.take(&taken, room, Instant::now()) {
            return Ok(room);
        }
        let held = self.capacity.take_unchecked(room).ok_or(Refusal::Closed(self.node))?;
        match self.request_lease(self.capacity.wanted(&taken)).await {
            Ok(()) => Ok(held),
            Err(ClusterError::Refused(Refusal::Full(_))) => {
                let why = format!("the remaining capacity of {} is already reserved", self.name);
                Err(ClusterError::NoPlace { count, left: count, why })
            }
            Err(error @ ClusterError::Refused(Refusal::Closed(_))) => Err(error),
            // There is no quorum, or the cluster considers this node unknown or lost. The cluster places nothing here
            // meanwhile, and this node reports its machines once it is back in contact.
            Err(error) => {
                tracing::debug!(%error, "forked without a lease");
                Ok(held)
            }
        }
    }

    /// Asks the leader for a lease that covers `needed`, the resources of all machines on this node other than job tasks. Asks
    /// for a margin too if the node has room.
    async fn request_lease(&self, needed: Resources) -> Result<(), ClusterError> {
        let state = self.consensus.stale();
        let incarnation = self.capacity.lock().incarnation;
        // Ignore this node's entry in the cluster's state if the entry describes an earlier incarnation.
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
                lasts_ms: u64::try_from(TERM.as_millis()).expect("the lease term fits in u64 milliseconds"),
            };
            // Compute the expiry time before sending the request, so that the lease expires here no later than at the leader.
            let until = Instant::now() + TERM;
            match self.consensus.propose(None, command, self.timing.stretch(GRANT_TIMEOUT)).await? {
                CommandResponse::Granted(epoch) => {
                    let mut inner = self.capacity.lock();
                    if inner.incarnation == incarnation {
                        inner.lease = Some(Lease { epoch, allowed: wanted, until, is_used: true });
                    }
                    return Ok(());
                }
                CommandResponse::Refused(refusal @ Refusal::Full(_)) => last = refusal,
                CommandResponse::Refused(refusal) => return Err(refusal.into()),
                // The response is of the wrong type, so nothing was granted.
                answer => {
                    tracing::warn!(?answer, "unexpected response to a capacity request");
                    return Err(Refusal::UnknownNode(self.node).into());
                }
            }
        }
        Err(last.into())
    }

    /// Renews the lease if it is in use, or gives it back to the cluster if this node accepts no new machines. `taken` is the
    /// resources of this node's running machines.
    pub async fn maintain_lease(&self, state: &State, taken: Resources) {
        let now = Instant::now();
        let Some(lease) = self.capacity.lock().lease else { return };
        let is_open = state.nodes.get(&self.node).is_some_and(Node::is_open) && !self.capacity.is_closed();
        if !is_open || lease.until <= now {
            self.capacity.lock().lease = None;
            let command = Command::ReturnCapacity { node: self.node, epoch: lease.epoch };
            if !is_open && let Err(error) = self.consensus.propose(None, command, self.timing.stretch(GRANT_TIMEOUT)).await {
                tracing::debug!(%error, "cannot return the capacity lease; it will expire");
            }
        } else if lease.is_used && lease.until - now < RENEW_AT {
            let _one_at_a_time = self.capacity.request_lock.lock().await;
            if let Err(error) = self.request_lease(self.capacity.wanted(|| taken)).await {
                tracing::debug!(%error, "cannot renew the capacity lease");
            }
            // Mark the lease as unused, so that it is renewed again only if another fork uses it.
            if let Some(lease) = &mut self.capacity.lock().lease {
                lease.is_used = false;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machines(count: u64) -> Resources {
        Resources { memory_bytes: 1 << 20, cpu_millis: 1, machines: 1 }.times(count)
    }

    #[test]
    fn lease_is_not_overcommitted_or_used_after_expiry() {
        let capacity = CapacityLease::default();
        let now = Instant::now();
        assert!(capacity.take(|| machines(0), machines(1), now).is_none(), "there is no lease yet");
        assert!(!capacity.has(|| machines(0), machines(0), now));
        let lease = Lease { epoch: Epoch(1), allowed: machines(10), until: now + TERM, is_used: false };
        capacity.lock().lease = Some(lease);
        assert!(
            capacity.has(|| machines(4), machines(6), now) && !capacity.lock().lease.unwrap().is_used,
            "checking does not use the lease"
        );
        let first = capacity.take(|| machines(4), machines(3), now).unwrap();
        assert!(capacity.take(|| machines(4), machines(4), now).is_none(), "three machines are in flight");
        let second = capacity.take(|| machines(4), machines(3), now).unwrap();
        assert!(capacity.take(|| machines(4), machines(1), now).is_none());
        drop((first, second));
        assert!(capacity.take(|| machines(10), machines(1), now).is_none(), "running machines are counted by the caller");
        assert!(capacity.take(|| machines(4), machines(6), now + TERM - Duration::from_millis(1)).is_some());
        assert!(capacity.take(|| machines(0), machines(1), now + TERM).is_none());
        assert!(capacity.lock().lease.unwrap().is_used);
    }
}
