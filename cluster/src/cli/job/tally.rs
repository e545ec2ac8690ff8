//! Accumulates a job's progress from responses in which nodes may be missing, or may have restarted and reset their counters.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use types::NodeId;

use api::wire::{JobAnswer, JobHere, TaskCounts};

/// The time over which forks per second are averaged.
const WINDOW: Duration = Duration::from_secs(3);

/// A job's progress, accumulated over all status responses so far.
#[derive(Debug, Default)]
pub(super) struct Tally {
    nodes: BTreeMap<NodeId, OnNode>,
    counts: TaskCounts,
    /// Recent samples of time and total number of forks.
    forked: VecDeque<(Duration, u64)>,
}

/// Progress on one node.
#[derive(Debug, Default)]
pub(super) struct OnNode {
    pub(super) name: String,
    pub(super) placed: u32,
    pub(super) succeeded: u32,
    pub(super) failed: u32,
    /// Sum of the node's counters before its last restart.
    before: JobHere,
    /// Counters that the node reported last.
    last: JobHere,
}

impl Tally {
    /// Adds a response received at time `at`.
    pub(super) fn take(&mut self, answer: &JobAnswer, at: Duration) {
        self.counts = answer.job.counts;
        for said in &answer.nodes {
            let node = self.nodes.entry(said.node).or_default();
            node.name.clone_from(&said.name);
            (node.placed, node.succeeded, node.failed) = (said.placed, said.succeeded, said.failed);
            match said.here {
                // A node's count of forks never decreases while it runs, so a lower one means that the node was restarted.
                Some(here) if here.forked < node.last.forked => {
                    node.before = sum(&node.before, &node.last);
                    node.last = here;
                }
                // A node reports no bytes while it is busy, and once it has dropped the image or has it in its store.
                Some(here) => {
                    let image_bytes = here.image_bytes.max(node.last.image_bytes);
                    node.last = JobHere { wire_bytes: here.wire_bytes.max(node.last.wire_bytes), image_bytes, ..here };
                }
                // The node did not respond: keep its last counters.
                None => {}
            }
        }
        let forked = self.all().forked;
        self.forked.push_back((at, forked));
        while self.forked.len() > 2 && self.forked.get(1).is_some_and(|(then, _)| at.saturating_sub(*then) >= WINDOW) {
            self.forked.pop_front();
        }
    }

    pub(super) fn counts(&self) -> TaskCounts {
        self.counts
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = &OnNode> {
        self.nodes.values()
    }

    /// Returns the sum over all nodes.
    pub(super) fn all(&self) -> JobHere {
        self.nodes.values().fold(JobHere::default(), |all, node| sum(&all, &node.here()))
    }

    /// Returns the forks per second over the last [`WINDOW`].
    pub(super) fn forks_a_second(&self) -> u64 {
        let (Some((first, few)), Some((last, many))) = (self.forked.front(), self.forked.back()) else { return 0 };
        let ms = u64::try_from(last.saturating_sub(*first).as_millis()).unwrap_or(u64::MAX);
        many.saturating_sub(*few).saturating_mul(1_000).checked_div(ms).unwrap_or(0)
    }

    /// Estimates the cost of copying the whole image to each node that lacked it. Returns the number of copies and their total
    /// bytes.
    pub(super) fn whole_copies(&self) -> (usize, u64) {
        let copies = self.nodes.values().map(OnNode::here).filter(|here| here.remote + here.settled > 0);
        copies.fold((0, 0), |(count, bytes), here| (count + 1, bytes + here.image_bytes))
    }
}

impl OnNode {
    /// Returns the node's counters, including those from before a restart.
    pub(super) fn here(&self) -> JobHere {
        let all = sum(&self.before, &self.last);
        // `running` and `image_bytes` are current values, not counters, so they are not summed.
        let image_bytes = self.last.image_bytes.max(self.before.image_bytes);
        JobHere { running: self.last.running, image_bytes, ..all }
    }
}

fn sum(one: &JobHere, other: &JobHere) -> JobHere {
    JobHere {
        running: one.running.saturating_add(other.running),
        unrecorded: one.unrecorded.saturating_add(other.unrecorded),
        forked: one.forked.saturating_add(other.forked),
        local: one.local.saturating_add(other.local),
        remote: one.remote.saturating_add(other.remote),
        settled: one.settled.saturating_add(other.settled),
        wire_bytes: one.wire_bytes.saturating_add(other.wire_bytes),
        image_bytes: one.image_bytes.max(other.image_bytes),
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::cli::job::samples;
    use api::wire::JobOnNode;

    fn here(forked: u64, remote: u64, wire_bytes: u64) -> Option<JobHere> {
        Some(JobHere { forked, remote, wire_bytes, running: 1, image_bytes: 100, local: forked - remote, ..JobHere::default() })
    }

    fn answer(nodes: &[(u128, Option<JobHere>)]) -> JobAnswer {
        let on = |(id, here): &(u128, Option<JobHere>)| JobOnNode {
            node: NodeId::from_uuid(Uuid::from_u128(*id)),
            name: format!("node-{id}"),
            placed: 1,
            succeeded: 2,
            failed: 0,
            here: *here,
        };
        JobAnswer { nodes: nodes.iter().map(on).collect(), ..samples::job(10, 4, 0) }
    }

    #[test]
    fn silent_node_keeps_its_counters() {
        let mut tally = Tally::default();
        tally.take(&answer(&[(1, here(5, 0, 0)), (2, here(3, 3, 40))]), Duration::ZERO);
        tally.take(&answer(&[(1, here(6, 0, 0)), (2, None)]), Duration::from_secs(1));
        let all = tally.all();
        assert_eq!((all.forked, all.local, all.remote, all.wire_bytes, all.running), (9, 6, 3, 40, 2));
        assert_eq!(tally.whole_copies(), (1, 100));
        tally.take(&answer(&[(2, None)]), Duration::from_secs(2));
        assert_eq!(tally.all().forked, 9, "a node that is not listed keeps its counters too");
    }

    #[test]
    fn response_without_bytes_is_not_a_restart() {
        let mut tally = Tally::default();
        let busy = here(6, 6, 0).map(|here| JobHere { image_bytes: 0, ..here });
        for (second, said) in [(0, here(5, 5, 40)), (1, busy), (2, here(7, 7, 50))] {
            tally.take(&answer(&[(2, said)]), Duration::from_secs(second));
        }
        assert_eq!((tally.all().forked, tally.all().wire_bytes), (7, 50));
    }

    #[test]
    fn counters_accumulate_across_restarts() {
        let mut tally = Tally::default();
        for (second, forked) in [(0, 5), (1, 7), (2, 2), (3, 4), (4, 1)] {
            tally.take(&answer(&[(2, here(forked, forked, forked * 10))]), Duration::from_secs(second));
        }
        let all = tally.all();
        assert_eq!((all.forked, all.remote, all.wire_bytes), (7 + 4 + 1, 12, 120));
        assert_eq!((all.running, all.image_bytes), (1, 100), "gauges keep their last value");
    }

    #[test]
    fn fork_rate_uses_recent_samples() {
        let mut tally = Tally::default();
        assert_eq!(tally.forks_a_second(), 0);
        for (ms, forked) in [(0, 0), (500, 50), (1_000, 100)] {
            tally.take(&answer(&[(1, here(forked, 0, 0))]), Duration::from_millis(ms));
        }
        assert_eq!(tally.forks_a_second(), 100);
        for second in 2..10 {
            tally.take(&answer(&[(1, here(100, 0, 0))]), Duration::from_secs(second));
        }
        assert_eq!(tally.forks_a_second(), 0);
    }
}
