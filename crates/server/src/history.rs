//! Handlers for the history of machines.

use api::Caller;
use api::wire::{
    AdoptRequest, Checkpoint, CheckpointRequest, ClaimAnswer, ClaimRequest, DiffAnswer, DiffRequest, HistoryAnswer,
    MachineAnswer, MergeAnswer, MergeRequest, MoveRequest, Moved, RollbackRequest, RolledBack,
};
use axum::extract::State as Shared;
use axum::{Extension, Json};

use super::app::App;
use super::audit_log::AuditSubject;
use super::error::ApiError;
use super::extract::{JsonBody, PathText};

/// Compares the files of machines, checkpoints or templates
#[utoipa::path(
    post,
    path = "/v1/diffs",
    tag = "history",
    request_body = DiffRequest,
    responses((status = 200, description = "The paths that differ", body = DiffAnswer))
)]
pub(crate) async fn diff(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(about): Extension<AuditSubject>,
    JsonBody(request): JsonBody<DiffRequest>,
) -> Result<Json<DiffAnswer>, ApiError> {
    about.set(|| format!("{:.100}", request.new));
    Ok(Json(app.services().merges.diff(&caller, request).await?))
}

/// Merges files into a running machine, completely or not at all
///
/// The processes of both machines are stopped meanwhile. If the client disconnects, the merge continues.
#[utoipa::path(
    post,
    path = "/v1/merges",
    tag = "history",
    request_body = MergeRequest,
    responses((status = 200, description = "The changes, or the conflicts that have prevented them", body = MergeAnswer))
)]
pub(crate) async fn merge(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(about): Extension<AuditSubject>,
    JsonBody(request): JsonBody<MergeRequest>,
) -> Result<Json<MergeAnswer>, ApiError> {
    about.set(|| format!("{:.100} into {:.100}", request.source, request.into));
    Ok(Json(app.services().merges.merge(&caller, request).await?))
}

/// Shows the history of a running, ended or paused machine
///
/// The history of a machine that was lost with its node ends at its last checkpoint.
#[utoipa::path(
    get,
    path = "/v1/histories/{id}",
    tag = "history",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID")),
    responses((status = 200, description = "Its events, checkpoints, effects and claims", body = HistoryAnswer))
)]
pub(crate) async fn show(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
) -> Result<Json<HistoryAnswer>, ApiError> {
    Ok(Json(app.services().checkpoints.history(&caller, &id).await?))
}

/// Removes a checkpoint
#[utoipa::path(
    delete,
    path = "/v1/checkpoints/{id}",
    tag = "history",
    params(("id" = String, Path, description = "ID of the checkpoint, or its last 4 or more hex digits")),
    responses((status = 200, description = "The checkpoint that was removed", body = Checkpoint))
)]
pub(crate) async fn remove_checkpoint(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
) -> Result<Json<Checkpoint>, ApiError> {
    Ok(Json(app.services().checkpoints.remove_checkpoint(&caller, &id).await?))
}

/// Saves a checkpoint of a machine, which keeps running
///
/// Requires a cluster, which may have a single node. Responds once other nodes have their copies. A machine has at most 32
/// checkpoints. One with a message stays until it is removed; the others make room for new ones, and usually expire after 7 days.
#[utoipa::path(
    post,
    path = "/v1/machines/{id}/checkpoint",
    tag = "history",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID")),
    request_body = CheckpointRequest,
    responses((status = 200, description = "The checkpoint is saved", body = Checkpoint))
)]
pub(crate) async fn checkpoint(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
    JsonBody(request): JsonBody<CheckpointRequest>,
) -> Result<Json<Checkpoint>, ApiError> {
    Ok(Json(app.services().checkpoints.checkpoint(&caller, &id, request.message).await?))
}

/// Returns a running, ended or lost machine to a checkpoint, under the same ID
///
/// A machine that no node has any more runs again on any node with room, with the terms of its newest checkpoint. Every node of
/// the cluster must respond for that.
#[utoipa::path(
    post,
    path = "/v1/machines/{id}/rollback",
    tag = "history",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID")),
    request_body = RollbackRequest,
    responses((status = 200, description = "The machine runs from the checkpoint", body = RolledBack))
)]
pub(crate) async fn roll_back(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
    JsonBody(request): JsonBody<RollbackRequest>,
) -> Result<Json<RolledBack>, ApiError> {
    Ok(Json(app.services().rollbacks.roll_back(&caller, &id, request.checkpoint).await?))
}

/// Kills a machine, and lets another take over its ID, labels, lifetime and ports
#[utoipa::path(
    post,
    path = "/v1/machines/{id}/adopt",
    tag = "history",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID")),
    request_body = AdoptRequest,
    responses((status = 200, description = "The machine that has the ID now", body = MachineAnswer))
)]
pub(crate) async fn adopt(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
    JsonBody(request): JsonBody<AdoptRequest>,
) -> Result<Json<MachineAnswer>, ApiError> {
    Ok(Json(app.services().adoptions.adopt(&caller, &id, &request.child).await?))
}

/// Moves a running machine to another node, under the same ID
///
/// The machine runs there before its memory has arrived. Its connections are closed.
#[utoipa::path(
    post,
    path = "/v1/machines/{id}/move",
    tag = "history",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID")),
    request_body = MoveRequest,
    responses((status = 200, description = "The machine runs on the other node", body = Moved))
)]
pub(crate) async fn move_machine(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
    JsonBody(request): JsonBody<MoveRequest>,
) -> Result<Json<Moved>, ApiError> {
    Ok(Json(app.services().moves.move_machine(&caller, &id, request.to.as_deref()).await?))
}

/// Claims an effect for a machine, or records its result
///
/// Among all machines of a lineage, exactly one claim of a key succeeds. Requires a cluster.
#[utoipa::path(
    post,
    path = "/v1/machines/{id}/claims",
    tag = "history",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID")),
    request_body = ClaimRequest,
    responses((status = 200, description = "The winning claim, and whether it is this one", body = ClaimAnswer))
)]
pub(crate) async fn claim(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
    JsonBody(request): JsonBody<ClaimRequest>,
) -> Result<Json<ClaimAnswer>, ApiError> {
    Ok(Json(app.services().claims.claim(&caller, &id, request).await?))
}
