//! Handlers for the tasks of a job: their results, state, output and files.

use api::Caller;
use api::wire::{ErrorAnswer, LogQuery, ResultsQuery, TaskAnswer, TaskLog, TaskResult};
use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{Extension, State as Shared};
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures_util::stream;

use super::app::App;
use super::error::ApiError;
use super::extract::{PathText, PathTexts, QueryOf};

/// Returns the results of a job, one JSON object per line
///
/// Results are ordered by task; with `follow` they are sent as tasks finish, until all have finished. With the header
/// `Prefer: return=minimal`, they lack the tasks' inputs, output and values, but still say whether the output is complete.
#[utoipa::path(
    get,
    path = "/v1/jobs/{id}/results",
    tag = "jobs",
    params(("id" = String, Path, description = "ID of the job, or its last 4 or more hex digits"), ResultsQuery),
    responses(
        (status = 200, description = "A TaskResult on each line", content_type = "application/x-ndjson", body = String),
        (status = "5XX", description = "503 NO_QUORUM if a majority of the voters is unreachable", body = ErrorAnswer)
    )
)]
pub(crate) async fn results(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(given): PathText,
    QueryOf(query): QueryOf<ResultsQuery>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let permit = app.stream_slot(&caller)?;
    let mut results = app.services().jobs.results(&caller, &given, query).await?;
    results.set_minimal(headers.get("prefer").is_some_and(|preference| preference == "return=minimal"));

    let lines = stream::unfold(Some((results, permit)), |state| async move {
        let (mut results, permit) = state?;
        match results.next().await {
            Ok(next) => Some((Ok(lines(&next?)), Some((results, permit)))),
            // Pass the error on to abort the response body, so that the client can tell that the results are incomplete.
            Err(error) => Some((Err(error), None)),
        }
    });
    let headers = [(header::CONTENT_TYPE, "application/x-ndjson")];
    Ok((headers, Body::from_stream(lines)).into_response())
}

fn lines(results: &[TaskResult]) -> Bytes {
    let mut lines = Vec::new();
    for result in results {
        serde_json::to_writer(&mut lines, result).expect("a task result serializes to JSON");
        lines.push(b'\n');
    }
    lines.into()
}

/// Shows the state of one task of a job
#[utoipa::path(
    get,
    path = "/v1/jobs/{id}/tasks/{task}",
    tag = "jobs",
    params(
        ("id" = String, Path, description = "ID of the job, or its last 4 or more hex digits"),
        ("task" = u32, Path, description = "Number of the task, counted from 0")
    ),
    responses(
        (status = 200, description = "The task", body = TaskAnswer),
        (status = "5XX", description = "503 NO_QUORUM if a majority of the voters is unreachable", body = ErrorAnswer)
    )
)]
pub(crate) async fn task(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathTexts(path): PathTexts,
) -> Result<Json<TaskAnswer>, ApiError> {
    let (job, task) = job_and_task(&path)?;
    Ok(Json(app.services().jobs.task(&caller, job, task).await?))
}

/// Returns what a task has printed so far
#[utoipa::path(
    get,
    path = "/v1/jobs/{id}/tasks/{task}/log",
    tag = "jobs",
    params(
        ("id" = String, Path, description = "ID of the job, or its last 4 or more hex digits"),
        ("task" = u32, Path, description = "Number of the task, counted from 0"),
        LogQuery
    ),
    responses(
        (status = 200, description = "Output of the task", body = TaskLog),
        (status = "5XX", description = "502 UNREACHABLE, 504 NO_ANSWER if the task's node does not respond", body = ErrorAnswer)
    )
)]
pub(crate) async fn log(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathTexts(path): PathTexts,
    QueryOf(query): QueryOf<LogQuery>,
) -> Result<Json<TaskLog>, ApiError> {
    let (job, task) = job_and_task(&path)?;
    let (printed, is_all) = app.services().jobs.task_log(&caller, job, task, query).await?;
    Ok(Json(TaskLog {
        stdout: BASE64_STANDARD.encode(&printed.stdout),
        stderr: BASE64_STANDARD.encode(&printed.stderr),
        next_stdout: query.stdout.saturating_add(printed.stdout.len() as u64),
        next_stderr: query.stderr.saturating_add(printed.stderr.len() as u64),
        is_all,
    }))
}

/// Returns the files that were kept from a task, as a tar archive
#[utoipa::path(
    get,
    path = "/v1/jobs/{id}/tasks/{task}/files",
    tag = "jobs",
    params(
        ("id" = String, Path, description = "ID of the job, or its last 4 or more hex digits"),
        ("task" = u32, Path, description = "Number of the task, counted from 0")
    ),
    responses(
        (
            status = 200,
            description = "Tar archive; empty if no files were kept",
            content_type = "application/x-tar",
            body = Vec<u8>
        ),
        (
            status = "4XX",
            description = "Refused; 409 NOT_READY if the task has not finished, OUTPUT_LOST if no reachable node has the files",
            body = ErrorAnswer
        ),
        (status = "5XX", description = "503 NO_QUORUM if a majority of the voters is unreachable", body = ErrorAnswer)
    )
)]
pub(crate) async fn files(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathTexts(path): PathTexts,
) -> Result<Response, ApiError> {
    let (job, task) = job_and_task(&path)?;
    let files = app.services().jobs.task_files(&caller, job, task).await?;
    Ok(([(header::CONTENT_TYPE, "application/x-tar")], files).into_response())
}

/// Parses the job ID and the task number from a URL's path parameters.
fn job_and_task((job, task): &(String, String)) -> Result<(&str, u32), ApiError> {
    let task = task.parse().map_err(|_| ApiError::bad_request(format!("{task:?} is not a valid task number")))?;
    Ok((job, task))
}
