//! Handlers for groups: the running machines that private networks connect.

use api::Caller;
use api::wire::{
    CheckpointRequest, CopiesAnswer, CopyGroupRequest, Group, GroupCheckpoint, GroupRolledBack, GroupSnapshot,
    GroupSnapshotsAnswer, MoveRequest, ResumeGroupRequest, RollbackRequest, SnapshotRequest,
};
use axum::Json;
use axum::extract::{Extension, State as Shared};

use super::app::App;
use super::audit_log::AuditSubject;
use super::error::ApiError;
use super::extract::{JsonBody, PathText};

/// Branches a group: starts copies of all its machines from one instant
///
/// A group is the running machines that private networks connect, directly or through one another. Each copy has the same
/// addresses and names on networks of its own, and keeps the connections among its machines. All copies start, or none.
#[utoipa::path(
    post,
    path = "/v1/networks/{name}/branch",
    tag = "networks",
    params(("name" = String, Path, description = "Name of any of the group's networks")),
    request_body = CopyGroupRequest,
    responses((status = 200, description = "All copies are running", body = CopiesAnswer))
)]
pub(crate) async fn branch_group(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(name): PathText,
    JsonBody(request): JsonBody<CopyGroupRequest>,
) -> Result<Json<CopiesAnswer>, ApiError> {
    Ok(Json(app.services().copies.branch(&caller, &name, request).await?))
}

/// Pauses all machines of a group, or none
///
/// Resuming one of them resumes all.
#[utoipa::path(
    post,
    path = "/v1/networks/{name}/pause",
    tag = "networks",
    params(("name" = String, Path, description = "Name of any of the group's networks")),
    responses((status = 200, description = "The group is paused", body = Group))
)]
pub(crate) async fn pause_group(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(name): PathText,
) -> Result<Json<Group>, ApiError> {
    Ok(Json(app.services().groups.pause(&caller, &name).await?))
}

/// Resumes the members of a network that were paused as a group
///
/// Members that were paused alone stay paused.
#[utoipa::path(
    post,
    path = "/v1/networks/{name}/resume",
    tag = "networks",
    params(("name" = String, Path, description = "Name of any of the group's networks")),
    request_body = ResumeGroupRequest,
    responses((status = 200, description = "The group is running", body = Group))
)]
pub(crate) async fn resume_group(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(name): PathText,
    JsonBody(request): JsonBody<ResumeGroupRequest>,
) -> Result<Json<Group>, ApiError> {
    Ok(Json(app.services().groups.resume(&caller, &name, request).await?))
}

/// Moves all machines of a group to another node, or none
///
/// They keep their IDs, their addresses and their connections to one another.
#[utoipa::path(
    post,
    path = "/v1/networks/{name}/move",
    tag = "networks",
    params(("name" = String, Path, description = "Name of any of the group's networks")),
    request_body = MoveRequest,
    responses((status = 200, description = "The group runs on the other node", body = Group))
)]
pub(crate) async fn move_group(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(name): PathText,
    JsonBody(request): JsonBody<MoveRequest>,
) -> Result<Json<Group>, ApiError> {
    Ok(Json(app.services().groups.move_group(&caller, &name, request.to.as_deref()).await?))
}

/// Kills the running and paused machines that a network connects
///
/// The networks of a copy end with its machines.
#[utoipa::path(
    post,
    path = "/v1/networks/{name}/kill",
    tag = "networks",
    params(("name" = String, Path, description = "Name of any of the group's networks")),
    responses((status = 200, description = "The machines have ended", body = Group))
)]
pub(crate) async fn kill_group(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(name): PathText,
) -> Result<Json<Group>, ApiError> {
    Ok(Json(app.services().groups.kill(&caller, &name).await?))
}

