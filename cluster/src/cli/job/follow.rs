//! Submits and follows a job, retrying when connections break or nodes fail.
//!
//! ```text
//!  submit ──▶ accepted ──┬──▶ results: one line per task. After a break, resume at the first missing task and skip duplicates
//!   ▲  │                 └──▶ events: progress, at least every few seconds
//!   └──┘ connection lost, no quorum or busy: retry with the same key
//! ```

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use serde::{Deserialize, Deserializer};
use tokio::time::{Instant, sleep, timeout};
use types::Backoff;
use types::profile::AVX_HINT;
use uuid::Uuid;

use super::error::JobError;
use super::limits::{REQUEST_MAX, TASKS_MAX};
use super::stream::{Events, Lines, Seen};
use crate::cli::error::CliError;
use api::ErrorCode;
use api::client::{BodyStream, Client, ClientError, Parsed};
use api::wire::{JobAnswer, JobRequest, ResultsQuery};

/// Timeouts for requests about a job.
#[derive(Clone, Copy, Debug)]
pub(in crate::cli) struct Timeouts {
    /// Time for which a failing submission is retried.
    pub(super) submit: Duration,
    /// Time for which failing requests are retried while following the job.
    pub(super) follow: Duration,
    /// How long expected data may fail to arrive before the connection is considered dead.
    pub(super) silence: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self { submit: Duration::from_secs(30), follow: Duration::from_secs(60), silence: Duration::from_secs(30) }
    }
}

/// First delay between retries. It doubles with each retry, up to the maximum below.
const RETRY_DELAY: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);

/// Submits a job, retrying with the same key after transient errors.
pub(in crate::cli) async fn submit(
    client: &Client,
    request: &JobRequest,
    timeouts: Timeouts,
) -> Result<Parsed<JobAnswer>, CliError> {
    let bytes = serde_json::to_vec(request).expect("requests serialize to JSON").len();
    if bytes > REQUEST_MAX {
        return Err(JobError::RequestTooLarge { bytes: bytes as u64 }.into());
    }
    // Extend the timeout by one second per MiB of request size, for slow links.
    let limit = timeouts.silence + Duration::from_secs(bytes as u64 >> 20);
    let mut retries = Retries::new(timeouts.submit);
    let (mut is_reached, mut is_unknown) = (false, false);
    loop {
        let error = match timeout(limit, client.submit_job(request)).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(error)) => error,
            Err(_) => ClientError::Late { within: limit },
        };
        let is_no_node = matches!(error, ClientError::NoNode { .. } | ClientError::NoCluster { .. });
        // Do not retry a permanent error. Nor retry a connection failure if no attempt has ever reached a node.
        if !is_transient(&error) || (is_no_node && !is_reached) {
            return Err(error.into());
        }
        is_reached = true;
        is_unknown |= match &error {
            ClientError::Refused { body, .. } => body.is_one_of(&[ErrorCode::OutcomeUnknown, ErrorCode::NoAnswer]),
            _ => !is_no_node,
        };
        if !retries.pause().await {
            return Err(match request.key.clone().filter(|_| is_unknown) {
                Some(key) => JobError::Unknown { key, timeout: timeouts.submit, source: error }.into(),
                None => error.into(),
            });
        }
    }
}

/// Repeats a request while its tenant's request rate refuses it.
pub(super) async fn within_rate<T>(request: impl AsyncFn() -> Result<T, ClientError>) -> Result<T, ClientError> {
    let mut retries = Retries::new(Timeouts::default().follow);
    loop {
        match request().await {
            Err(ClientError::Refused { body, .. }) if body.is_one_of(&[ErrorCode::QuotaExceeded]) && retries.pause().await => {}
            response => return response,
        }
    }
}

/// Returns whether an error is transient, so that a retry may succeed.
fn is_transient(error: &ClientError) -> bool {
    const CODES: [ErrorCode; 7] = [
        // Only the request rate applies to the routes of jobs.
        ErrorCode::QuotaExceeded,
        ErrorCode::NoQuorum,
        ErrorCode::OutcomeUnknown,
        ErrorCode::NoAnswer,
        ErrorCode::Busy,
        ErrorCode::Stopping,
        ErrorCode::Unreachable,
    ];
    match error {
        ClientError::Lost(_) | ClientError::Late { .. } | ClientError::NoNode { .. } | ClientError::NoCluster { .. } => true,
        ClientError::Refused { body, .. } => body.is_one_of(&CODES),
        ClientError::Request | ClientError::Parsed { .. } | ClientError::UnknownId { .. } | ClientError::AmbiguousId { .. } => {
            false
        }
    }
}

