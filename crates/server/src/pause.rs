//! Handlers that save machines to disk, and continue them from there: pause, resume, start and snapshot.

use ::node::NodeError;
use api::Caller;
use api::wire::{PausedAnswer, PausedMachine, ResumeRequest, Resumed, SnapshotRequest, Template};
use axum::extract::State as Shared;
use axum::{Extension, Json};
use types::Name;

use super::app::App;
use super::audit_log::AuditSubject;
use super::error::ApiError;
use super::extract::{JsonBody, PathText};

/// Pauses a machine: stops it, saves it on two nodes, and frees its memory
///
/// A paused machine is kept until it is resumed, or killed by its ID.
#[utoipa::path(
    post,
    path = "/v1/machines/{id}/pause",
    tag = "machines",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID")),
    responses((status = 200, description = "The machine is paused", body = PausedMachine))
)]
pub(crate) async fn pause(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
) -> Result<Json<PausedMachine>, ApiError> {
    Ok(Json(app.services().pauses.pause(&caller, &id).await?))
}

/// Lists paused machines, oldest first
#[utoipa::path(
    get,
    path = "/v1/paused",
    tag = "machines",
    responses((status = 200, description = "List of paused machines", body = PausedAnswer))
)]
pub(crate) async fn list_paused(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<PausedAnswer>, ApiError> {
    Ok(Json(PausedAnswer { machines: app.services().pauses.paused(&caller).await? }))
}

/// Resumes a paused machine, with the same ID
#[utoipa::path(
    post,
    path = "/v1/paused/{id}/resume",
    tag = "machines",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID")),
    request_body = ResumeRequest,
    responses((status = 200, description = "The machine is running", body = Resumed))
)]
pub(crate) async fn resume(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(given): PathText,
    JsonBody(request): JsonBody<ResumeRequest>,
) -> Result<Json<Resumed>, ApiError> {
    let id = app.services().locator.paused_id_of(&caller, &given).await?;
    let node = app.services().pauses.resume(id, &request).await?.node.ok_or_else(ApiError::internal)?;
    Ok(Json(Resumed { id, node }))
}

/// Resumes a paused machine; the same as `POST /v1/paused/{id}/resume`
#[utoipa::path(
    post,
    path = "/v1/machines/{id}/resume",
    tag = "machines",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID")),
    request_body = ResumeRequest,
    responses((status = 200, description = "The machine is running", body = Resumed))
)]
pub(crate) async fn resume_machine(
    app: Shared<App>,
    caller: Extension<Caller>,
    given: PathText,
    request: JsonBody<ResumeRequest>,
) -> Result<Json<Resumed>, ApiError> {
    resume(app, caller, given, request).await
}

/// Boots a machine that has ended from its kept disk, with the same ID
///
/// A protected machine that ends unasked, such as by a panic or for lack of memory, keeps its disk on its node for a day.
#[utoipa::path(
    post,
    path = "/v1/machines/{id}/start",
    tag = "machines",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID")),
    responses((status = 200, description = "The machine is running", body = Resumed))
)]
pub(crate) async fn start(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
) -> Result<Json<Resumed>, ApiError> {
    Ok(Json(app.services().restarts.start_machine(&caller, &id).await?))
}

/// Starts a temporary machine with a copy of the kept disk of a machine that has ended
///
/// It has no network, volumes or programs, and a lifetime of an hour. Kill it once you have read its files.
#[utoipa::path(
    post,
    path = "/v1/machines/{id}/disk",
    tag = "machines",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID")),
    responses((status = 200, description = "The temporary machine", body = Resumed))
)]
pub(crate) async fn open_disk(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
) -> Result<Json<Resumed>, ApiError> {
    Ok(Json(app.services().restarts.open_disk(&caller, &id).await?))
}

/// Saves a running machine as a template; the machine keeps running
///
/// This needs the level `admin`. For a name that begins with `docker.image.` or `docker.pulled.`, the tenant's permission
/// `submit_builds` suffices.
#[utoipa::path(
    post,
    path = "/v1/machines/{id}/snapshot",
    tag = "machines",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID")),
    request_body = SnapshotRequest,
    responses((status = 200, description = "The template is saved", body = Template))
)]
pub(crate) async fn snapshot(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(about): Extension<AuditSubject>,
    PathText(id): PathText,
    JsonBody(request): JsonBody<SnapshotRequest>,
) -> Result<Json<Template>, ApiError> {
    let name = Name::parse(&request.name).map_err(NodeError::from)?;
    about.set(|| request.name);
    app.services().quotas.check_may_build(&caller, Some(name.as_str()), "save machines as templates")?;

    let view = app.services().templates.snapshot(&caller, &id, name, request.allow_variables).await?;
    Ok(Json(app.services().templates.describe_template(&view)))
}