/// Saves a checkpoint of all machines of a group at one instant; they keep running
///
/// Each machine gets a checkpoint of its own, which it can also return to alone. Removing one of them removes all.
#[utoipa::path(
    post,
    path = "/v1/networks/{name}/checkpoint",
    tag = "networks",
    params(("name" = String, Path, description = "Name of any of the group's networks")),
    request_body = CheckpointRequest,
    responses((status = 200, description = "The checkpoint is saved", body = GroupCheckpoint))
)]
pub(crate) async fn checkpoint_group(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(name): PathText,
    JsonBody(request): JsonBody<CheckpointRequest>,
) -> Result<Json<GroupCheckpoint>, ApiError> {
    Ok(Json(app.services().groups.checkpoint(&caller, &name, request.message).await?))
}

/// Returns the machines of a group's checkpoint to it, under the same IDs
///
/// They keep their connections to one another. Machines that have ended or are lost run again, and members that have joined since
/// are unaffected.
#[utoipa::path(
    post,
    path = "/v1/networks/{name}/rollback",
    tag = "networks",
    params(("name" = String, Path, description = "Name of any of the group's networks")),
    request_body = RollbackRequest,
    responses((status = 200, description = "The machines run from the checkpoint", body = GroupRolledBack))
)]
pub(crate) async fn roll_back_group(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(name): PathText,
    JsonBody(request): JsonBody<RollbackRequest>,
) -> Result<Json<GroupRolledBack>, ApiError> {
    Ok(Json(app.services().groups.roll_back(&caller, &name, request.checkpoint).await?))
}

/// Saves all machines of a group at one instant; they keep running
///
/// The name may have at most 40 characters. Each machine becomes a template whose name begins with it.
#[utoipa::path(
    post,
    path = "/v1/networks/{name}/snapshot",
    tag = "networks",
    params(("name" = String, Path, description = "Name of any of the group's networks")),
    request_body = SnapshotRequest,
    responses((status = 200, description = "The snapshot is saved", body = GroupSnapshot))
)]
pub(crate) async fn snapshot_group(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(about): Extension<AuditSubject>,
    PathText(name): PathText,
    JsonBody(request): JsonBody<SnapshotRequest>,
) -> Result<Json<GroupSnapshot>, ApiError> {
    about.set(|| format!("{:.200}", request.name));
    Ok(Json(app.services().group_snapshots.create(&caller, &name, &request.name, request.allow_variables).await?))
}

/// Lists the snapshots of groups
#[utoipa::path(
    get,
    path = "/v1/network-snapshots",
    tag = "networks",
    responses((status = 200, description = "The caller's snapshots", body = GroupSnapshotsAnswer))
)]
pub(crate) async fn list_snapshots(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<GroupSnapshotsAnswer>, ApiError> {
    Ok(Json(app.services().group_snapshots.list(&caller).await?))
}

/// Starts copies of a group from its snapshot
///
/// All copies start, or none.
#[utoipa::path(
    post,
    path = "/v1/network-snapshots/{name}/fork",
    tag = "networks",
    params(("name" = String, Path, description = "Name of the snapshot")),
    request_body = CopyGroupRequest,
    responses((status = 200, description = "All copies are running", body = CopiesAnswer))
)]
pub(crate) async fn fork_snapshot(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(name): PathText,
    JsonBody(request): JsonBody<CopyGroupRequest>,
) -> Result<Json<CopiesAnswer>, ApiError> {
    Ok(Json(app.services().group_snapshots.fork(&caller, &name, request).await?))
}

/// Removes the snapshot of a group, with its templates
///
/// Its copies keep running.
#[utoipa::path(
    delete,
    path = "/v1/network-snapshots/{name}",
    tag = "networks",
    params(("name" = String, Path, description = "Name of the snapshot")),
    responses((status = 200, description = "The snapshot is removed", body = GroupSnapshot))
)]
pub(crate) async fn remove_snapshot(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(name): PathText,
) -> Result<Json<GroupSnapshot>, ApiError> {
    Ok(Json(app.services().group_snapshots.remove(&caller, &name).await?))
}