/// Retries until a timeout, which each successful response starts again.
struct Retries {
    limit: Duration,
    since: Option<Instant>,
    backoff: Backoff,
}

impl Retries {
    fn new(limit: Duration) -> Self {
        Self { limit, since: None, backoff: Backoff::new(RETRY_DELAY, RETRY_DELAY_MAX).with_jitter(fastrand::u64(..)) }
    }

    /// Resets the backoff after a successful response.
    fn reset(&mut self) {
        self.since = None;
        self.backoff.reset();
    }

    /// Waits before the next retry. Returns `false` once the timeout has expired.
    async fn pause(&mut self) -> bool {
        let since = *self.since.get_or_insert_with(Instant::now);
        if since.elapsed() >= self.limit {
            return false;
        }
        sleep(self.backoff.next_delay()).await;
        true
    }
}

/// Reads the results, events and files of one job.
pub(super) struct Follower<'a> {
    client: &'a Client,
    job: Uuid,
    timeouts: Timeouts,
    /// Number of finished tasks, according to the latest event.
    ended: AtomicU32,
    /// Whether results are needed only for their [`ResultHeader`].
    is_minimal: bool,
}

/// The fields of a result that the command line needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct ResultHeader {
    /// The task's number.
    pub(super) task: u32,
    /// The size of the files that the task kept; 0 if there are none.
    #[serde(default)]
    pub(super) files_bytes: u64,
    /// Whether the task's output is unavailable because no reachable node has it.
    #[serde(default)]
    pub(super) is_output_lost: bool,
    /// Bytes of output and files that exceeded the job's limit.
    #[serde(default)]
    pub(super) cut_bytes: u64,
    /// Whether the job has set that limit itself.
    #[serde(default)]
    pub(super) is_cut_requested: bool,
    /// Whether a path that the job keeps was not collected.
    #[serde(default)]
    pub(super) lacks_files: bool,
    /// Whether the details say that the task's program may need AVX.
    #[serde(default, rename = "detail", deserialize_with = "has_avx_hint")]
    pub(super) needs_avx: bool,
}

fn has_avx_hint<'de, D: Deserializer<'de>>(detail: D) -> Result<bool, D::Error> {
    Ok(Option::<String>::deserialize(detail)?.is_some_and(|detail| detail.contains(AVX_HINT)))
}

impl<'a> Follower<'a> {
    pub(super) fn new(client: &'a Client, job: Uuid, timeouts: Timeouts) -> Self {
        Self { client, job, timeouts, ended: AtomicU32::new(0), is_minimal: false }
    }

    /// Leaves the tasks' output on the nodes.
    pub(super) fn minimal(self) -> Self {
        Self { is_minimal: true, ..self }
    }

    /// Passes each result to `take` exactly once, in order of arrival, as the node sent it but without the newline.
    pub(super) async fn results(
        &self,
        tasks: u32,
        mut take: impl FnMut(&[u8], ResultHeader) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        /// A finished job's missing results count as lost after this many streams in a row bring no new result.
        const EMPTY_MAX: u32 = 3;

        let mut seen = self.seen_none(tasks)?;
        let mut retries = Retries::new(self.timeouts.follow);
        let mut empty = 0;

        while let Some(first) = seen.first_missing() {
            let before = seen.count();
            match self.read_results(true, first, &mut seen, &mut retries, &mut take).await {
                Ok(()) => {
                    empty = if seen.count() == before { empty + 1 } else { 0 };
                    if empty >= EMPTY_MAX && self.fetch_job().await?.value.job.is_ended {
                        return Err(JobError::Missing { job: self.job, missing: tasks - seen.count() }.into());
                    }
                    if seen.first_missing().is_some() {
                        sleep(RETRY_DELAY).await;
                    }
                }
                Err(error) => self.retry_or_fail(error, &mut retries).await?,
            }
        }
        Ok(())
    }

