//! Handlers that submit, list, follow, cancel and remove jobs.

use api::Caller;
use api::wire::{ErrorAnswer, JobAnswer, JobRequest, JobsAnswer, RemovedAnswer};
use axum::extract::State as Shared;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::{Extension, Json};
use futures_util::stream::{self, Stream};
use jobs::service::Submission;

use super::app::App;
use super::audit_log::AuditSubject;
use super::description::LOG_FAILURES;
use super::error::ApiError;
use super::extract::{LargeJsonBody, PathText};

/// Submits a job
///
/// When the response is sent, a majority of the voters has the job on disk. Repeating a request with the same key returns the
/// same job.
#[utoipa::path(
    post,
    path = "/v1/jobs",
    tag = "jobs",
    request_body = JobRequest,
    responses(
        (status = 200, description = "The job is submitted", body = JobAnswer),
        (
            status = "4XX",
            description = "Refused; 404 UNKNOWN_TEMPLATE, 409 REFUSED if the key was used for another request",
            body = ErrorAnswer
        ),
        (
            status = "5XX",
            description = "503 NO_QUORUM, 504 OUTCOME_UNKNOWN: send the request again with the same key",
            body = ErrorAnswer
        )
    )
)]
pub(crate) async fn submit(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(about): Extension<AuditSubject>,
    LargeJsonBody(request, turn): LargeJsonBody<JobRequest>,
) -> Result<Json<JobAnswer>, ApiError> {
    let template = request.template.clone();
    let submission = Submission::of(&caller, request)?;
    about.set(|| submission.in_short());
    builds::built_in::ensure(&app.services().builds, &caller, &template).await?;
    let answer = app.services().jobs.submit(submission).await?;
    drop(turn);
    Ok(Json(answer))
}

/// Lists jobs, oldest first
#[utoipa::path(
    get,
    path = "/v1/jobs",
    tag = "jobs",
    responses(
        (status = 200, description = "List of jobs", body = JobsAnswer),
        (status = "4XX", description = "Refused; 409 NO_CLUSTER if the node is not in a cluster", body = ErrorAnswer),
        (status = "5XX", description = "503 NO_QUORUM if a majority of the voters is unreachable", body = ErrorAnswer)
    )
)]
pub(crate) async fn list(Shared(app): Shared<App>, Extension(caller): Extension<Caller>) -> Result<Json<JobsAnswer>, ApiError> {
    Ok(Json(JobsAnswer { jobs: app.services().jobs.list_jobs(&caller).await? }))
}

/// Shows a job: the progress of its tasks, and what each node has done for it
#[utoipa::path(
    get,
    path = "/v1/jobs/{id}",
    tag = "jobs",
    params(("id" = String, Path, description = "ID of the job, or its last 4 or more hex digits")),
    responses(
        (status = 200, description = "The job", body = JobAnswer),
        (status = "5XX", description = "503 NO_QUORUM if a majority of the voters is unreachable", body = ErrorAnswer)
    )
)]
pub(crate) async fn show(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(given): PathText,
) -> Result<Json<JobAnswer>, ApiError> {
    Ok(Json(app.services().jobs.show_job(&caller, &given).await?))
}

/// Cancels a job, and kills its unfinished tasks
#[utoipa::path(
    post,
    path = "/v1/jobs/{id}/cancel",
    tag = "jobs",
    params(("id" = String, Path, description = "ID of the job, or its last 4 or more hex digits")),
    responses(
        (
            status = 200,
            description = "The job is cancelled: unfinished tasks no longer count, and nodes kill them as they learn of it",
            body = JobAnswer
        ),
        (status = "5XX", description = LOG_FAILURES, body = ErrorAnswer)
    )
)]
pub(crate) async fn cancel(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(given): PathText,
) -> Result<Json<JobAnswer>, ApiError> {
    Ok(Json(app.services().jobs.cancel(&caller, &given).await?))
}

/// Removes a finished job, with its outputs
#[utoipa::path(
    delete,
    path = "/v1/jobs/{id}",
    tag = "jobs",
    params(("id" = String, Path, description = "ID of the job, or its last 4 or more hex digits")),
    responses(
        (status = 200, description = "The job was removed", body = RemovedAnswer),
        (status = "4XX", description = "Refused; 409 REFUSED if the job has not finished", body = ErrorAnswer),
        (status = "5XX", description = LOG_FAILURES, body = ErrorAnswer)
    )
)]
pub(crate) async fn remove(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(given): PathText,
) -> Result<Json<RemovedAnswer>, ApiError> {
    let id = app.services().jobs.forget_job(&caller, &given).await?;
    Ok(Json(RemovedAnswer { removed: id.to_string() }))
}

/// Follows a job with server-sent events
///
/// A `progress` event is sent whenever the job changes, and at least every two seconds; `end` is sent when all of its tasks
/// have finished.
#[utoipa::path(
    get,
    path = "/v1/jobs/{id}/events",
    tag = "jobs",
    params(("id" = String, Path, description = "ID of the job, or its last 4 or more hex digits")),
    responses(
        (
            status = 200,
            description = "Server-sent events, each with a JobAnswer as its data",
            content_type = "text/event-stream",
            body = String
        ),
        (status = "5XX", description = "503 NO_QUORUM if a majority of the voters is unreachable", body = ErrorAnswer)
    )
)]
pub(crate) async fn events(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(given): PathText,
) -> Result<Sse<impl Stream<Item = Result<Event, !>>>, ApiError> {
    let permit = app.stream_slot(&caller)?;
    let progress = app.services().jobs.progress(&caller, &given).await?;
    let events = stream::unfold((progress, permit), |(mut progress, permit)| async move {
        let job = progress.next().await?;
        let name = if job.job.is_ended { "end" } else { "progress" };
        let event = Event::default().event(name).json_data(&job).expect("a job serializes to JSON");
        Some((Ok(event), (progress, permit)))
    });
    Ok(Sse::new(events).keep_alive(KeepAlive::default()))
}
