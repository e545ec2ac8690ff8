//! Finds task outputs on whichever node stores them.

mod reader;
mod stopped_tasks;

use std::collections::BTreeMap;
use std::sync::Arc;

use api::wire::{TaskResult, TaskRun};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use control::State;
use control::state::{Job, JobId, Life, Outcome, Output, OutputGroup, Task};
use membership::Membership;
use membership::placing::name_of;
use parking_lot::Mutex;
use types::{Epoch, NodeId, Reason};

use crate::backup::Outputs;
use crate::collect::lacks_files;
use crate::outputs::{Attempt, OutputsResponse, Record, Store};
use crate::payload::{OUTPUT_BYTES, Payload};
use crate::stopped;
use crate::tasks::Tasks;
pub use reader::OutputReader;

/// Maximum size of the outputs in one response, unless a single output is larger.
pub const ANSWER_BYTES: usize = 8 << 20;
/// Number of tasks whose outputs a backup requests at once.
const BATCH_TASKS: u32 = 1000;

/// Reads task outputs from this node or from other nodes.
#[derive(Clone)]
pub struct Results {
    reader: OutputReader,
    member: Arc<Membership>,
    tasks: Arc<Tasks>,
    /// The most recent cancelled or timed-out job for which this node waited until all nodes had stored its outputs. Later
    /// reads of that job's results skip the wait.
    awaited: Arc<Mutex<Option<(JobId, Epoch)>>>,
}

/// The outputs that were found for some tasks.
#[derive(Default)]
struct Found {
    records: BTreeMap<u32, Record>,
    /// Tasks whose outputs did not fit into the nodes' responses.
    left: Vec<u32>,
}

impl Results {
    /// Creates a reader for the outputs on this node and others.
    #[must_use]
    pub fn new(store: Arc<Store>, member: Arc<Membership>, tasks: Arc<Tasks>) -> Self {
        Self { reader: OutputReader::new(store, Arc::clone(&member)), member, tasks, awaited: Arc::default() }
    }

    /// Makes this reader leave what the tasks have printed and evaluated on the other nodes.
    pub(crate) fn set_minimal(&mut self, is_minimal: bool) {
        self.reader.is_minimal = is_minimal;
    }

    /// Returns the record of a task, with its files. `None` if no node that responds has it.
    pub async fn record(&self, state: &State, job: JobId, task: u32, output: Output) -> Option<Record> {
        self.find(state, job, &[(task, output)], true).await.records.remove(&task)
    }

    /// Like [`Self::record`], for a task that was killed because its job was cancelled or exceeded its deadline.
    pub async fn record_of_stopped(&self, state: &State, job: JobId, task: u32) -> Option<Record> {
        stopped::of(state, job, task)?;
        self.find_stopped(state, job, &[task], true).await.records.pop().map(|(_, record)| record)
    }

    /// Returns the records of some tasks, with their files, beginning with task `first`.
    pub(crate) async fn outputs_from(&self, state: &State, job: JobId, first: u32) -> Outputs {
        let Some(tasks) = state.jobs.get(&job).map(|job| &job.tasks) else {
            return Outputs { records: Vec::new(), next_task: u32::MAX, lost: 0 };
        };
        let range = first..first.saturating_add(BATCH_TASKS).min(tasks.count());
        let output = |task: u32| if let Task::Done { output, .. } = tasks.get(task)? { Some((task, output?)) } else { None };
        let wanted: Vec<(u32, Output)> = range.clone().filter_map(output).collect();
        let stopped_tasks: Vec<u32> = range.clone().filter(|task| stopped::of(state, job, *task).is_some()).collect();
        let mut found = self.find(state, job, &wanted, true).await;
        let stopped = self.find_stopped(state, job, &stopped_tasks, true).await;
        let next_task = found.left.iter().chain(&stopped.left).copied().min().unwrap_or(range.end).max(first + 1);
        let (mut records, mut lost) = (stopped.records, 0);
        // A stopped task without a record has not started, unless so many nodes are absent that they may have all copies.
        if stopped.absent >= control::catalog::COPIES {
            let lacks_record = |task: &&u32| **task < next_task && records.iter().all(|(of, _)| of.task != **task);
            lost = stopped_tasks.iter().filter(lacks_record).map(|_| 1).sum();
        }
        for (task, Output { epoch, node, .. }) in wanted.into_iter().filter(|(task, _)| *task < next_task) {
            match found.records.remove(&task) {
                Some(record) => records.push((Attempt { job, task, epoch, node }, record)),
                None => lost += 1,
            }
        }
        records.retain(|(of, _)| of.task < next_task);
        records.sort_by_key(|(of, _)| *of);
        records.dedup_by_key(|(of, _)| of.task);
        Outputs { records, next_task, lost }
    }

