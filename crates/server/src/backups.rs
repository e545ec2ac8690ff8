//! Handlers for backups. The node reads and writes where the caller says, so they are for the node's owner, on its host.

use api::Caller;
use api::wire::{BackupAnswer, BackupRequest, RestoreAnswer, RestoreRequest};
use axum::Json;
use axum::extract::{Extension, State as Shared};

use super::app::App;
use super::error::ApiError;
use super::extract::JsonBody;

/// Backs up the cluster to a directory or a bucket
///
/// The backup has everything but running machines, unfinished jobs and the build cache. Only data that the destination lacks is
/// written. The node must be a voter. The status is 200 even if the backup lacks objects, which `backup.missing` then lists.
#[utoipa::path(
    post,
    path = "/v1/backups",
    tag = "cluster",
    request_body = BackupRequest,
    responses((status = 200, description = "The backup is written", body = BackupAnswer))
)]
pub(crate) async fn create_backup(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    JsonBody(request): JsonBody<BackupRequest>,
) -> Result<Json<BackupAnswer>, ApiError> {
    Ok(Json(app.services().backups.create(&caller, request).await?))
}

/// Restores a backup into the cluster
///
/// Objects that the cluster has are never replaced, so the request can be repeated. Templates can be forked before the response is
/// sent. The node must be a voter. The status is 200 even if objects could not be restored, which `failed` then lists.
#[utoipa::path(
    post,
    path = "/v1/backups/restore",
    tag = "cluster",
    request_body = RestoreRequest,
    responses((status = 200, description = "All data has arrived", body = RestoreAnswer))
)]
pub(crate) async fn restore_backup(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    JsonBody(request): JsonBody<RestoreRequest>,
) -> Result<Json<RestoreAnswer>, ApiError> {
    Ok(Json(app.services().backups.restore(&caller, request).await?))
}
