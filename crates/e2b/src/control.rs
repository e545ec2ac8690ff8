//! Routes of E2B's control API, with authentication and forwarding to the sandbox's node.

use std::sync::Arc;

use api::Caller;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode, Uri};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::Response;
use axum::routing::{get, post, put};
use axum::{Extension, Router};
use tenants::users::{Level, digest_of_key};
use tower_http::catch_panic::CatchPanicLayer;

use crate::access::{Requester, check_level};
use crate::sandbox::{Sandbox, id_of};
use crate::{
    Gateway, Origin, Refusal, builds, catalog, create, forward, header_text, sandboxes, secrets, segment_after, templates,
    volume_files, volumes,
};

pub(crate) fn router(gateway: &Arc<Gateway>) -> Router {
    let of_sandbox = Router::new()
        .route("/sandboxes/{id}", get(sandboxes::show).delete(sandboxes::kill))
        .route("/sandboxes/{id}/connect", post(sandboxes::connect))
        .route("/v2/sandboxes/{id}/connect", post(sandboxes::connect))
        .route("/sandboxes/{id}/resume", post(sandboxes::resume))
        .route("/sandboxes/{id}/pause", post(sandboxes::pause))
        .route("/sandboxes/{id}/timeout", post(sandboxes::set_timeout))
        .route("/sandboxes/{id}/network", put(sandboxes::set_network))
        .route("/sandboxes/{id}/metrics", get(sandboxes::metrics))
        .route("/sandboxes/{id}/logs", get(sandboxes::logs))
        .route("/v2/sandboxes/{id}/logs", get(sandboxes::logs))
        .route("/sandboxes/{id}/fork", post(create::fork))
        .route("/sandboxes/{id}/snapshots", post(templates::snapshot))
        .route_layer(from_fn_with_state(gateway.clone(), route_to_node));
    let route_to_build_node = from_fn_with_state(gateway.clone(), builds::route_to_node);
    let of_build = Router::new()
        .route("/templates/{id}/files/{hash}", get(builds::where_to_upload))
        .route("/v2/templates/{id}/builds/{build}", post(builds::start))
        .route("/templates/{id}/builds/{build}/status", get(builds::status))
        .route("/templates/{id}/builds/{build}/logs", get(builds::logs))
        .route_layer(route_to_build_node.clone());
    let of_volume = Router::new()
        .route("/volumecontent/{id}/path", get(volume_files::describe).patch(volume_files::change).delete(volume_files::remove))
        .route("/volumecontent/{id}/dir", get(volume_files::list).post(volume_files::make_directory))
        .route("/volumecontent/{id}/file", get(volume_files::read).put(volume_files::write))
        .route_layer(CatchPanicLayer::new())
        .route_layer(from_fn_with_state(gateway.clone(), audit))
        .route_layer(from_fn_with_state(gateway.clone(), volumes::authenticate));
    let unsupported = async |method: Method, uri: Uri| Refusal::unsupported(format!("{method} {}", uri.path()));
    Router::new()
        .route("/sandboxes", get(sandboxes::list).post(create::create))
        .route("/v2/sandboxes", get(sandboxes::list).post(create::create))
        .route("/snapshots", get(templates::snapshots))
        .route("/v3/templates", post(builds::begin))
        .route("/templates", get(catalog::list))
        .route("/v2/templates", get(catalog::list))
        .route("/templates/{id}", get(catalog::show).delete(templates::remove))
        .route("/v2/templates/{id}", get(catalog::show))
        .route("/templates/{id}/builds", get(catalog::builds))
        .route("/templates/{id}/tags", get(catalog::tags))
        .route("/templates/aliases/{name}", get(templates::show))
        .route("/templates/tags", post(catalog::assign_tags).delete(catalog::remove_tags))
        .route("/volumes", get(volumes::list).post(volumes::create))
        .route("/volumes/{id}", get(volumes::show).delete(volumes::remove))
        .route("/secrets", get(secrets::list).post(secrets::create))
        .route("/secrets/{id}", get(secrets::show).post(secrets::update).delete(secrets::remove))
        .merge(of_sandbox)
        .merge(of_build)
        .fallback(unsupported)
        .method_not_allowed_fallback(unsupported)
        .layer(from_fn(admit))
        .layer(CatchPanicLayer::new())
        .layer(from_fn_with_state(gateway.clone(), audit))
        .layer(from_fn_with_state(gateway.clone(), identify))
        // These routes need no API key: a volume has its own token, the health check is for load balancers, and an upload has a
        // secret in its URL.
        .merge(of_volume)
        .route("/health", get(async || StatusCode::NO_CONTENT))
        .route("/templates/{id}/uploads/{hash}", put(builds::upload).route_layer(route_to_build_node))
        .with_state(gateway.clone())
}

async fn identify(State(gateway): State<Arc<Gateway>>, mut request: Request, next: Next) -> Result<Response, Refusal> {
    let credential = digest_of_key(header_text(request.headers(), "x-api-key"));
    let caller = match credential {
        Some(credential) => gateway.services.users.authenticate(credential).await?,
        None => Caller::stranger(),
    };
    if request.method() != Method::GET && caller.rights.is_some() {
        gateway.audit.check()?;
    }
    if request.extensions().get::<Origin>().is_some_and(|origin| origin.hops == 0) {
        gateway.services.quotas.admit_request(&caller)?;
    }

    if let Some(credential) = credential.filter(|_| caller.rights.is_some()) {
        Requester::set(&request, credential);
    }
    if let Some(origin) = request.extensions_mut().get_mut::<Origin>() {
        origin.credential = credential;
    }
    request.extensions_mut().insert(caller);
    Ok(next.run(request).await)
}

async fn audit(State(gateway): State<Arc<Gateway>>, request: Request, next: Next) -> Response {
    Arc::clone(&gateway.audit).record(request, next).await
}

async fn admit(Extension(caller): Extension<Caller>, request: Request, next: Next) -> Result<Response, Refusal> {
    check_level(&caller, if request.method() == Method::GET { Level::Read } else { Level::Submit })?;
    Ok(next.run(request).await)
}

/// Middleware that finds the sandbox of a request, or forwards the request to its node. Handlers get a sandbox that runs on
/// this node or is paused.
async fn route_to_node(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    mut request: Request,
    next: Next,
) -> Result<Response, Refusal> {
    let given = segment_after(request.uri(), "sandboxes").to_owned();
    let unknown = || Refusal::not_found(format!("sandbox {given:.64}"));
    let found = gateway.services.locator.find(id_of(&given).ok_or_else(unknown)?, None).await?;
    let found = found.filter(|found| caller.sees(&found.record.tenant)).ok_or_else(unknown)?;
    if let Some(node) = found.node.filter(|node| !gateway.is_own(*node)) {
        return forward(&gateway, node, request).await;
    }
    request.extensions_mut().insert(Sandbox::from(found));
    Ok(next.run(request).await)
}
