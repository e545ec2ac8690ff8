//! Handlers for volumes.

use api::Caller;
use api::wire::{
    AttachVolumesRequest, CreateVolumeQuery, DetachVolumesRequest, ErrorAnswer, MachineAnswer, Volume, VolumesAnswer,
};
use axum::Json;
use axum::extract::{Extension, Request, State as Shared};
use tokio::sync::mpsc;
use tokio_util::io::StreamReader;

use super::app::App;
use super::archive::{CHUNKS_BUFFERED, feed};
use super::error::ApiError;
use super::extract::{JsonBody, PathText, QueryOf};

/// Lists volumes
#[utoipa::path(
    get,
    path = "/v1/volumes",
    tag = "volumes",
    responses((status = 200, description = "The caller's volumes", body = VolumesAnswer))
)]
pub(crate) async fn list(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<VolumesAnswer>, ApiError> {
    Ok(Json(app.services().volumes.list_volumes(&caller).await?))
}

/// Creates a volume
///
/// The body is a tar archive with its files, which may be compressed with gzip or zstd. Without a body the volume is empty, and
/// every user of a guest may write to it.
#[utoipa::path(
    put,
    path = "/v1/volumes/{name}",
    tag = "volumes",
    params(("name" = String, Path, description = "Name for the volume"), CreateVolumeQuery),
    request_body(content = Option<Vec<u8>>, content_type = "application/octet-stream"),
    responses(
        (status = 200, description = "The volume is created", body = Volume),
        (status = "4XX", description = "Refused; 422 BUILD_FAILED if the archive is invalid or does not fit", body = ErrorAnswer),
        (status = "5XX", description = "Failed", body = ErrorAnswer)
    )
)]
pub(crate) async fn create(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(name): PathText,
    QueryOf(query): QueryOf<CreateVolumeQuery>,
    request: Request,
) -> Result<Json<Volume>, ApiError> {
    let _slot = app.stream_slot(&caller)?;
    let (sender, mut receiver) = mpsc::channel(CHUNKS_BUFFERED);
    // The body is not requested before it is read, so a client that waits for `100 Continue` learns of a taken name at once.
    let mut unread = Some((request.into_body(), sender, app.limits().read_timeout));
    let mut feeding = None;
    let pieces = futures_util::stream::poll_fn(|context| {
        if let Some((body, sender, timeout)) = unread.take() {
            feeding = Some(tokio::spawn(feed(body, sender, timeout)));
        }
        receiver.poll_recv(context)
    });
    let created = app.services().builds.create_volume(&caller, &name, query, &mut StreamReader::new(pieces)).await;
    drop(receiver);
    // A client that is still sending would miss the response.
    if let Some(feeding) = feeding {
        feeding.await.unwrap_or_default();
    }
    Ok(Json(created?))
}

/// Shows a volume
#[utoipa::path(
    get,
    path = "/v1/volumes/{name}",
    tag = "volumes",
    params(("name" = String, Path, description = "Name of the volume")),
    responses((status = 200, description = "The volume", body = Volume))
)]
pub(crate) async fn show(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(name): PathText,
) -> Result<Json<Volume>, ApiError> {
    Ok(Json(app.services().volumes.show_volume(&caller, &name).await?))
}

/// Attaches volumes to a running machine
///
/// Either all are mounted, or none. Programs that already use a covered directory are not restarted.
#[utoipa::path(
    post,
    path = "/v1/machines/{id}/volumes/attach",
    tag = "volumes",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID")),
    request_body = AttachVolumesRequest,
    responses(
        (status = 200, description = "The machine, with its volumes", body = MachineAnswer),
        (status = "4XX", description = "Refused; VOLUME_IN_USE if a volume has another writer", body = ErrorAnswer)
    )
)]
pub(crate) async fn attach(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
    JsonBody(request): JsonBody<AttachVolumesRequest>,
) -> Result<Json<MachineAnswer>, ApiError> {
    Ok(Json(app.services().attachments.attach(&caller, &id, request).await?))
}

/// Detaches volumes from a running machine
///
/// Each is unmounted with the mounts within it. A writable one keeps all writes, and another machine can mount it at once. Changes
/// to a `cow` volume are discarded.
#[utoipa::path(
    post,
    path = "/v1/machines/{id}/volumes/detach",
    tag = "volumes",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID")),
    request_body = DetachVolumesRequest,
    responses(
        (status = 200, description = "The machine, with its remaining volumes", body = MachineAnswer),
        (status = "4XX", description = "Refused; REFUSED if a program uses a volume, which then stays", body = ErrorAnswer)
    )
)]
pub(crate) async fn detach(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
    JsonBody(request): JsonBody<DetachVolumesRequest>,
) -> Result<Json<MachineAnswer>, ApiError> {
    Ok(Json(app.services().attachments.detach(&caller, &id, request).await?))
}

/// Removes a volume
///
/// Refused while a running or paused machine writes to it. Machines and snapshots that have mounted it with `ro` or `cow` keep its data.
#[utoipa::path(
    delete,
    path = "/v1/volumes/{name}",
    tag = "volumes",
    params(("name" = String, Path, description = "Name of the volume")),
    responses((status = 200, description = "The volume is removed", body = Volume))
)]
pub(crate) async fn remove(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(name): PathText,
) -> Result<Json<Volume>, ApiError> {
    Ok(Json(app.services().volumes.remove_volume(&caller, &name).await?))
}
