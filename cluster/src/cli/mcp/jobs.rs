//! The tools `job`, `job_results` and `cancel_job`.

use std::time::Duration;

use api::client::segment;
use api::wire::{JobAnswer, TaskResult};
use serde_json::{Value, json};

use super::call::{Call, TEXT_BYTES_MAX};
use crate::cli::Context;
use crate::cli::error::CliError;
use crate::cli::lifetime::milliseconds;

/// Runs its first argument as a script, with the task's input as that script's `$1`.
const WITH_INPUT: &str = r#"exec /bin/sh -c "$1" sh "${FARFORK_INPUT?is too long for the agent of this template}""#;

pub(super) fn request(template: &str, command: &str, inputs: &[String], deadline: Duration, network: bool) -> Value {
    json!({
        "template": template,
        "inputs": { "list": inputs },
        "work": { "exec": ["/bin/sh", "-c", WITH_INPUT, "sh", command] },
        "placeholders": false,
        "network": network,
        "deadline_ms": milliseconds(deadline),
        "output_limit_bytes": TEXT_BYTES_MAX,
    })
}

/// Submits a job and waits for it. If the call is cancelled so is the job, whose id the client would never get.
pub(super) async fn run(context: &Context, call: &Call, request: &Value, wait: Duration) -> Result<Value, CliError> {
    let job = context.client.post::<JobAnswer>("/v1/jobs", request).await?.value.job.id.to_string();
    let outcome = results(context, call, &job, wait).await;
    if call.cancellation.is_cancelled() {
        return cancel(context, &job).await;
    }
    outcome.map_err(|error| CliError::Usage {
        message: format!("job {job} was submitted, but its results could not be read: {error}"),
        remedy: "call job_results or cancel_job with this id".to_owned(),
    })
}

/// Waits until a job has ended or `wait` has passed, and returns the results that it has by then.
pub(super) async fn results(context: &Context, call: &Call, job: &str, wait: Duration) -> Result<Value, CliError> {
    let (client, path) = (&context.client, format!("/v1/jobs/{}", segment(job)));
    let row = client.get::<JobAnswer>(&path).await?.value.job;
    let is_ended = row.is_ended || call.within(wait, follow(context, call, &path, row.tasks)).await.transpose()?.is_some();
    if call.cancellation.is_cancelled() {
        return Ok(Value::Null);
    }
    let (mut pieces, mut lines) = (client.open(&format!("{path}/results?follow={is_ended}")).await?, Vec::new());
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
    let row = context.client.post::<JobAnswer>(&format!("/v1/jobs/{}/cancel", segment(job)), &json!({})).await?.value.job;
    Ok(json!({ "job": row.id, "counts": row.counts }))
}

/// Reports the progress of a job until it has ended.
async fn follow(context: &Context, call: &Call, path: &str, tasks: u32) -> Result<(), CliError> {
    let (mut pieces, mut ended) = (context.client.open(&format!("{path}/results?follow=true")).await?, 0);
    loop {
        call.status.replace(Some(format!("{ended} of {tasks} tasks have ended")));
        let Some(piece) = pieces.next().await? else { return Ok(()) };
        ended += piece.iter().filter(|byte| **byte == b'\n').count();
    }
}