    /// Fetches the stored output records of the `wanted` tasks, as many as fit into one response from each node.
    async fn find(&self, state: &State, job: JobId, wanted: &[(u32, Output)], with_files: bool) -> Found {
        let mut found = Found::default();
        let mut left: Vec<(u32, Output)> = wanted.to_vec();
        // Each order is computed once: a node that fails to respond would change it, and the next one would be skipped.
        let mut orders = BTreeMap::<(OutputGroup, bool), Vec<NodeId>>::new();
        for turn in 0.. {
            let mut by_node: BTreeMap<NodeId, Vec<Attempt>> = BTreeMap::new();
            for (task, output) in &left {
                let of = Attempt { job, task: *task, epoch: output.epoch, node: output.node };
                let key = (OutputGroup::of(job, *output), stopped::is_stop_epoch(output.epoch));
                if let Some(at) = orders.entry(key).or_insert_with(|| self.sources(state, key)).get(turn) {
                    by_node.entry(*at).or_default().push(of);
                }
            }
            if by_node.is_empty() {
                break;
            }
            let requests = by_node.into_iter().map(|(node, tries)| async move {
                let response = self.reader.at(node, &tries, with_files).await;
                (tries, response)
            });
            for (tries, response) in futures_util::future::join_all(requests).await {
                found.left.extend(omitted_tasks(&tries, &response));
                let ours = response.records.into_iter().filter(|(of, _)| tries.contains(of));
                found.records.extend(ours.map(|(of, record)| (of.task, record)));
            }
            left.retain(|(task, _)| !found.records.contains_key(task) && !found.left.contains(task));
        }
        found
    }

    /// Returns the nodes to ask for a group of outputs: the reachable holders first, starting with the node that ran the tasks.
    fn sources(&self, state: &State, (group, is_stopped): (OutputGroup, bool)) -> Vec<NodeId> {
        let is_up = |node: &NodeId| state.nodes.get(node).is_some_and(|node| node.life == Life::Up);
        let mut nodes = state.output_holders(&group);
        // The output of a stopped task may have been recorded before its first copy was complete.
        if is_stopped && group.copy.is_none() {
            let others: Vec<NodeId> = state.nodes.keys().copied().filter(|node| is_up(node) && !nodes.contains(node)).collect();
            nodes.extend(others);
        }
        nodes.sort_by_key(|node| !is_up(node) || self.reader.is_silent(*node));
        nodes
    }

    /// Returns the results of these tasks in API form, and the tasks that are left for the next call. Skips tasks that have not
    /// ended.
    pub async fn of(
        &self,
        state: &State,
        id: JobId,
        job: &Job,
        tasks: &[u32],
        payload: Option<&Payload>,
    ) -> (Vec<TaskResult>, Vec<u32>) {
        let ended: Vec<(u32, Outcome, Option<Output>)> = tasks
            .iter()
            .filter_map(|task| match job.tasks.get(*task)? {
                Task::Done { outcome, output } => Some((*task, outcome, output)),
                Task::Waiting { .. } | Task::Placed { .. } => None,
            })
            .collect();
        let wanted: Vec<(u32, Output)> = ended.iter().filter_map(|(task, _, output)| Some((*task, (*output)?))).collect();
        let Found { mut records, mut left } = self.find(state, id, &wanted, false).await;
        let stopped_tasks: Vec<u32> = tasks.iter().copied().filter(|task| stopped::of(state, id, *task).is_some()).collect();
        let found = self.find_stopped(state, id, &stopped_tasks, false).await;
        left.extend(found.left);
        let mut ran_on: BTreeMap<u32, NodeId> = BTreeMap::new();
        for (of, record) in found.records {
            ran_on.insert(of.task, of.node);
            records.insert(of.task, record);
        }
        // Results are returned in task order, so leave the first omitted task and all later tasks for the next call.
        let first = left.into_iter().min().unwrap_or(u32::MAX);
        let left: Vec<u32> = ended.iter().map(|(task, ..)| *task).filter(|task| *task >= first).collect();
        let response = ended.into_iter().filter(|(task, ..)| *task < first);
        let results = response.map(|(task, outcome, output)| {
            let input = payload.and_then(|payload| payload.inputs.of(task)).map(str::to_owned);
            let record = records.remove(&task);
            let is_output_lost = output.is_some() && record.is_none();
            let node = output.map(|output| output.node).or(ran_on.get(&task).copied());
            let node = node.map(|node| name_of(state, node)).unwrap_or_default();
            let mut result = TaskResult { is_output_lost, ..result(task, outcome, input, record, node) };
            if result.run.is_none() {
                result.detail = without_record(outcome, stopped::of(state, id, task), found.absent == 0);
            }

            if let Some(volume) = payload.and_then(Payload::written_volume).filter(|_| outcome.is_retryable()) {
                let note = format!("the task is not retried, because it may have written to volume {volume}");
                result.detail = Some(result.detail.take().into_iter().chain([note]).collect::<Vec<_>>().join("; "));
            }

            let has_own_limit = payload.is_some_and(|payload| payload.output_limit != OUTPUT_BYTES);
            result.is_cut_requested = has_own_limit && result.cut_bytes > 0;
            result
        });
        (results.collect(), left)
    }
}

