//! Handlers for builds from images and Dockerfiles.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use api::Caller;
use api::wire::{BuildEvent, BuildSource, ClusterBuildRequest, ErrorAnswer, PruneAnswer};
use axum::Json;
use axum::body::{Body, BodyDataStream, Bytes};
use axum::extract::{Extension, Request, State as Shared};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use builds::{BuildError, PreparedBuild};
use control::state::Rights;
use futures_util::{StreamExt, stream};
use membership::forward::{Forwarded, Lane};
use serde::Deserialize;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tracing::Instrument;
use utoipa::IntoParams;

use super::app::{App, StreamSlot};
use super::audit_log::AuditSubject;
use super::error::ApiError;
use super::extract::QueryOf;
use super::forward::forward;

/// Maximum size of the JSON object at the start of the body, in bytes.
const REQUEST_BYTES_MAX: usize = 2 << 20;
/// Maximum size of the whole body: the largest context with its tar headers.
const BODY_BYTES_MAX: usize = 5 << 30;
/// Maximum size of the whole body if the source is an archive.
const ARCHIVE_BODY_BYTES_MAX: usize = 17 << 30;
/// Maximum size of a build's events, in bytes. They are queued in memory for a slow client.
const LOG_BYTES_MAX: usize = 16 << 20;
/// Interval of the empty lines by which proxies and both ends see that a quiet build's connection is alive.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);

/// Builds a template from an image, a Dockerfile, an archive, or a template of another size
///
/// For a Dockerfile, the JSON object may be followed by a newline and the build context, as an uncompressed tar archive of at most
/// 4 GiB. An archive of images follows in the same way, and has at most 16 GiB. The response has one event per line, and empty
/// lines; the last event is `done` or `error`. Closing the connection cancels the build. A Dockerfile, an archive, `no_cache`,
/// `start` settings other than `no_command`, and a `name` that does not begin with `docker.pulled.` need the level `admin`.
/// Without a name, or with one that begins with `docker.image.`, the tenant's permission `submit_builds` suffices.
#[utoipa::path(
    post,
    path = "/v1/builds",
    tag = "templates",
    request_body = ClusterBuildRequest,
    responses(
        (status = 200, description = "Events of the build", body = BuildEvent, content_type = "application/x-ndjson"),
        (status = "4XX", description = "Refused; 422 BUILD_FAILED if the Dockerfile is invalid", body = ErrorAnswer),
        (status = "5XX", description = "Failed; nothing was built", body = ErrorAnswer)
    )
)]
pub(crate) async fn build_in_cluster(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(about): Extension<AuditSubject>,
    forwarded: Option<Extension<Forwarded>>,
    request: Request,
) -> Result<Response, ApiError> {
    let body = request.into_body().into_data_stream();
    let mut upload = Upload { body, timeout: app.limits().read_timeout, received: 0, bytes_max: BODY_BYTES_MAX };
    let (request, head, length) = upload.request().await?;
    if matches!(request.from, BuildSource::Archive(_)) {
        upload.bytes_max = ARCHIVE_BODY_BYTES_MAX;
    }

    let prepared = app.services().builds.prepare_build(&caller, request).map_err(ApiError::from);
    let (prepared, slot) = match prepared.and_then(|prepared| Ok((prepared, app.stream_slot(&caller)?))) {
        Ok(admitted) => admitted,
        Err(error) => {
            // A client that is still sending would miss the response.
            while let Ok(Some(_)) = upload.next().await {}
            return Err(error);
        }
    };
    about.set(|| prepared.subject());
    if let Some(template) = prepared.template() {
        builds::built_in::ensure(&app.services().builds, &caller, &template.to_string()).await?;
    }
    if let Some(node) = app.services().builds.node_for_build(&prepared).await.filter(|_| forwarded.is_none()) {
        let body = Body::from_stream(stream::iter([Ok(head)]).chain(upload.body));
        let request = Request::post("/v1/builds").extension(Lane::Long).body(body).expect("the request is valid");
        return forward(&app, node, &caller, request).await;
    }

    let mut file = tokio::fs::File::from_std(app.services().builds.build_file()?);
    let (mut piece, mut is_before_context) = (Some(head.slice(length..)), true);
    while let Some(bytes) = piece {
        let bytes = if is_before_context { bytes.trim_ascii_start() } else { &bytes };
        is_before_context &= bytes.is_empty();
        if !is_before_context && !prepared.has_context() {
            return Err(ApiError::bad_request("only the request for a Dockerfile or an archive may be followed by a file"));
        }
        file.write_all(bytes).await.map_err(BuildError::Io)?;
        piece = upload.next().await?;
    }
    file.flush().await.map_err(BuildError::Io)?;
    Ok(start(app, caller, prepared, file.into_std().await, slot))
}

