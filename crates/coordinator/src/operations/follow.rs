//! Following a job while it runs: its progress, and its results as tasks end.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::Caller;
use api::wire::{JobAnswer, ResultsQuery, TaskCounts, TaskResult};
use control::state::{Job, JobId, State, Task};

use super::jobs::{counts, find};
use super::{OperationError, Operations};
use crate::error::ClusterError;
use crate::jobs::payload::Payload;
use crate::member::Membership;

/// How many results are looked up at once.
const PIECE: usize = 256;
/// How long to wait for a change of the state before looking again.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// How long this node's own state is trusted while a job is followed; then a majority has to confirm it.
const KNOWN_FOR: Duration = Duration::from_secs(10);
/// How long results wait for the tasks' inputs, which may be on another node. The client waits longer than this for results.
const INPUTS_WITHIN: Duration = Duration::from_secs(10);
/// How many times, for all results of a job together, outputs that no node had are looked for again. In all that takes longer
/// than a node counts as silent.
const LOST_TRIES: u32 = 30;
const LOST_TRY_EVERY: Duration = Duration::from_millis(500);
/// The least and the most time between two reports of progress.
const PROGRESS_AT_MOST_EVERY: Duration = Duration::from_millis(250);
const PROGRESS_EVERY: Duration = Duration::from_secs(2);

impl Operations {
    /// Results of a caller's job, in the order of tasks; with `follow` as tasks end, until all have.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn results(&self, caller: &Caller, given: &str, query: ResultsQuery) -> Result<Results, OperationError> {
        let member = Arc::clone(self.member()?);
        let state = member.read().await?;
        let id = find(&state, caller, given)?;
        let job = &state.jobs[&id];
        let payload = tokio::time::timeout(INPUTS_WITHIN, self.jobs()?.payloads.of(&job.spec)).await;
        let payload = payload.map_err(|late| late.to_string()).and_then(|payload| payload.map_err(|error| error.to_string()));
        let payload = payload.inspect_err(|error| tracing::warn!(job = %id, error, "results come without inputs")).ok();
        Ok(Results {
            operations: self.clone(),
            id,
            payload,
            told: vec![false; job.spec.count as usize],
            from: query.from,
            follows: query.follow,
            next: VecDeque::new(),
            lost_tries: 0,
            known: Known::now(member),
        })
    }

    /// The progress of a caller's job.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn progress(&self, caller: &Caller, given: &str) -> Result<Progress, OperationError> {
        let member = Arc::clone(self.member()?);
        let id = find(&*member.read().await?, caller, given)?;
        Ok(Progress { operations: self.clone(), id, last: None, is_over: false, known: Known::now(member) })
    }
}

/// When a majority last confirmed this node's state.
struct Known {
    member: Arc<Membership>,
    at: Instant,
}

impl Known {
    fn now(member: Arc<Membership>) -> Self {
        Self { member, at: Instant::now() }
    }

    async fn renew(&mut self) -> Result<(), ClusterError> {
        if self.at.elapsed() > KNOWN_FOR {
            self.member.read().await?;
            self.at = Instant::now();
        }
        Ok(())
    }
}

/// The results of a job, piece by piece.
pub struct Results {
    operations: Operations,
    id: JobId,
    payload: Option<Arc<Payload>>,
    /// For each task, whether its result was returned.
    told: Vec<bool>,
    from: u32,
    follows: bool,
    /// Tasks that have ended, but whose results were not returned yet.
    next: VecDeque<u32>,
    /// How often outputs that no node had were asked for again.
    lost_tries: u32,
    known: Known,
}

impl Results {
    /// The next results; `None` if there are no more.
    ///
    /// # Errors
    /// [`OperationError`] if the job was forgotten, or there is no quorum: the results are incomplete.
    pub async fn next(&mut self) -> Result<Option<Vec<TaskResult>>, OperationError> {
        let results = self.operations.jobs()?.results.clone();
        loop {
            // Read anew for each piece: the client may take its time, and the state changes meanwhile.
            let state = self.known.member.consensus.stale();
            // A job that was submitted again under the same key may be another one.
            let job = state.jobs.get(&self.id).filter(|job| job.spec.count as usize == self.told.len());
            let job = job.ok_or_else(|| ClusterError::UnknownJob(self.id.to_string()))?;
            if self.next.is_empty() {
                self.gather(job);
            }
            let mut tasks: Vec<u32> = self.next.iter().take(PIECE).copied().collect();
            tasks.sort_unstable();
            if !tasks.is_empty() {
                let (told, left) = results.of(&state, self.id, job, &tasks, self.payload.as_deref()).await;
                // The node that has an output may be away for a moment.
                if told.iter().any(|result| result.is_output_lost) && self.lost_tries < LOST_TRIES {
                    self.lost_tries += 1;
                    tokio::time::sleep(LOST_TRY_EVERY).await;
                    continue;
                }
                self.next.drain(..tasks.len());
                left.iter().rev().for_each(|task| self.next.push_front(*task));
                told.iter().for_each(|result| self.told[result.task as usize] = true);
                return Ok(Some(told));
            }
            if !self.follows || job.ended.is_some() {
                return Ok(None);
            }
            drop(state);
            let _ = tokio::time::timeout(LOOK_EVERY, self.known.member.consensus.changed()).await;
            self.known.renew().await?;
        }
    }

    /// Collects the tasks that have ended since.
    fn gather(&mut self, job: &Job) {
        for (range, task) in job.tasks.iter() {
            if matches!(task, Task::Done { .. }) {
                let new = (range.start.max(self.from)..range.end).filter(|task| !self.told[*task as usize]);
                self.next.extend(new);
            }
        }
    }
}

/// The progress of a job, report by report.
pub struct Progress {
    operations: Operations,
    id: JobId,
    last: Option<TaskCounts>,
    is_over: bool,
    known: Known,
}

impl Progress {
    /// The job at once, then on each change and at least every two seconds, and a last time when all of its tasks have ended.
    /// `None` after that, or if the job was forgotten or there is no quorum.
    pub async fn next(&mut self) -> Option<JobAnswer> {
        if self.is_over {
            return None;
        }
        if self.last.is_some() {
            tokio::time::sleep(PROGRESS_AT_MOST_EVERY).await;
            let changes = async {
                while !self.has_changed(&self.known.member.consensus.stale()) {
                    self.known.member.consensus.changed().await;
                }
            };
            let _ = tokio::time::timeout(PROGRESS_EVERY, changes).await;
        }
        self.known.renew().await.ok()?;
        let state = self.known.member.consensus.stale();
        let job = state.jobs.get(&self.id)?;
        (self.last, self.is_over) = (Some(counts(job)), job.ended.is_some());
        self.operations.job(&state, self.id).await.ok()
    }

    fn has_changed(&self, state: &State) -> bool {
        let job = state.jobs.get(&self.id);
        job.map(counts) != self.last || job.is_some_and(|job| job.ended.is_some())
    }
}
