//! Handlers for the files of a machine.

use std::io;

use api::Caller;
use api::wire::{DirectoryAnswer, ErrorAnswer, FileEntry, FileQuery, RemovedAnswer};
use axum::body::Body;
use axum::extract::{Request, State as Shared};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use futures_util::{StreamExt, stream};
use tokio_util::io::StreamReader;

use super::app::App;
use super::audit_log::{AuditSubject, ClientGone};
use super::error::ApiError;
use super::extract::{PathText, QueryOf};

/// Reads a file of a machine
///
/// If reading fails after the response has begun, the connection is closed before the end of the body.
#[utoipa::path(
    get,
    path = "/v1/machines/{id}/files",
    tag = "programs",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID"), FileQuery),
    responses(
        (status = 200, description = "The content", content_type = "application/octet-stream"),
        (status = "4XX", description = "Refused; 404 UNKNOWN_FILE if there is no such file", body = ErrorAnswer)
    )
)]
pub(crate) async fn read_file(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
    QueryOf(file): QueryOf<FileQuery>,
) -> Result<Response, ApiError> {
    let slot = app.stream_slot(&caller)?;
    let agent = app.services().programs.open_file(&caller, &id, file).await?;
    let content = stream::try_unfold((agent, slot), |(mut agent, slot)| async move {
        agent.receiver.next_piece().await.map(|piece| Some((piece?, (agent, slot))))
    });
    // A browser must not take a guest's file for a page or a script of the dashboard's origin.
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CONTENT_DISPOSITION, "attachment"),
    ];
    Ok((headers, Body::from_stream(content)).into_response())
}

/// Writes a file of a machine, and creates its directories
///
/// The body has no size limit. If it breaks off, or the disk is full, nothing changes. An existing file keeps its owner and mode.
#[utoipa::path(
    put,
    path = "/v1/machines/{id}/files",
    tag = "programs",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID"), FileQuery),
    request_body(description = "The content", content_type = "application/octet-stream"),
    responses((status = 200, description = "The file", body = FileEntry))
)]
pub(crate) async fn write_file(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(about): Extension<AuditSubject>,
    Extension(gone): Extension<ClientGone>,
    PathText(id): PathText,
    QueryOf(file): QueryOf<FileQuery>,
    request: Request,
) -> Result<Json<FileEntry>, ApiError> {
    about.set(|| format!("{:.200}", file.path));
    let (_slot, timeout) = (app.stream_slot(&caller)?, app.limits().read_timeout * 6);
    let pieces = stream::try_unfold(request.into_body().into_data_stream(), move |mut body| async move {
        let piece = tokio::time::timeout(timeout, body.next()).await?.transpose().map_err(io::Error::other)?;
        Ok::<_, io::Error>(piece.map(|piece| (piece, body)))
    });
    let content = std::pin::pin!(StreamReader::new(pieces));
    gone.cancels(async { Ok(Json(app.services().programs.write_file(&caller, &id, file, content).await?)) }).await
}

/// Removes a file of a machine, or a directory with its contents
#[utoipa::path(
    delete,
    path = "/v1/machines/{id}/files",
    tag = "programs",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID"), FileQuery),
    responses((status = 200, description = "The path no longer exists, or never did", body = RemovedAnswer))
)]
pub(crate) async fn remove_file(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(about): Extension<AuditSubject>,
    PathText(id): PathText,
    QueryOf(file): QueryOf<FileQuery>,
) -> Result<Json<RemovedAnswer>, ApiError> {
    about.set(|| format!("{:.200}", file.path));
    let (_slot, removed) = (app.stream_slot(&caller)?, file.path.clone());
    app.services().programs.remove_file(&caller, &id, file).await?;
    Ok(Json(RemovedAnswer { removed }))
}

/// Lists a directory of a machine
#[utoipa::path(
    get,
    path = "/v1/machines/{id}/directory",
    tag = "programs",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID"), FileQuery),
    responses((status = 200, description = "Its entries", body = DirectoryAnswer))
)]
pub(crate) async fn list_directory(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
    QueryOf(file): QueryOf<FileQuery>,
) -> Result<Json<DirectoryAnswer>, ApiError> {
    let _slot = app.stream_slot(&caller)?;
    Ok(Json(app.services().programs.list_directory(&caller, &id, file).await?))
}
