//! The branches that each node has opened lately. It may still have them, and then needs only what has changed since.
//!
//! A worker can read whole layers, so it may get only those of its own machine's past.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use types::{Digest, ImageId, MachineId, NodeId};
use vm::image::DigestCell;

/// Number of branches that are remembered for each node, and for how long.
const BRANCHES_MAX: usize = 1024;
const RETENTION: Duration = Duration::from_hours(24);

/// A machine, and the local ID of a branch of it. These IDs grow with time.
pub(crate) type Origin = (MachineId, ImageId);

/// The branches of each node, the last that it has opened first.
#[derive(Default)]
pub(super) struct Sent(HashMap<NodeId, VecDeque<Branch>>);

struct Branch {
    origin: Origin,
    /// The ordinary digest, also of a branch that was opened by a provisional one.
    digest: DigestCell,
    at: Instant,
}

impl Sent {
    pub(super) fn add(&mut self, node: NodeId, origin: Origin, digest: DigestCell) {
        let branches = self.0.entry(node).or_default();
        branches.retain(|branch| branch.origin != origin);
        branches.push_front(Branch { origin, digest, at: Instant::now() });
        branches.truncate(BRANCHES_MAX);
    }

    /// Returns the branches of a machine that a node has opened, and that are older than this one.
    pub(super) fn before(&self, node: NodeId, origin: Option<Origin>) -> Vec<Digest> {
        let is_earlier = |branch: &&Branch| origin.is_some_and(|origin| branch.origin.0 == origin.0 && branch.origin < origin);
        self.0.get(&node).into_iter().flatten().filter(is_earlier).filter_map(|branch| branch.digest.get().copied()).collect()
    }

    /// Forgets the nodes that have opened nothing for long.
    pub(super) fn expire(&mut self) {
        self.0.retain(|_, branches| branches.front().is_some_and(|newest| newest.at.elapsed() < RETENTION));
    }
}
