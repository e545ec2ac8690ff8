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
//!                      │             full: only the need; or it waits for tasks to end; or NO_PLACE
//!                      ▼
//!                no quorum: proceeds, since the cluster places nothing on a partitioned node
//! ```
//!
//! A lease is renewed while it is in use, and expires otherwise. A node that accepts no new machines returns its lease.
//!
//! While machines wait, the node repeats their demand to the leader, which places no new task in that room (decision 90).

use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use control::State;
use control::command::{Command, CommandResponse, Refusal};
use control::place::{Availability, Headroom};
use control::state::{Node, Resources};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use types::Epoch;

use crate::{ClusterError, Membership};

/// Timeout of a request that waits on a node for tasks to free capacity.
pub const ROOM_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which a waiting request checks the local replica for room.
const ROOM_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which the demand is repeated. It is well below [`control::leader::DEMAND_TERM`].
const DEMAND_INTERVAL: Duration = Duration::from_millis(500);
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
    inner: Arc<Mutex<Inner>>,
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
    /// Resources that waiting requests need, and the part of them that is urgent.
    waiting: Resources,
    urgent: Resources,
    /// When the leader was last sent the demand.
    demanded: Option<Instant>,
    phase: Phase,
    /// When the shutdown began.
    closed_since: Option<Instant>,
}

/// The order in which requests get the capacity that tasks free. Waiting tasks come after both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Priority {
    /// A machine that leaves a stopping or draining node, or that replaces another and so frees as much as it takes.
    Urgent,
    /// Any other machine.
    Normal,
}

/// A request for capacity on a node.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct RoomRequest {
    /// The number of machines.
    pub count: u64,
    /// The resources that each machine needs.
    pub each: Resources,
    /// The request's rank among those that wait.
    pub priority: Priority,
    /// Timeout for tasks to free the capacity.
    pub timeout: Duration,
}

impl RoomRequest {
    fn total(&self) -> Resources {
        self.each.times(self.count)
    }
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
pub struct Room {
    inner: Arc<Mutex<Inner>>,
    room: Resources,
}

impl Drop for Room {
    fn drop(&mut self) {
        let mut inner = self.inner.lock();
        inner.in_flight = inner.in_flight.less(self.room);
    }
}

impl Inner {
    /// Returns the resources that go before a new request: those of the running machines (`taken`), of the forks in progress,
    /// and of waiting requests with a higher priority.
    fn ahead_of(&self, priority: Priority, taken: Resources) -> Resources {
        let mut ahead = taken;
        ahead += self.in_flight;
        if priority == Priority::Normal {
            ahead += self.urgent;
        }
        ahead
    }

    /// Returns the lease if it has not expired, and is large enough for the new reservation (`room`) and all that goes before it.
    fn lease_with(&mut self, taken: Resources, room: Resources, priority: Priority, now: Instant) -> Option<&mut Lease> {
        let mut wanted = self.ahead_of(priority, taken);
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
        let mut inner = self.lock();
        inner.phase = phase;
        inner.closed_since = (phase != Phase::Open).then(|| inner.closed_since.unwrap_or_else(Instant::now));
    }