/// Starts a build, and returns the response with its events. Dropping the response's body cancels the build.
fn start(app: App, caller: Caller, prepared: PreparedBuild<'static>, context: std::fs::File, slot: StreamSlot) -> Response {
    let (sender, receiver) = mpsc::unbounded_channel::<Bytes>();
    let run = async move {
        let line = |event: &BuildEvent| Bytes::from(serde_json::to_string(event).expect("events are plain data") + "\n");
        let logged = AtomicUsize::new(0);
        let log = |event: BuildEvent| {
            let mut bytes = line(&event);
            let before = logged.fetch_add(bytes.len(), Ordering::Relaxed);
            if before + bytes.len() > LOG_BYTES_MAX {
                bytes = line(&BuildEvent::Warning(format!("the log is cut off after {} MiB", LOG_BYTES_MAX >> 20)));
            }
            if before <= LOG_BYTES_MAX {
                sender.send(bytes).unwrap_or_default();
            }
        };
        tokio::select! {
            outcome = app.services().builds.build(&caller, prepared, Some(context), &log) => {
                let last = outcome.map_or_else(|error| BuildEvent::Error(error.body()), BuildEvent::Done);
                sender.send(line(&last)).unwrap_or_default();
            }
            () = sender.closed() => tracing::info!("cancelled a build: its client has disconnected"),
        }
        drop(slot);
    };
    tokio::spawn(run.in_current_span());
    let lines = stream::unfold(receiver, |mut receiver| async move {
        let line =
            tokio::time::timeout(HEARTBEAT_INTERVAL, receiver.recv()).await.unwrap_or(Some(Bytes::from_static(b"\n")))?;
        Some((Ok::<Bytes, !>(line), receiver))
    });
    ([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines)).into_response()
}

/// A request body with a size limit, and a timeout between its chunks.
struct Upload {
    body: BodyDataStream,
    timeout: Duration,
    received: usize,
    bytes_max: usize,
}

impl Upload {
    async fn next(&mut self) -> Result<Option<Bytes>, ApiError> {
        let piece =
            tokio::time::timeout(self.timeout, self.body.next()).await.map_err(|_| ApiError::slow_request(self.timeout))?;
        let piece = piece.transpose().map_err(|error| ApiError::bad_request(format!("cannot read the body: {error}")))?;
        self.received += piece.as_ref().map_or(0, Bytes::len);
        if self.received > self.bytes_max { Err(ApiError::body_too_large(self.bytes_max)) } else { Ok(piece) }
    }

    /// Reads the JSON object at the start. Returns it with all bytes that were read, and its length in them.
    async fn request(&mut self) -> Result<(ClusterBuildRequest, Bytes, usize), ApiError> {
        let mut head = Vec::new();
        loop {
            let piece = self.next().await?;
            head.extend(piece.iter().flatten());
            if piece.as_ref().is_none_or(|piece| piece.contains(&b'}')) {
                let mut values = serde_json::Deserializer::from_slice(&head).into_iter::<ClusterBuildRequest>();
                match (values.next(), values.byte_offset()) {
                    (Some(Ok(request)), length) => return Ok((request, head.into(), length)),
                    (Some(Err(error)), _) if error.is_eof() && piece.is_some() => {}
                    (Some(Err(error)), _) => return Err(ApiError::bad_json(&error)),
                    (None, _) => return Err(ApiError::bad_request("the request has no body")),
                }
            }
            if head.len() > REQUEST_BYTES_MAX {
                return Err(ApiError::body_too_large(REQUEST_BYTES_MAX));
            }
        }
    }
}

/// Parameters of a request to empty the build cache.
#[derive(Clone, Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct PruneQuery {
    /// Tenant whose cache is emptied; by default all that the caller may access.
    tenant: Option<String>,
}

/// Empties the build cache
///
/// Removes the caller's cache entries on all nodes, except those that a named template points at, and the responding node's
/// downloaded layers and cache mounts. Builds that are running may fail. This needs the level `admin`, or the tenant's
/// permission `submit_builds`.
#[utoipa::path(
    post,
    path = "/v1/builds/prune",
    tag = "templates",
    params(PruneQuery),
    responses((status = 200, description = "The cache was pruned", body = PruneAnswer))
)]
pub(crate) async fn prune(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    QueryOf(query): QueryOf<PruneQuery>,
) -> Result<Json<PruneAnswer>, ApiError> {
    app.services().quotas.check_may_build(&caller, None, "prune the build cache")?;

    let tenant = caller.tenant_for(query.tenant.as_deref())?;
    let rights = caller.rights.as_ref().map(|rights| Rights { level: rights.level, tenant });
    Ok(Json(app.services().builds.prune_builds(&Caller { rights, ..caller }).await?))
}
