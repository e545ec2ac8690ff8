//! Handlers for a node's image store. A request that names another node is forwarded to it, without a timeout.

use api::Caller;
use api::wire::{CollectAnswer, CollectQuery, ExtentsAnswer, ObjectsAnswer, ScrubAnswer, StoreAnswer, StoreQuery};
use axum::Json;
use axum::extract::{Extension, Request, State as Shared};
use axum::http::Extensions;
use axum::response::{IntoResponse, Response};
use membership::forward::Forwarded;
use types::NodeId;

use super::app::App;
use super::audit_log::AuditSubject;
use super::error::ApiError;
use super::extract::{PathText, QueryOf};
use super::forward::forward;

/// Shows how a node's store is used
///
/// A caller that is limited to one tenant gets only that tenant's figures, and no totals.
#[utoipa::path(
    get,
    path = "/v1/store",
    tag = "store",
    params(StoreQuery),
    responses((status = 200, description = "Use of the store", body = StoreAnswer))
)]
pub(crate) async fn usage(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    QueryOf(query): QueryOf<StoreQuery>,
    request: Request,
) -> Result<Response, ApiError> {
    match other_node(&app, &query, request.extensions()).await? {
        Some(node) => forward(&app, node, &caller, request).await,
        None => Ok(Json(app.services().store.store_usage(&caller).await?).into_response()),
    }
}

/// Lists everything that the cluster stores
///
/// Templates, builds, snapshots, entries of the build cache, checkpoints, paused machines, versions of volumes and outputs of
/// finished jobs, each with what keeps it alive and the nodes that have it.
#[utoipa::path(
    get,
    path = "/v1/store/objects",
    tag = "store",
    responses((status = 200, description = "The stored objects of the caller's tenants", body = ObjectsAnswer))
)]
pub(crate) async fn objects(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<ObjectsAnswer>, ApiError> {
    Ok(Json(app.services().store.list_objects(&caller).await?))
}

/// Collects garbage: frees all data in a node's store that no image needs
///
/// Machines keep running, and images can be forked and saved meanwhile. The response is sent when the collection is complete. A
/// caller that is limited to one tenant collects only that tenant's garbage. In a cluster, the node first deletes its files of
/// removed objects, and its surplus copies.
#[utoipa::path(
    post,
    path = "/v1/store/gc",
    tag = "store",
    params(CollectQuery),
    responses((status = 200, description = "The garbage was collected", body = CollectAnswer))
)]
pub(crate) async fn collect(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    QueryOf(query): QueryOf<CollectQuery>,
    request: Request,
) -> Result<Response, ApiError> {
    match other_node(&app, &StoreQuery { on: query.on.clone() }, request.extensions()).await? {
        Some(node) => forward(&app, node, &caller, request).await,
        None => Ok(Json(app.services().store.collect_garbage(&caller, &query).await?).into_response()),
    }
}

/// Scrubs a node's store: verifies all data, and repairs it from other copies
///
/// The response is sent when the whole store has been read. Its status is 200 even if damage remains. A caller that is limited to
/// one tenant scrubs only that tenant's data.
#[utoipa::path(
    post,
    path = "/v1/store/scrub",
    tag = "store",
    params(StoreQuery),
    responses((status = 200, description = "The store was scrubbed; `damaged` lists what could not be repaired", body = ScrubAnswer))
)]
pub(crate) async fn scrub(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    QueryOf(query): QueryOf<StoreQuery>,
    request: Request,
) -> Result<Response, ApiError> {
    match other_node(&app, &query, request.extensions()).await? {
        Some(node) => forward(&app, node, &caller, request).await,
        None => Ok(Json(app.services().store.scrub_store(&caller).await?).into_response()),
    }
}

/// Shows which parts of an image have arrived on a node
#[utoipa::path(
    get,
    path = "/v1/images/{id}/extents",
    tag = "images",
    params(("id" = String, Path, description = "ID of the image, or its last 4 or more hex digits; or its digest"), StoreQuery),
    responses((status = 200, description = "The map of its extents", body = ExtentsAnswer))
)]
pub(crate) async fn extents(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
    QueryOf(query): QueryOf<StoreQuery>,
    request: Request,
) -> Result<Response, ApiError> {
    match other_node(&app, &query, request.extensions()).await? {
        Some(node) => forward(&app, node, &caller, request).await,
        None => Ok(Json(app.services().images.image_extents(&caller, id).await?).into_response()),
    }
}

/// Returns the node to forward a request to, and names it in the audit log. A request is forwarded at most once.
async fn other_node(app: &App, query: &StoreQuery, extensions: &Extensions) -> Result<Option<NodeId>, ApiError> {
    let Some(on) = query.on.as_ref().filter(|_| extensions.get::<Forwarded>().is_none()) else { return Ok(None) };
    let node = app.services().nodes.other_node(on).await?;
    if let Some((node, about)) = node.zip(extensions.get::<AuditSubject>()) {
        about.set(|| format!("node {node}"));
    }
    Ok(node)
}