    /// Runs `results` while it reads the job's progress events, whose count of finished tasks shows whether results are missing.
    pub(super) async fn with_events(&self, results: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
        let events = async {
            self.events(|_| {}).await?;
            std::future::pending().await
        };
        tokio::select! {
            results = results => results,
            failure = events => failure,
        }
    }

    /// Passes the results that are available now to `take`, in task order.
    pub(super) async fn results_so_far(
        &self,
        tasks: u32,
        mut take: impl FnMut(&[u8], ResultHeader) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let mut seen = self.seen_none(tasks)?;
        let mut retries = Retries::new(self.timeouts.follow);

        loop {
            let first = seen.first_missing().unwrap_or(0);
            match self.read_results(false, first, &mut seen, &mut retries, &mut take).await {
                Ok(()) => return Ok(()),
                Err(error) => self.retry_or_fail(error, &mut retries).await?,
            }
        }
    }

    /// Returns the result of a task that has finished, without its output.
    pub(super) async fn result_of(&self, task: u32) -> Result<ResultHeader, CliError> {
        let invalid = |why: String| CliError::from(JobError::InvalidResponse { job: self.job, why });
        let query = ResultsQuery { follow: false, from: task };
        let mut pieces = self.open(self.client.minimal_job_results(&self.job.to_string(), query)).await?;
        let mut lines = Lines::default();

        while let Some(piece) = timeout(self.timeouts.silence, pieces.next()).await.map_err(|_| self.timeout_error())?? {
            if let Some(line) = lines.take(&piece).map_err(|long| invalid(long.to_string()))?.first() {
                return serde_json::from_slice(line).map_err(|error| invalid(format!("a result: {error}")));
            }
        }
        Err(JobError::Missing { job: self.job, missing: 1 }.into())
    }

    fn seen_none(&self, tasks: u32) -> Result<Seen, JobError> {
        if tasks > TASKS_MAX {
            return Err(JobError::InvalidResponse { job: self.job, why: format!("{tasks} tasks") });
        }
        Ok(Seen::new(tasks))
    }

    /// Reads results from one connection.
    async fn read_results(
        &self,
        follow: bool,
        first: u32,
        seen: &mut Seen,
        retries: &mut Retries,
        take: &mut impl FnMut(&[u8], ResultHeader) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let invalid = |why: String| CliError::from(JobError::InvalidResponse { job: self.job, why });
        let mut count = seen.count();
        let mut each = |line: &[u8]| {
            let header: ResultHeader = serde_json::from_slice(line).map_err(|error| invalid(format!("a result: {error}")))?;
            match seen.see(header.task) {
                Some(true) => take(line, header).map(|()| seen.count()),
                Some(false) => Ok(seen.count()),
                None => Err(invalid(format!("a result of task {}, which does not exist", header.task))),
            }
        };

        let id = self.job.to_string();
        let query = ResultsQuery { follow, from: first };
        let mut pieces = if self.is_minimal {
            self.open(self.client.minimal_job_results(&id, query)).await?
        } else {
            self.open(self.client.job_results(&id, query)).await?
        };
        retries.reset();
        let mut lines = Lines::default();
        loop {
            // A running job may send nothing for hours. With `follow`, silence counts as a timeout only if some finished task's
            // result has not arrived yet.
            let piece = match timeout(self.timeouts.silence, pieces.next()).await {
                Ok(piece) => piece?,
                Err(_) if !follow || self.ended.load(Ordering::Relaxed) > count => return Err(self.timeout_error().into()),
                Err(_) => continue,
            };
            retries.reset();
            let whole = match &piece {
                Some(piece) => lines.take(piece),
                None => lines.rest(),
            };
            for line in whole.map_err(|long| invalid(long.to_string()))? {
                count = each(&line)?;
            }
            if piece.is_none() {
                return Ok(());
            }
        }
    }

    /// Shows the job's progress, until it has finished.
    pub(super) async fn events(&self, mut show: impl FnMut(&JobAnswer)) -> Result<(), CliError> {
        let mut retries = Retries::new(self.timeouts.follow);
        loop {
            match self.read_events(&mut retries, &mut show).await {
                Ok(true) => return Ok(()),
                Ok(false) => sleep(RETRY_DELAY).await,
                Err(error) => self.retry_or_fail(error, &mut retries).await?,
            }
        }
    }

