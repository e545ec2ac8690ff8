//! Finds the outputs of tasks that were killed because their job was cancelled or exceeded its deadline, by querying every
//! node. See [`crate::stopped`].

use std::collections::BTreeSet;
use std::time::Duration;

use control::State;
use control::state::{Job, JobId, Life};
use futures_util::future::join_all;
use membership::capacity::Phase;
use membership::peers;
use types::{Epoch, NodeId};

use super::{Results, omitted_tasks};
use crate::REQUEST_TIMEOUT;
use crate::outputs::{Attempt, OutputsResponse, Record};
use crate::stopped::COLLECT_TIMEOUT;

/// How long a request for results waits for nodes to store the outputs of stopped tasks. Clients give up after 30 s without a
/// response, so the wait must be shorter.
const STORED_TIMEOUT: Duration = COLLECT_TIMEOUT.saturating_add(Duration::from_secs(3));
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The records that were found for stopped tasks.
#[derive(Default)]
pub(super) struct Found {
    pub(super) records: Vec<(Attempt, Record)>,
    /// Tasks whose records did not fit into the nodes' responses.
    pub(super) left: Vec<u32>,
    /// Number of nodes that may have run one of the tasks, and did not respond.
    pub(super) absent: usize,
}

impl Results {
    /// Fetches the output records of stopped tasks, after waiting for the nodes to store them. A task that never started has no
    /// record.
    pub(super) async fn find_stopped(&self, state: &State, id: JobId, tasks: &[u32], with_files: bool) -> Found {
        let mut found = Found::default();
        let Some(epoch) = state.jobs.get(&id).filter(|_| !tasks.is_empty()).map(Job::stop_epoch) else { return found };
        let up: Vec<NodeId> = state.nodes.iter().filter(|(_, node)| node.life == Life::Up).map(|(node, _)| *node).collect();
        self.wait_until_stored(&up, id, epoch).await;
        let mut missing: BTreeSet<NodeId> = state.nodes.keys().copied().collect();
        let own: Vec<(NodeId, NodeId)> = up.iter().map(|node| (*node, *node)).collect();
        self.ask_for_stopped(&own, (id, epoch), tasks, with_files, &mut found).await;
        missing.retain(|node| !up.contains(node) || self.reader.is_silent(*node));
        // Records of nodes that are down or did not respond may have been copied to any other node, so ask every node that is
        // up. The records of a repaired node have its old ID.
        let absent = missing.iter().chain(state.replaced.keys());
        let copies: Vec<(NodeId, NodeId)> = absent.flat_map(|ran| up.iter().map(move |at| (*at, *ran))).collect();
        self.ask_for_stopped(&copies, (id, epoch), tasks, with_files, &mut found).await;
        // A node that has stopped in order has added its outputs to the catalog.
        missing.retain(|node| Phase::of(&state.nodes[node]) != Phase::Closed);
        found.absent = missing.len();
        found
    }

    /// For each pair of nodes, asks the first node for the records of tasks that ran on the second node.
    async fn ask_for_stopped(
        &self,
        pairs: &[(NodeId, NodeId)],
        (job, epoch): (JobId, Epoch),
        tasks: &[u32],
        with_files: bool,
        found: &mut Found,
    ) {
        let mut requests = Vec::new();
        for &(at, node) in pairs {
            let tries: Vec<Attempt> = tasks.iter().map(|task| Attempt { job, task: *task, epoch, node }).collect();
            requests.push(async move {
                let response: OutputsResponse = self.reader.at(at, &tries, with_files).await;
                (tries, response)
            });
        }
        for (tries, response) in join_all(requests).await {
            found.left.extend(omitted_tasks(&tries, &response));
            found.records.extend(response.records.into_iter().filter(|(of, _)| tries.contains(of)));
        }
    }

    /// Waits until the nodes have stored the outputs of all of the job's tasks. Skips the wait if the previous call was for the
    /// same job, since results are read in many batches.
    async fn wait_until_stored(&self, nodes: &[NodeId], job: JobId, epoch: Epoch) {
        if *self.awaited.lock() == Some((job, epoch)) {
            return;
        }
        let mut waits = Vec::new();
        for &node in nodes {
            waits.push(async move {
                while self.has_unrecorded(node, job).await {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            });
        }
        if tokio::time::timeout(STORED_TIMEOUT, join_all(waits)).await.is_err() {
            tracing::warn!(%job, "some nodes have not yet stored the outputs of a stopped job");
        }
        *self.awaited.lock() = Some((job, epoch));
    }

    async fn has_unrecorded(&self, node: NodeId, job: JobId) -> bool {
        let here = if node == self.member.node() {
            self.tasks.here(job)
        } else {
            // Do not wait for a node that does not respond. The later request for its records detects the failure.
            self.member.call(node, &peers::job_counters(job), REQUEST_TIMEOUT).await.ok().flatten()
        };
        here.is_some_and(|here| here.unrecorded > 0)
    }
}
