//! Streams of a running job's progress, and of its task results as the tasks end.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use api::Caller;
use api::wire::{JobAnswer, ResultsQuery, TaskCounts, TaskResult};
use control::state::{Job, JobId, State, Task};
use membership::{ClusterError, Membership, OperationError};
use tokio::time::Instant;

use crate::error::JobError;
use crate::payload::Payload;
use crate::service::{Jobs, counts, find};

/// How many results are looked up at once.
const BATCH: usize = 256;
/// How long to wait for a state change before checking again.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a stream relies on the local replica of the cluster's state before a linearizable read must confirm that the
/// replica is current.
const STALENESS_MAX: Duration = Duration::from_secs(10);
/// Timeout for fetching the tasks' inputs, which are included in results and may be on another node. It is shorter than the
/// client's timeout.
const INPUTS_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of times that fetching is retried when no node has a task's output, counted across all results of a job. Together the
/// retries last longer than the period for which an unresponsive node is skipped.
const LOST_TRIES: u32 = 30;
const LOST_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum and maximum interval between progress reports.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL_MAX: Duration = Duration::from_secs(2);

impl Jobs {
    /// Streams the results of a caller's job in task order. With `follow`, streams them as tasks end, until all have.
    ///
    /// # Errors
    /// Fails if the job is not found, or without a quorum.
    pub async fn results(
        self: &Arc<Self>,
        caller: &Caller,
        given: &str,
        query: ResultsQuery,
    ) -> Result<Results, OperationError> {
        let member = Arc::clone(self.local.member()?);
        let state = member.read().await?;
        let id = find(&state, caller, given)?;
        let job = &state.jobs[&id];
        let payload = tokio::time::timeout(INPUTS_TIMEOUT, self.runner()?.payloads.of(&job.spec)).await;
        let payload = payload.map_err(|late| late.to_string()).and_then(|payload| payload.map_err(|error| error.to_string()));
        let payload = payload
            .inspect_err(
                |error| tracing::warn!(job = %id, error, "cannot get the job's payload: results will lack their inputs"),
            )
            .ok();
        Ok(Results {
            jobs: Arc::clone(self),
            id,
            payload,
            returned: vec![false; job.spec.count as usize],
            from: query.from,
            follows: query.follow,
            is_minimal: false,
            next: VecDeque::new(),
            lost_tries: 0,
            freshness: Freshness::now(member),
        })
    }

    /// Streams the progress of a caller's job.
    ///
    /// # Errors
    /// Fails if the job is not found, or without a quorum.
    pub async fn progress(self: &Arc<Self>, caller: &Caller, given: &str) -> Result<Progress, OperationError> {
        let member = Arc::clone(self.local.member()?);
        let id = find(&*member.read().await?, caller, given)?;
        Ok(Progress { jobs: Arc::clone(self), id, last: None, is_over: false, freshness: Freshness::now(member) })
    }
}

/// Time of the last linearizable read, which confirmed that the local replica is current.
struct Freshness {
    member: Arc<Membership>,
    at: Instant,
}

impl Freshness {
    fn now(member: Arc<Membership>) -> Self {
        Self { member, at: Instant::now() }
    }

    async fn renew(&mut self) -> Result<(), ClusterError> {
        if self.at.elapsed() > STALENESS_MAX {
            self.member.read().await?;
            self.at = Instant::now();
        }
        Ok(())
    }
}

/// Stream of a job's results, in batches.
pub struct Results {
    jobs: Arc<Jobs>,
    id: JobId,
    payload: Option<Arc<Payload>>,
    /// For each task, whether its result was returned.
    returned: Vec<bool>,
    from: u32,
    follows: bool,
    is_minimal: bool,
    /// Tasks that have ended, but whose results were not returned yet.
    next: VecDeque<u32>,
    /// Number of retries so far for outputs that no node had.
    lost_tries: u32,
    freshness: Freshness,
}

impl Results {
    /// Leaves the tasks' inputs, output and values out of the results. They still say whether the output is complete.
    pub fn set_minimal(&mut self, is_minimal: bool) {
        self.is_minimal = is_minimal;
    }