    /// Reads events from one connection. Returns whether the last event reported that the job has finished.
    async fn read_events(&self, retries: &mut Retries, show: &mut impl FnMut(&JobAnswer)) -> Result<bool, CliError> {
        let invalid = |why: String| CliError::from(JobError::InvalidResponse { job: self.job, why });
        let mut pieces = self.open(self.client.job_events(&self.job.to_string())).await?;
        retries.reset();
        let mut events = Events::default();
        loop {
            let piece = timeout(self.timeouts.silence, pieces.next()).await.map_err(|_| self.timeout_error())??;
            let Some(piece) = piece else { return Ok(false) };
            retries.reset();
            for event in events.take(&piece).map_err(|long| invalid(long.to_string()))? {
                if !matches!(event.name.as_str(), "progress" | "end") {
                    continue;
                }
                let answer: JobAnswer =
                    serde_json::from_slice(&event.data).map_err(|error| invalid(format!("an event: {error}")))?;
                let counts = answer.job.counts;
                self.ended.store(counts.succeeded.saturating_add(counts.failed), Ordering::Relaxed);
                show(&answer);
                if event.name == "end" {
                    return Ok(true);
                }
            }
        }
    }

    /// Fetches the current state of the job.
    pub(super) async fn fetch_job(&self) -> Result<Parsed<JobAnswer>, CliError> {
        let mut retries = Retries::new(self.timeouts.follow);
        let id = self.job.to_string();
        loop {
            match timeout(self.timeouts.silence, self.client.job(&id)).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(error)) => self.retry_or_fail(error.into(), &mut retries).await?,
                Err(_) => self.retry_or_fail(self.timeout_error().into(), &mut retries).await?,
            }
        }
    }

    /// Returns the job once it has finished. All results may arrive before the cluster marks the job as finished.
    pub(super) async fn ended(&self) -> Result<Parsed<JobAnswer>, CliError> {
        let mut waiting = Retries::new(self.timeouts.follow);
        loop {
            let answer = self.fetch_job().await?;
            if answer.value.job.is_ended || !waiting.pause().await {
                return Ok(answer);
            }
        }
    }

    /// Downloads the archive of a task's kept files, up to `most` bytes.
    pub(super) async fn files(&self, task: u32, most: usize) -> Result<Vec<u8>, CliError> {
        let mut retries = Retries::new(self.timeouts.follow);
        loop {
            match self.read_files(task, most).await {
                Ok(bytes) => return Ok(bytes),
                Err(error) => self.retry_or_fail(error, &mut retries).await?,
            }
        }
    }

    async fn read_files(&self, task: u32, most: usize) -> Result<Vec<u8>, CliError> {
        let mut pieces = self.open(self.client.task_files(&self.job.to_string(), task)).await?;
        let mut bytes = Vec::new();
        while let Some(piece) = timeout(self.timeouts.silence, pieces.next()).await.map_err(|_| self.timeout_error())?? {
            if bytes.len() + piece.len() > most {
                return Err(
                    JobError::InvalidResponse { job: self.job, why: format!("a response of more than {most} bytes") }.into()
                );
            }
            bytes.extend_from_slice(&piece);
        }
        Ok(bytes)
    }

    async fn open(&self, request: impl Future<Output = Result<BodyStream, ClientError>>) -> Result<BodyStream, CliError> {
        Ok(timeout(self.timeouts.silence, request).await.map_err(|_| self.timeout_error())??)
    }

    fn timeout_error(&self) -> ClientError {
        ClientError::Late { within: self.timeouts.silence }
    }

    /// Waits before a retry if the error is transient, and returns the error otherwise.
    async fn retry_or_fail(&self, error: CliError, retries: &mut Retries) -> Result<(), CliError> {
        match error {
            CliError::Client(error) if is_transient(&error) => {
                if retries.pause().await {
                    return Ok(());
                }
                Err(JobError::Unreachable { job: self.job, timeout: self.timeouts.follow, source: error }.into())
            }
            error => Err(error),
        }
    }
}

#[cfg(test)]
mod tests;