    /// Returns when the shutdown began, if the node is stopping.
    pub fn closed_since(&self) -> Option<Instant> {
        self.lock().closed_since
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
    fn take(&self, taken: impl Fn() -> Resources, room: Resources, priority: Priority, now: Instant) -> Option<Room> {
        let mut inner = self.lock();
        inner.lease_with(taken(), room, priority, now)?.is_used = true;
        inner.in_flight += room;
        Some(Room { inner: Arc::clone(&self.inner), room })
    }

    /// Returns whether the lease covers the resources `room` in addition to the running machines and the forks in progress.
    fn has(&self, taken: impl Fn() -> Resources, room: Resources, now: Instant) -> bool {
        self.lock().lease_with(taken(), room, Priority::Normal, now).is_some()
    }

    /// Returns the resources of running machines, of forks in progress, and of waiting requests above this priority.
    fn wanted(&self, taken: impl Fn() -> Resources, priority: Priority) -> Resources {
        let inner = self.lock();
        inner.ahead_of(priority, taken())
    }

    /// Counts a request as waiting until the result is dropped.
    fn enqueue(&self, room: Resources, priority: Priority) -> impl Drop {
        let urgent = if priority == Priority::Urgent { room } else { Resources::default() };

        let mut inner = self.lock();
        inner.waiting += room;
        inner.urgent += urgent;
        inner.demanded = None;

        DropGuard::new(self, move |capacity| {
            let mut inner = capacity.lock();
            inner.waiting = inner.waiting.less(room);
            inner.urgent = inner.urgent.less(urgent);
        })
    }

    /// Returns the resources of all running, starting and waiting machines, if it is time to send them to the leader.
    fn due_demand(&self, taken: impl Fn() -> Resources, now: Instant) -> Option<Resources> {
        let mut inner = self.lock();
        if inner.demanded.is_some_and(|at| now < at + DEMAND_INTERVAL) {
            return None;
        }
        inner.demanded = Some(now);

        let mut demand = taken();
        demand += inner.in_flight;
        demand += inner.waiting;
        Some(demand)
    }

    /// Reserves the resources `room` without checking that the lease covers them. Returns `None` if the node is stopping.
    fn take_unchecked(&self, room: Resources) -> Option<Room> {
        let mut inner = self.lock();
        (inner.phase == Phase::Open).then(|| {
            inner.in_flight += room;
            Room { inner: Arc::clone(&self.inner), room }
        })
    }
}

impl Membership {
    /// Reserves resources for new machines. Returns `None` if the lease does not cover them.
    pub fn reserve_in_lease(&self, room: Resources, taken: impl Fn() -> Resources) -> Option<Room> {
        self.capacity.take(taken, room, Priority::Normal, Instant::now())
    }

    /// Returns whether the lease has room for `count` machines, ignoring their size. If it has none, the caller can skip
    /// asking the engine how much memory the machines need.
    pub fn may_have_room(&self, count: u64, taken: impl Fn() -> Resources) -> bool {
        self.capacity.has(taken, Resources { machines: count, cpu_millis: count, memory_bytes: 0 }, Instant::now())
    }

    /// Reserves room for machines that the leader has not placed, and requests more capacity if the lease is too small. Waits
    /// if tasks hold the room. `taken` returns the resources of this node's running machines.
    ///
    /// # Errors
    /// Fails if the machines would not fit even without tasks, if the tasks do not end in time, or if this node accepts no new
    /// machines.
    pub async fn reserve_or_request(&self, request: RoomRequest, taken: impl Fn() -> Resources) -> Result<Room, ClusterError> {
        let deadline = Instant::now() + request.timeout.min(ROOM_TIMEOUT);
        if let Some(room) = self.try_reserve(request, &taken).await? {
            return Ok(room);
        }

        // The replica may not have the tasks yet that caused the refusal. Without a quorum, it is the best there is.
        let leader_timeout = self.timing.stretch(GRANT_TIMEOUT);
        let _ = self.consensus.read(leader_timeout).await;

        let mut waiting = None;
        loop {
            let headroom = self.headroom(request.priority, &taken).await?;
            let availability = headroom.availability(request.total());
            if availability == Availability::Now
                && let Some(room) = self.try_reserve(request, &taken).await?
            {
                return Ok(room);
            }

            let is_hopeless = match availability {
                Availability::Now => !self.consensus.stale().has_running_jobs(),
                Availability::AfterTasks(_) => false,
                Availability::Never => true,
            };
            if is_hopeless || Instant::now() >= deadline {
                let why = format!("{} {}", self.name, headroom.explain(request.total()));
                return Err(ClusterError::NoPlace { count: request.count, left: request.count, why });
            }

            waiting.get_or_insert_with(|| self.capacity.enqueue(request.total(), request.priority));
            if let Some(demand) = self.capacity.due_demand(&taken, Instant::now()) {
                self.consensus.demand(demand, leader_timeout).await;
            }
            tokio::time::sleep(ROOM_POLL_INTERVAL).await;
        }
    }

    /// Returns this node's room for a new request, with its present machines in place of those that it last reported.
    async fn headroom(&self, priority: Priority, taken: impl Fn() -> Resources) -> Result<Headroom, Refusal> {
        // During a capacity request, the forks in progress include one that may be refused.
        let _no_request = self.capacity.request_lock.lock().await;

        let state = self.consensus.stale();
        let node = state.nodes.get(&self.node).filter(|node| node.is_open() && !self.capacity.is_closed());
        let reported = node.ok_or(Refusal::Closed(self.node))?.local;
        let ahead = self.capacity.wanted(taken, priority);

        let mut headroom = Headroom::of_nodes(&state)[&self.node];
        for free in [&mut headroom.now, &mut headroom.after_tasks] {
            *free += reported;
            *free = free.less(ahead);
        }
        Ok(headroom)
    }