    /// Returns the next batch of results, or `None` if there are no more.
    ///
    /// # Errors
    /// Fails if the job was removed, or without a quorum. The results are then incomplete.
    pub async fn next(&mut self) -> Result<Option<Vec<TaskResult>>, OperationError> {
        let mut results = self.jobs.runner()?.results.clone();
        results.set_minimal(self.is_minimal);

        let mut changes = self.freshness.member.consensus.changes();
        loop {
            // Read the state again for each batch: the client may be slow, and the state changes meanwhile.
            let state = self.freshness.member.consensus.stale();
            // If the job was removed and resubmitted, the same ID may now name a job with a different task count. Treat that as
            // unknown.
            let job = state.jobs.get(&self.id).filter(|job| job.spec.count as usize == self.returned.len());
            let job = job.ok_or_else(|| JobError::UnknownJob(self.id.to_string()))?;
            if self.next.is_empty() {
                self.gather(job);
            }
            let mut tasks: Vec<u32> = self.next.iter().take(BATCH).copied().collect();
            tasks.sort_unstable();
            if !tasks.is_empty() {
                let (returned, left) = results.of(&state, self.id, job, &tasks, self.payload.as_deref()).await;
                // Retry before reporting an output as lost: the node that has it may be only briefly unreachable.
                if returned.iter().any(|result| result.is_output_lost) && self.lost_tries < LOST_TRIES {
                    self.lost_tries += 1;
                    tokio::time::sleep(LOST_RETRY_INTERVAL).await;
                    continue;
                }
                self.next.drain(..tasks.len());
                left.iter().rev().for_each(|task| self.next.push_front(*task));
                returned.iter().for_each(|result| self.returned[result.task as usize] = true);
                return Ok(Some(if self.is_minimal { returned.into_iter().map(minimal).collect() } else { returned }));
            }
            if !self.follows || job.ended.is_some() {
                return Ok(None);
            }
            drop(state);
            let _ = tokio::time::timeout(POLL_INTERVAL, changes.next()).await;
            self.freshness.renew().await?;
        }
    }

    /// Queues the finished tasks whose results have not been returned.
    fn gather(&mut self, job: &Job) {
        for (range, task) in job.tasks.iter() {
            if matches!(task, Task::Done { .. }) {
                let new = (range.start.max(self.from)..range.end).filter(|task| !self.returned[*task as usize]);
                self.next.extend(new);
            }
        }
    }
}

fn minimal(result: TaskResult) -> TaskResult {
    TaskResult { input: None, stdout: None, stdout_base64: None, stderr: None, stderr_base64: None, value: None, ..result }
}

/// Stream of a job's progress reports.
pub struct Progress {
    jobs: Arc<Jobs>,
    id: JobId,
    last: Option<TaskCounts>,
    is_over: bool,
    freshness: Freshness,
}

impl Progress {
    /// Returns the job's status: at once, then on each change and at least every two seconds, and a last time when all tasks
    /// have ended. Returns `None` after that, if the job was removed, or without a quorum.
    pub async fn next(&mut self) -> Option<JobAnswer> {
        if self.is_over {
            return None;
        }
        if self.last.is_some() {
            tokio::time::sleep(PROGRESS_INTERVAL_MIN).await;
            let mut changes = self.freshness.member.consensus.changes();
            let progress = async {
                while !self.has_changed(&self.freshness.member.consensus.stale()) {
                    changes.next().await;
                }
            };
            let _ = tokio::time::timeout(PROGRESS_INTERVAL_MAX, progress).await;
        }
        self.freshness.renew().await.ok()?;
        let state = self.freshness.member.consensus.stale();
        let job = state.jobs.get(&self.id)?;
        (self.last, self.is_over) = (Some(counts(job)), job.ended.is_some());
        self.jobs.job(&state, self.id).await.ok()
    }

    fn has_changed(&self, state: &State) -> bool {
        let job = state.jobs.get(&self.id);
        job.map(counts) != self.last || job.is_some_and(|job| job.ended.is_some())
    }
}