/// Returns the tasks whose records did not fit into a node's response. `tries` lists the requested attempts, in order. If the
/// response is truncated, the node may still have the attempts that follow its last record.
pub(crate) fn omitted_tasks<'a>(tries: &'a [Attempt], response: &OutputsResponse) -> impl Iterator<Item = u32> + use<'a> {
    let last = response.records.last().filter(|_| response.is_cut).map(|(of, _)| *of);
    let from = last.and_then(|last| tries.iter().position(|of| *of == last)).map_or(tries.len(), |last| last + 1);
    tries[from..].iter().map(|of| of.task)
}

/// Explains why a task with this outcome has neither output nor files. `is_complete` is whether all nodes responded.
fn without_record(outcome: Outcome, stop: Option<stopped::Stop>, is_complete: bool) -> Option<String> {
    match (stop, outcome) {
        (Some(stop), _) if is_complete => Some(format!("{}; no node has output or files of this task", stop.cause())),
        (Some(stop), _) => Some(format!("{}; an unreachable node may have output and files of this task", stop.cause())),
        (None, Outcome::Failed(Reason::NodeLost)) => Some("its node was lost, with the task's output and files".to_owned()),
        (None, Outcome::Failed(Reason::OutputLost)) => Some("its output and files could not be stored".to_owned()),
        (None, Outcome::Failed(Reason::PageSourceLost)) => Some("no node could supply its template's memory".to_owned()),
        (None, Outcome::Failed(_)) if !is_complete => Some("an unreachable node may have the cause, and its output".to_owned()),
        (None, _) => None,
    }
}

/// Builds the result of a task in API form.
fn result(task: u32, outcome: Outcome, input: Option<String>, record: Option<Record>, node: String) -> TaskResult {
    let (status, reason) = match outcome {
        Outcome::Exited(status) => (Some(status), None),
        Outcome::Failed(reason) => (None, Some(reason.code().to_owned())),
    };
    let mut result = TaskResult { task, input, is_success: status == Some(0), status, reason, ..TaskResult::default() };
    let Some(record) = record else { return result };
    (result.stdout, result.stdout_base64) = text(record.printed.stdout);
    (result.stderr, result.stderr_base64) = text(record.printed.stderr);
    result.lacks_files = record.detail.as_deref().is_some_and(lacks_files);
    result.detail = record.detail;
    result.value = record.value;
    result.cut_bytes = record.printed.cut_bytes;
    result.files_bytes = record.files_bytes;
    result.run = Some(TaskRun {
        attempt: record.attempt,
        node,
        machine: record.machine,
        from: record.from,
        first_us: record.first_us,
        ready_us: record.ready_us,
        done_us: record.done_us,
        began_ms: record.began_ms,
    });
    result
}

/// Returns the bytes as text, or as base64 if they are not UTF-8, or neither if they are empty.
fn text(bytes: Vec<u8>) -> (Option<String>, Option<String>) {
    match String::from_utf8(bytes) {
        Ok(text) if text.is_empty() => (None, None),
        Ok(text) => (Some(text), None),
        Err(error) => (None, Some(BASE64_STANDARD.encode(error.as_bytes()))),
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn truncated_response_leaves_the_later_tasks() {
        let of = |task| Attempt { job: JobId(Uuid::nil()), task, epoch: types::Epoch(1), node: NodeId::from_uuid(Uuid::nil()) };
        let tries = [7, 8, 9, 1, 2].map(of);
        let response = |tasks: &[u32], is_cut| {
            let record = || Record::ended(Outcome::Exited(0), None, 0, 0);
            OutputsResponse { records: tasks.iter().map(|task| (of(*task), record())).collect(), is_cut }
        };
        let left = |response| omitted_tasks(&tries, &response).collect::<Vec<_>>();
        assert_eq!(left(response(&[7, 8], true)), [9, 1, 2]);
        assert_eq!(left(response(&[7, 8, 9, 1], true)), [2]);
        assert_eq!(left(response(&[7, 9, 2], false)), [0; 0]);
        assert_eq!(left(response(&[], false)), [0; 0]);
    }
}