    /// Makes one attempt to reserve room. Returns `None` if the cluster has assigned the capacity elsewhere.
    async fn try_reserve(&self, request: RoomRequest, taken: impl Fn() -> Resources) -> Result<Option<Room>, ClusterError> {
        if let Some(room) = self.capacity.take(&taken, request.total(), request.priority, Instant::now()) {
            return Ok(Some(room));
        }

        let _one_at_a_time = self.capacity.request_lock.lock().await;
        // Check the lease again: another fork may have obtained enough capacity while this fork waited for the lock.
        if let Some(room) = self.capacity.take(&taken, request.total(), request.priority, Instant::now()) {
            return Ok(Some(room));
        }

        let held = self.capacity.take_unchecked(request.total()).ok_or(Refusal::Closed(self.node))?;
        match self.request_lease(self.capacity.wanted(&taken, request.priority)).await {
            Ok(()) => Ok(Some(held)),
            Err(ClusterError::Refused(Refusal::Full(_))) => Ok(None),
            Err(error @ ClusterError::Refused(Refusal::Closed(_))) => Err(error),
            // There is no quorum, or the cluster considers this node unknown or lost. The cluster places nothing here
            // meanwhile, and this node reports its machines once it is back in contact.
            Err(error) => {
                tracing::debug!(%error, "forked without a lease");
                Ok(Some(held))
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
            if let Err(error) = self.request_lease(self.capacity.wanted(|| taken, Priority::Urgent)).await {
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
    fn requests_leave_room_for_waiting_urgent_ones() {
        let capacity = CapacityLease::default();
        let now = Instant::now();
        capacity.lock().lease = Some(Lease { epoch: Epoch(1), allowed: machines(3), until: now + TERM, is_used: false });
        let fits = |count, priority| capacity.take(|| machines(0), machines(count), priority, now).is_some();

        let _normal = capacity.enqueue(machines(3), Priority::Normal);
        let urgent = capacity.enqueue(machines(2), Priority::Urgent);
        assert_eq!(capacity.due_demand(|| machines(1), now), Some(machines(6)));
        assert_eq!(capacity.due_demand(|| machines(1), now), None);
        assert!(fits(2, Priority::Urgent));
        assert!(fits(1, Priority::Normal));
        assert!(!fits(2, Priority::Normal));

        drop(urgent);
        assert!(fits(3, Priority::Normal));
        assert_eq!(capacity.due_demand(|| machines(1), now + DEMAND_INTERVAL), Some(machines(4)));
    }

    #[test]
    fn lease_is_not_overcommitted_or_used_after_expiry() {
        let capacity = CapacityLease::default();
        let now = Instant::now();
        assert!(capacity.take(|| machines(0), machines(1), Priority::Normal, now).is_none(), "there is no lease yet");
        assert!(!capacity.has(|| machines(0), machines(0), now));
        let lease = Lease { epoch: Epoch(1), allowed: machines(10), until: now + TERM, is_used: false };
        capacity.lock().lease = Some(lease);
        assert!(
            capacity.has(|| machines(4), machines(6), now) && !capacity.lock().lease.unwrap().is_used,
            "checking does not use the lease"
        );
        let first = capacity.take(|| machines(4), machines(3), Priority::Normal, now).unwrap();
        assert!(capacity.take(|| machines(4), machines(4), Priority::Normal, now).is_none(), "three machines are in flight");
        let second = capacity.take(|| machines(4), machines(3), Priority::Normal, now).unwrap();
        assert!(capacity.take(|| machines(4), machines(1), Priority::Normal, now).is_none());
        drop((first, second));
        assert!(
            capacity.take(|| machines(10), machines(1), Priority::Normal, now).is_none(),
            "running machines are counted by the caller"
        );
        assert!(capacity.take(|| machines(4), machines(6), Priority::Normal, now + TERM - Duration::from_millis(1)).is_some());
        assert!(capacity.take(|| machines(0), machines(1), Priority::Normal, now + TERM).is_none());
        assert!(capacity.lock().lease.unwrap().is_used);
    }
}
