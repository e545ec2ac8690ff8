//! The tools `job`, `job_results` and `cancel_job`.

use std::time::Duration;

use api::wire::{Inputs, JobRequest, ResultsQuery, TaskResult, Work};
use serde_json::{Value, json};
use types::time::milliseconds;

use super::call::{Call, TEXT_BYTES_MAX};
use crate::cli::Context;
use crate::cli::error::CliError;

/// Shell wrapper that runs its first argument as a script, and passes the task's input to that script as `$1`.
const WITH_INPUT: &str = r#"exec /bin/sh -c "$1" sh "${FARFORK_INPUT?is too long for the agent of this template}""#;

pub(super) fn request(template: String, command: &str, inputs: Vec<String>, deadline: Duration, network: bool) -> JobRequest {
    let work = Work::Exec(["/bin/sh", "-c", WITH_INPUT, "sh", command].map(str::to_owned).to_vec());
    JobRequest {
        placeholders: false,
        network,
        deadline_ms: Some(milliseconds(deadline)),
        output_limit_bytes: Some(TEXT_BYTES_MAX as u64),
        ..JobRequest::new(template, Inputs::List(inputs), work)
    }
}

/// Submits a job and waits for it. Cancelling the call also cancels the job, because the client would never get the job's ID.
pub(super) async fn run(context: &Context, call: &Call, request: &JobRequest, wait: Duration) -> Result<Value, CliError> {
    let job = context.client.submit_job(request).await?.value.job.id.to_string();
    let outcome = results(context, call, &job, wait).await;
    if call.cancellation.is_cancelled() {
        return cancel(context, &job).await;
    }
    outcome.map_err(|error| CliError::Usage {
        message: format!("job {job} was submitted, but its results could not be read: {error}"),
        remedy: "call job_results or cancel_job with this job's ID".to_owned(),
    })
}

/// Waits until a job has finished or `wait` has passed, and returns the results available by then.
pub(super) async fn results(context: &Context, call: &Call, job: &str, wait: Duration) -> Result<Value, CliError> {
    let client = &context.client;
    let row = client.job(job).await?.value.job;
    let is_ended = row.is_ended || call.with_timeout(wait, follow(context, call, job, row.tasks)).await.transpose()?.is_some();
    if call.cancellation.is_cancelled() {
        return Ok(Value::Null);
    }
    let (mut pieces, mut lines) = (client.job_results(job, ResultsQuery { follow: is_ended, from: 0 }).await?, Vec::new());
    while let Some(piece) = pieces.next().await? {
        lines.extend(piece);
    }
    let results = serde_json::Deserializer::from_slice(&lines).into_iter::<TaskResult>();
    let mut results: Vec<_> = results.collect::<Result<_, _>>().map_err(|error| CliError::Runtime(error.into()))?;
    results.sort_by_key(|result| result.task);
    results.iter_mut().for_each(|result| result.run = None);
    let mut response = json!({ "job": row.id, "is_ended": is_ended, "tasks": row.tasks, "results": results });
    if !is_ended {
        response["note"] = "the job is still running: call job_results to wait for the rest, or cancel_job".into();
    }
    Ok(response)
}

pub(super) async fn cancel(context: &Context, job: &str) -> Result<Value, CliError> {
    let row = context.client.cancel_job(job).await?.value.job;
    Ok(json!({ "job": row.id, "counts": row.counts }))
}

/// Reports the progress of a job until it has finished.
async fn follow(context: &Context, call: &Call, job: &str, tasks: u32) -> Result<(), CliError> {
    let (mut pieces, mut ended) = (context.client.job_results(job, ResultsQuery { follow: true, from: 0 }).await?, 0);
    loop {
        call.status.replace(Some(format!("{ended} of {tasks} tasks have ended")));
        let Some(piece) = pieces.next().await? else { return Ok(()) };
        ended += piece.iter().filter(|byte| **byte == b'\n').count();
    }
}
