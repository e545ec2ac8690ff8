//! Reads stored outputs from one node, and copies them to this one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use control::state::{OutputGroup, Task};
use membership::peers::CallError;
use membership::{ClusterError, Membership, OperationError};
use parking_lot::Mutex;
use tokio::time::Instant;
use types::NodeId;

use super::ANSWER_BYTES;
use crate::REQUEST_TIMEOUT;
use crate::calls::{self, OutputsRequest};
use crate::error::JobError;
use crate::outputs::{Attempt, OutputsResponse, Store, blocking};
use crate::payload::OUTPUT_BYTES_MAX;

/// Backoff before a node that did not respond is asked for outputs again.
const UNRESPONSIVE_BACKOFF: Duration = Duration::from_secs(10);
/// Timeout for a request for outputs. Allows an extra second per MiB of [`ANSWER_BYTES`], since links can be slow.
const OUTPUTS_TIMEOUT: Duration = REQUEST_TIMEOUT.saturating_add(Duration::from_secs(ANSWER_BYTES as u64 >> 20));
/// Timeout for a request for an output with its files, which may exceed [`ANSWER_BYTES`].
const FILES_TIMEOUT: Duration = REQUEST_TIMEOUT.saturating_add(Duration::from_secs((2 * OUTPUT_BYTES_MAX) >> 20));
/// Number of outputs that one request for copies names.
const COPY_BATCH: usize = 1000;

/// Reads outputs from this node or another.
#[derive(Clone)]
pub struct OutputReader {
    store: Arc<Store>,
    member: Arc<Membership>,
    /// Nodes that did not respond, and when. They are skipped for [`UNRESPONSIVE_BACKOFF`].
    silent: Arc<Mutex<BTreeMap<NodeId, Instant>>>,
    /// Whether other nodes may leave out what the tasks have printed and evaluated.
    pub(super) is_minimal: bool,
}

impl OutputReader {
    /// Creates a reader for which no node has failed to respond yet.
    pub fn new(store: Arc<Store>, member: Arc<Membership>) -> Self {
        Self { store, member, silent: Arc::default(), is_minimal: false }
    }

    /// Reads the records of these attempts from a node, in order. Empty if the node does not respond.
    pub(super) async fn at(&self, node: NodeId, tries: &[Attempt], with_files: bool) -> OutputsResponse {
        let nothing = || OutputsResponse { records: Vec::new(), is_cut: false };
        if node == self.member.node() {
            let (store, asked) = (Arc::clone(&self.store), tries.to_vec());
            let read = blocking(move || store.get(&asked, with_files, ANSWER_BYTES)).await;
            return read.inspect_err(|error| tracing::error!(%error, "cannot read task outputs")).unwrap_or_else(|_| nothing());
        }
        if self.is_silent(node) {
            return nothing();
        }
        let call = calls::read_outputs(&OutputsRequest { tries: tries.to_vec(), with_files }, self.is_minimal);
        match self.member.call(node, &call, if with_files { FILES_TIMEOUT } else { OUTPUTS_TIMEOUT }).await {
            Ok(response) => return response,
            Err(CallError::Cluster(error @ (ClusterError::NodeUnreachable { .. } | ClusterError::NoAnswer { .. }))) => {
                tracing::debug!(%error, "cannot request task outputs from another node");
            }
            Err(error) => tracing::warn!(%node, %error, "cannot read task outputs from another node"),
        }
        self.silent.lock().insert(node, Instant::now());
        nothing()
    }

    pub(super) fn is_silent(&self, node: NodeId) -> bool {
        let silent = self.silent.lock();
        silent.get(&node).is_some_and(|since| since.elapsed() < UNRESPONSIVE_BACKOFF)
    }

    /// Copies all outputs of a group, with their files, from its other holders to this node.
    pub async fn copy_group(&self, group: OutputGroup) -> Result<(), OperationError> {
        let state = self.member.consensus.stale();
        let mut attempts = Vec::new();
        for (tasks, task) in state.jobs.get(&group.job).into_iter().flat_map(|job| job.tasks.iter()) {
            if let Task::Done { output: Some(output), .. } = task
                && OutputGroup::of(group.job, output) == group
            {
                attempts.extend(tasks.map(|task| Attempt { job: group.job, task, epoch: output.epoch, node: output.node }));
            }
        }
        let own = self.member.node();
        let others = self.member.others();
        // This node comes first: it may have most of a group that has grown since its last copy.
        let mut holders = vec![own];
        holders.extend(state.output_holders(&group).into_iter().filter(|node| others.contains(node)));
        drop(state);
        for batch in attempts.chunks(COPY_BATCH) {
            let mut missing = batch.to_vec();
            for holder in &holders {
                while !missing.is_empty() {
                    let mut records = self.at(*holder, &missing, true).await.records;
                    records.retain(|(of, _)| missing.contains(of));
                    if records.is_empty() {
                        break;
                    }
                    missing.retain(|of| records.iter().all(|(found, _)| found != of));
                    if *holder != own {
                        let store = Arc::clone(&self.store);
                        blocking(move || store.put(&records)).await?;
                    }
                }
            }
            if let Some(lost) = missing.first() {
                return Err(JobError::OutputLost { job: group.job.to_string(), task: lost.task }.into());
            }
        }
        Ok(())
    }
}
