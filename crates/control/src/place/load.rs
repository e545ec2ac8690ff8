//! The load of the nodes' processors, and the division of machines by it (decision 79).
//!
//! Each machine goes to the node where it loses the least time: by waiting for a processor, and by fetching its working set.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use serde::{Deserialize, Serialize};
use types::NodeId;

use super::Tier;
use crate::state::{ImageFacts, Node, Resources};

/// CPU time that each vCPU of a task is assumed to use until it has been measured, in thousandths of a CPU.
pub(super) const TASK_MILLIS: u64 = 1000;
/// The same for the child of a fork. Most of those wait for commands.
pub(super) const CHILD_MILLIS: u64 = 250;
/// A reservation up to this size for each vCPU is a default, which says nothing about the use.
const DEFAULT_MILLIS_MAX: u64 = 10;
/// CPU time that a machine is assumed to need, in milliseconds. It waits as long again on a node with two vCPUs for each core.
const WORK_MS: u64 = 1000;
/// Assumed time for opening an image on another node, and assumed speed of the transfer.
const OPEN_MS: u64 = 50;
const FETCHED_BYTES_PER_MS: u64 = 250_000;
/// A fetch from another zone is assumed to take this many times as long.
const FAR_FACTOR: u64 = 4;
/// Number of one job's tasks that a node gets for each core, whatever its load.
const TASKS_PER_CORE: u64 = 16;
/// A node gets this many tasks for each one that has just ended there or needs no processor.
const TASK_GROWTH: u64 = 4;

/// A node's load, as its heartbeats report it. It is never written to the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// CPU time that the node's machines use, in thousandths of a CPU.
    pub busy_millis: u64,
    /// Number of running tasks that this figure includes. Tasks that have just started are not measured yet.
    pub tasks: u64,
    /// Number of tasks that have ended since the last heartbeat.
    pub ended_tasks: u64,
}

/// The loads of the nodes that have reported one.
pub type Loads = BTreeMap<NodeId, Load>;

impl Load {
    /// Returns whether the machines use at least three quarters of a node's processors.
    #[must_use]
    pub fn saturates(self, node: &Node) -> bool {
        self.busy_millis >= node.facts.capacity.cpu_millis.div_ceil(4) * 3
    }

    /// Returns how many of one job's tasks a node may have at once. The others wait for whichever node gets free or joins.
    pub(super) fn task_window(self, node: &Node) -> u64 {
        let idle = if self.saturates(node) { 0 } else { self.tasks };
        let by_progress = idle.saturating_add(self.ended_tasks).saturating_mul(TASK_GROWTH);
        by_progress.max(node.facts.capacity.cpu_millis.div_ceil(1000).saturating_mul(TASKS_PER_CORE))
    }

    /// Returns the CPU time that a node's machines ask for, given its tasks and their [`assumed`] use.
    pub(super) fn demand_millis(self, node: &Node, tasks: Resources) -> u64 {
        if !self.saturates(node) {
            let unmeasured = tasks.cpu_millis.saturating_mul(tasks.machines.saturating_sub(self.tasks)) / tasks.machines.max(1);
            return self.busy_millis.saturating_add(unmeasured);
        }
        // The measurement cannot exceed the processors, so the length of the queue has to be estimated.
        let cores = node.facts.capacity.cpu_millis;
        let assumed = tasks.cpu_millis.saturating_add(node.local.machines.saturating_mul(CHILD_MILLIS));
        assumed.max(cores).saturating_add(cores / 2)
    }
}

/// Returns a machine's reservation with the CPU time that it is assumed to use: what it reserves, or else `vcpu_millis` per vCPU.
pub(super) fn assumed(each: Resources, vcpus: u64, vcpu_millis: u64) -> Resources {
    if each.cpu_millis > DEFAULT_MILLIS_MAX * vcpus { each } else { Resources { cpu_millis: vcpu_millis * vcpus, ..each } }
}

/// A node that has room for machines.
pub(super) struct Candidate {
    pub(super) id: NodeId,
    pub(super) tier: Tier,
    /// Number of machines that it may take.
    pub(super) room: u64,
    pub(super) cpu_millis: u64,
    pub(super) demand_millis: u64,
}

impl Candidate {
    /// Returns the time that a machine loses by waiting for a processor, if this much more CPU time is asked for.
    pub(super) fn wait_ms(&self, more_millis: u64) -> u64 {
        let excess = self.demand_millis.saturating_add(more_millis).saturating_sub(self.cpu_millis);
        excess.saturating_mul(WORK_MS) / self.cpu_millis.max(1)
    }

    fn fetch_ms(&self, image: &ImageFacts) -> u64 {
        let of = |bytes: u64| OPEN_MS + bytes / FETCHED_BYTES_PER_MS;
        match self.tier {
            Tier::Settled | Tier::MostOfIt | Tier::Open => 0,
            Tier::Related | Tier::Near => of(image.first_touched_bytes()),
            Tier::Far => FAR_FACTOR * of(image.first_touched_bytes()),
            Tier::FetchesFirst | Tier::ShortOfDisk => FAR_FACTOR * of(image.size_bytes().max(image.first_touched_bytes())),
        }
    }
}

/// Returns how many of `count` machines each candidate gets. Each machine asks for `each_millis` of CPU time.
pub(super) fn spread(candidates: &[Candidate], image: &ImageFacts, count: u64, each_millis: u64) -> Vec<u64> {
    let rank = |index: usize, taken: u64| {
        let node = &candidates[index];
        let lost_ms = node.wait_ms((taken + 1).saturating_mul(each_millis)) + node.fetch_ms(image);
        // Nodes that have the image share evenly. Of the others, as few as possible fetch it.
        let order = if node.tier.must_open() { (0, u64::MAX - node.room) } else { (taken, node.room) };
        Reverse((lost_ms, node.tier, order, index))
    };
    let mut counts = vec![0; candidates.len()];
    let mut best: BinaryHeap<_> = (0..candidates.len()).map(|index| rank(index, 0)).collect();
    for _ in 0..count {
        let Some(Reverse((.., index))) = best.pop() else { break };
        counts[index] += 1;
        best.extend((counts[index] < candidates[index].room).then(|| rank(index, counts[index])));
    }
    counts
}

/// Like [`spread`], on as few nodes as possible, whatever their load.
pub(super) fn pack(candidates: &[Candidate], count: u64) -> Vec<u64> {
    let (mut counts, mut left) = (vec![0; candidates.len()], count);
    while left > 0 {
        // Use the fullest node that has room for all machines. If there is none, fill the emptiest.
        let rank = |index: &usize| {
            let Candidate { tier, room, .. } = candidates[*index];
            (tier, room < left, if room < left || tier.must_open() { u64::MAX - room } else { room })
        };
        let Some(index) = (0..candidates.len()).filter(|index| counts[*index] == 0).min_by_key(rank) else { break };
        counts[index] = left.min(candidates[index].room);
        left -= counts[index];
    }
    counts
}
