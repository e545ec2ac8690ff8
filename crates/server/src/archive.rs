//! Handlers that export and import templates and volumes. Each is one archive, which is verified on import.

use std::io::{self, Read};
use std::time::Duration;

use ::node::engine::named::Archive;
use api::Caller;
use api::wire::{ErrorAnswer, Template, Volume};
use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{Extension, Request, State as Shared};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use http_body_util::BodyExt;
use membership::forward::Forwarded;
use storage::templates::Export;
use tokio::sync::mpsc;
use tokio_util::io::{StreamReader, SyncIoBridge};

use super::app::App;
use super::error::ApiError;
use super::extract::PathText;
use super::forward::forward;

/// Size of one chunk in bytes, and the number of chunks that may be buffered.
const CHUNK_BYTES: usize = 256 << 10;
pub(crate) const CHUNKS_BUFFERED: usize = 4;

/// Exports a template as one archive
///
/// The archive has the volumes that the template has mounted, omits zeros, and is not compressed. In a cluster it is read from any node that stores the
/// template. If data turns out to be lost during the export, the connection is closed before `Content-Length` bytes
/// have been sent.
#[utoipa::path(
    get,
    path = "/v1/templates/{name}/archive",
    tag = "templates",
    params(("name" = String, Path, description = "Name of the template")),
    responses((status = 200, description = "Archive of the template", content_type = "application/octet-stream"))
)]
pub(crate) async fn export(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    forwarded: Option<Extension<Forwarded>>,
    PathText(name): PathText,
    request: Request,
) -> Result<Response, ApiError> {
    let name = caller.name(&name)?;
    let archive = match app.services().templates.export_template(&name, forwarded.is_some()).await? {
        Export::Local(archive) => archive,
        Export::Remote(node) => return forward(&app, node, &caller, request).await,
    };
    Ok(respond_with(archive, name.to_string(), ()))
}

/// Exports a volume as one archive
///
/// The archive has the whole file system as of the last flush, without its zeros. If data turns out to be lost during the export,
/// the connection is closed before `Content-Length` bytes have been sent.
#[utoipa::path(
    get,
    path = "/v1/volumes/{name}/archive",
    tag = "volumes",
    params(("name" = String, Path, description = "Name of the volume")),
    responses((status = 200, description = "Archive of the volume", content_type = "application/octet-stream"))
)]
pub(crate) async fn export_volume(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(name): PathText,
) -> Result<Response, ApiError> {
    let slot = app.stream_slot(&caller)?;
    Ok(respond_with(app.services().volumes.export_archive(&caller, &name).await?, name, slot))
}

/// Imports a volume from an exported archive
#[utoipa::path(
    put,
    path = "/v1/volumes/{name}/archive",
    tag = "volumes",
    params(("name" = String, Path, description = "Name for the imported volume")),
    request_body(content = Vec<u8>, content_type = "application/octet-stream"),
    responses(
        (status = 200, description = "The volume is imported", body = Volume),
        (status = "4XX", description = "Refused; 422 BAD_IMAGE if the archive is corrupt", body = ErrorAnswer),
        (status = "5XX", description = "Failed; the volume was not imported", body = ErrorAnswer)
    )
)]
pub(crate) async fn import_volume(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(name): PathText,
    request: Request,
) -> Result<Json<Volume>, ApiError> {
    let (_slot, volumes) = (app.stream_slot(&caller)?, &app.services().volumes);
    let (sender, receiver) = mpsc::channel(CHUNKS_BUFFERED);
    let feeding = tokio::spawn(feed(request.into_body(), sender, app.limits().read_timeout));
    let imported = volumes.import_archive(&caller, &name, reader_of(receiver)).await;
    feeding.await.unwrap_or_default();
    imported?;
    Ok(Json(volumes.show_volume(&caller, &name).await?))
}

/// Streams an archive. `slot` is dropped at its end.
fn respond_with(Archive { size_bytes, reader }: Archive, name: String, slot: impl Send + 'static) -> Response {
    let (sender, mut receiver) = mpsc::channel(CHUNKS_BUFFERED);
    tokio::task::spawn_blocking(move || {
        let _slot = slot;
        if let Err(error) = send_chunks(reader, &sender) {
            tracing::error!(%error, name, "export failed");
            // The error closes the connection before the announced length is reached, which every client reports as a failure.
            sender.blocking_send(Err(error)).unwrap_or_default();
        }
    });
    let pieces = stream::poll_fn(move |context| receiver.poll_recv(context));
    let headers =
        [(header::CONTENT_TYPE, "application/octet-stream".to_owned()), (header::CONTENT_LENGTH, size_bytes.to_string())];
    (headers, Body::from_stream(pieces)).into_response()
}

/// Sends an archive in chunks, until it ends or the client disconnects.
fn send_chunks(mut archive: impl Read, sender: &mpsc::Sender<io::Result<Bytes>>) -> io::Result<()> {
    loop {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        let count = archive.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
        if count == 0 || sender.blocking_send(Ok(chunk.into())).is_err() {
            return Ok(());
        }
    }
}

/// Imports a template from an archive: verifies the archive, and adds its content to the store
///
/// A corrupt template of the same name is replaced.
#[utoipa::path(
    put,
    path = "/v1/templates/{name}/archive",
    tag = "templates",
    params(("name" = String, Path, description = "Name for the imported template")),
    request_body(content = Vec<u8>, content_type = "application/octet-stream"),
    responses(
        (status = 200, description = "The template is imported", body = Template),
        (
            status = "4XX",
            description = "Refused; 422 BAD_IMAGE if the archive is corrupt or cannot run on this host",
            body = ErrorAnswer
        ),
        (status = "5XX", description = "Failed; the template was not imported", body = ErrorAnswer)
    )
)]
pub(crate) async fn import(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(name): PathText,
    request: Request,
) -> Result<Json<Template>, ApiError> {
    // An archive has no size limit and could fill the disk, so only root and the user that runs the node may import it.
    caller.check_owner()?;
    let name = caller.name(&name)?;
    let (sender, receiver) = mpsc::channel(CHUNKS_BUFFERED);
    let feeding = tokio::spawn(feed(request.into_body(), sender, app.limits().read_timeout));
    let archive = Box::new(reader_of(receiver));
    let imported = app.services().templates.import_template(&name, archive).await;
    // The whole body is read even if the archive is refused, since a client that is still sending would miss the response.
    feeding.await.unwrap_or_default();
    imported?;
    Ok(Json(app.services().templates.show_template(&name, true).await?))
}

/// Sends the body's chunks to the importer, and fails if none arrives within `timeout`. Once the importer has stopped reading,
/// the rest is read and discarded.
pub(crate) async fn feed(mut body: Body, sender: mpsc::Sender<io::Result<Bytes>>, timeout: Duration) {
    let mut is_wanted = true;
    loop {
        let piece = match tokio::time::timeout(timeout, body.frame()).await {
            Ok(None) => return,
            Ok(Some(Ok(frame))) => match frame.into_data() {
                Ok(data) => Ok(data),
                Err(_) => continue,
            },
            Ok(Some(Err(error))) => Err(io::Error::other(error)),
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        };
        let is_over = piece.is_err();
        is_wanted = is_wanted && sender.send(piece).await.is_ok();
        if is_over {
            return;
        }
    }
}

/// Returns a blocking reader of the chunks that [`feed`] sends.
fn reader_of(mut chunks: mpsc::Receiver<io::Result<Bytes>>) -> impl Read + Send + 'static {
    SyncIoBridge::new(StreamReader::new(stream::poll_fn(move |context| chunks.poll_recv(context))))
}
