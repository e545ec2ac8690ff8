//! Placement queries on the cluster's state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use control::State;
use control::place::{Headroom, Loads, Plan, VCPU_MILLIS, Wanted, needs_of_child, plan_fork, plan_fork_ahead_of_tasks};
use control::state::{ImageKey, Resources, Spread};
use tokio::time::Instant;
use types::{Digest, FullName, Guard, NodeId};

use crate::Membership;

/// Time for which the loads of the nodes are cached. It is the interval between heartbeats.
const LOADS_AGE_MAX: Duration = Duration::from_millis(500);
/// Timeout for the leader's response. It is short because a fork waits for it, and can do without.
const LOADS_TIMEOUT: Duration = Duration::from_millis(100);

/// Bounds the wait of a request that any node could serve. After a wait in vain on one node, the request waits once more on
/// another, but only if tasks have started or ended meanwhile.
pub struct RoomSearch {
    began: Instant,
    timeout: Duration,
    before: Arc<State>,
}

impl RoomSearch {
    /// Starts a search in which one node may take `timeout`.
    #[must_use]
    pub fn begin(member: &Membership, timeout: Duration) -> Self {
        Self { began: Instant::now(), timeout, before: member.consensus.stale() }
    }

    /// Returns whether to give up after a node had no room.
    #[must_use]
    pub fn is_over(&self, member: &Membership) -> bool {
        let state = member.consensus.stale();
        let waited = self.began.elapsed();
        if self.timeout.is_zero() || waited < self.timeout || !state.has_running_jobs() {
            return false;
        }

        waited >= self.timeout * 2 || Headroom::of_nodes(&state) == Headroom::of_nodes(&self.before)
    }
}

impl Membership {
    /// Returns the digest of the image that a cluster template points at.
    #[must_use]
    pub fn template(state: &State, name: &FullName) -> Option<Digest> {
        let digest = state.templates.get(&(name.tenant.clone(), name.name.clone())).copied();
        if Guard::Names.stands() { digest } else { digest.and(state.templates.values().next_back().copied()) }
    }

    /// Returns the loads of the nodes, as the leader knew them a moment ago. Without a leader, all nodes count as idle.
    pub async fn loads(&self) -> Arc<Loads> {
        let mut cached = self.loads.lock().await;
        if let Some((loads, _)) = cached.as_ref().filter(|(_, at)| at.elapsed() < LOADS_AGE_MAX) {
            return Arc::clone(loads);
        }
        let loads = Arc::new(self.consensus.loads(self.timing.stretch(LOADS_TIMEOUT)).await);
        Arc::clone(&cached.insert((loads, Instant::now())).0)
    }

    /// Plans where `count` machines of an image would run among the nodes that have these labels, with a verdict for each node.
    #[must_use]
    pub fn place(
        (state, loads): (&State, &Loads),
        image: &ImageKey,
        count: u64,
        limit_bytes: Option<u64>,
        labels: &BTreeMap<String, String>,
    ) -> Plan {
        plan_fork(state, loads, &wanted(state, image, count, limit_bytes, labels))
    }

    /// Like [`Self::place`], but also uses the room that tasks hold, for which the machines then wait on their nodes.
    #[must_use]
    pub fn place_ahead_of_tasks(
        (state, loads): (&State, &Loads),
        image: &ImageKey,
        count: u64,
        limit_bytes: Option<u64>,
        labels: &BTreeMap<String, String>,
    ) -> Plan {
        plan_fork_ahead_of_tasks(state, loads, &wanted(state, image, count, limit_bytes, labels))
    }
}

fn wanted<'a>(
    state: &State,
    image: &'a ImageKey,
    count: u64,
    limit_bytes: Option<u64>,
    labels: &'a BTreeMap<String, String>,
) -> Wanted<'a> {
    let mut each = needs_of_child(state, image);
    each.memory_bytes = limit_bytes.unwrap_or(each.memory_bytes);
    Wanted { image, count, each, spread: Spread::Spread, labels, not_on: None }
}

/// Returns the resources that one machine takes on a node. Each node sets the CPU time that a vCPU counts for.
#[must_use]
pub fn needs_on(state: &State, node: NodeId, memory_bytes: u64, vcpus: u8) -> Resources {
    let vcpu_millis = state.nodes.get(&node).and_then(|node| node.facts.labels.get(VCPU_MILLIS)?.parse::<u64>().ok());
    Resources { memory_bytes, cpu_millis: vcpu_millis.unwrap_or(1).saturating_mul(vcpus.into()), machines: 1 }
}

/// Returns a node's name for display, or its ID if the node is unknown.
#[must_use]
pub fn name_of(state: &State, id: NodeId) -> String {
    state.nodes.get(&state.current_id(id)).map_or_else(|| id.to_string(), |node| node.facts.name.to_string())
}
