//! The room that nodes have for machines other than tasks. Such machines get the capacity that tasks free (decision 90).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use types::{Epoch, NodeId};

use crate::state::{Resources, State, Task};

/// A node's free resources, with and without its tasks. The unused part of its capacity lease counts as free.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Headroom {
    /// Resources that are free now.
    pub now: Resources,
    /// Resources that are free once the node's tasks have ended.
    pub after_tasks: Resources,
    /// The epoch in which the node's newest task was placed, if it has one.
    pub last_placed: Option<Epoch>,
}

/// When a node has room for a request. The better case sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Availability {
    /// The request fits now.
    Now,
    /// The request fits once tasks have ended. The node whose tasks were last replaced probably frees room again soonest.
    AfterTasks(Reverse<Option<Epoch>>),
    /// The request would not fit even without the node's tasks.
    Never,
}

/// The resources of which less is free than is needed, for messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// The free resources.
    pub free: Resources,
    /// The needed resources.
    pub needed: Resources,
}

impl Headroom {
    /// Returns the headroom of every node.
    #[must_use]
    pub fn of_nodes(state: &State) -> BTreeMap<NodeId, Self> {
        let in_use = state.in_use();
        let placed = state.placed();

        let mut nodes = BTreeMap::new();
        for (id, node) in &state.nodes {
            let used = in_use.get(id).copied().unwrap_or_default();
            let without_tasks = used.less(placed.get(id).copied().unwrap_or_default());
            let capacity = node.facts.capacity;
            nodes.insert(*id, Self { now: capacity.less(used), after_tasks: capacity.less(without_tasks), last_placed: None });
        }

        for (_, task) in state.jobs.running().flat_map(|(_, job)| job.tasks.unfinished()) {
            if let Task::Placed { node, epoch, .. } = task
                && let Some(headroom) = nodes.get_mut(&node)
            {
                headroom.last_placed = headroom.last_placed.max(Some(epoch));
            }
        }

        nodes
    }

    /// Returns when the node has room for `needed`.
    #[must_use]
    pub fn availability(&self, needed: Resources) -> Availability {
        if needed.fits(self.now) {
            Availability::Now
        } else if needed.fits(self.after_tasks) {
            Availability::AfterTasks(Reverse(self.last_placed))
        } else {
            Availability::Never
        }
    }

    /// Explains why `needed` cannot be had. The text follows the node's name.
    #[must_use]
    pub fn explain(&self, needed: Resources) -> String {
        match self.availability(needed) {
            Availability::Now => "has given its free capacity to other requests".to_owned(),
            Availability::AfterTasks(_) => format!("is {} until tasks of jobs end", Shortage { free: self.now, needed }),
            Availability::Never => format!("is {}", Shortage { free: self.after_tasks, needed }),
        }
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { free, needed } = self;
        let mut parts = Vec::new();

        if needed.memory_bytes > free.memory_bytes {
            let needed_mib = needed.memory_bytes.div_ceil(1 << 20);
            parts.push(format!("memory ({} MiB free, {needed_mib} needed)", free.memory_bytes >> 20));
        }
        if needed.cpu_millis > free.cpu_millis {
            parts.push(format!("CPU ({} millicores free, {} needed)", free.cpu_millis, needed.cpu_millis));
        }
        if needed.machines > free.machines {
            parts.push(format!("machine slots ({} free, {} needed)", free.machines, needed.machines));
        }

        write!(f, "short of {}", parts.join(" and "))
    }
}
