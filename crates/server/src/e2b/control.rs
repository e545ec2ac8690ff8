//! The routes of E2B's control API, who may use them, and which node answers.

use api::Caller;
use axum::extract::{Request, State as Shared};
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post, put};
use axum::{Extension, Json, Router};
use control::state::Level;
use coordinator::operations::users::digest_of_key;
use serde::Deserialize;
use serde_json::Value;
use tower_http::catch_panic::CatchPanicLayer;

use super::error::query;
use super::sandbox::{Sandbox, id_of};
use super::{Refusal, builds, catalog, create, is_own, pass_on, sandboxes, templates, text_of};
use crate::{ApiError, App, audit};

/// Rows of a list unless the request says, and at most.
const PAGE: usize = 100;
const PAGE_MAX: usize = 10_000;

pub(super) fn router(app: &App) -> Router {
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
        .route_layer(from_fn_with_state(app.clone(), at_its_node));
    let at_the_builds_node = from_fn_with_state(app.clone(), builds::at_its_node);
    let of_build = Router::new()
        .route("/templates/{id}/files/{hash}", get(builds::where_to_upload))
        .route("/v2/templates/{id}/builds/{build}", post(builds::start))
        .route("/templates/{id}/builds/{build}/status", get(builds::status))
        .route_layer(at_the_builds_node.clone());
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
        .merge(of_sandbox)
        .merge(of_build)
        .fallback(unsupported)
        .method_not_allowed_fallback(unsupported)
        .layer(from_fn(admit))
        .layer(CatchPanicLayer::new())
        .layer(from_fn_with_state(app.clone(), audit::note))
        .layer(from_fn_with_state(app.clone(), identify))
        // Without a key: one is for load balancers, and the other has a secret in its URL.
        .route("/health", get(async || StatusCode::NO_CONTENT))
        .route("/templates/{id}/uploads/{hash}", put(builds::upload).route_layer(at_the_builds_node))
        .with_state(app.clone())
}

async fn identify(Shared(app): Shared<App>, mut request: Request, next: Next) -> Result<Response, Refusal> {
    let caller = match digest_of_key(text_of(request.headers(), "x-api-key")) {
        Some(credential) => app.user(credential).await?,
        None => Caller::stranger(),
    };
    if let Some(audit) = app.audit().filter(|_| request.method() != Method::GET && caller.rights.is_some()) {
        audit.check().map_err(ApiError::from)?;
    }
    request.extensions_mut().insert(caller);
    Ok(next.run(request).await)
}

async fn admit(Extension(caller): Extension<Caller>, request: Request, next: Next) -> Result<Response, Refusal> {
    check_level(&caller, if request.method() == Method::GET { Level::Read } else { Level::Submit })?;
    Ok(next.run(request).await)
}

pub(super) fn check_level(caller: &Caller, level: Level) -> Result<(), Refusal> {
    match &caller.rights {
        None => {
            Err(Refusal::new(StatusCode::UNAUTHORIZED, "the API key is of no user of this cluster (farfork user add --e2b)"))
        }
        Some(rights) if rights.level < level => Err(caller.denied(format!("it takes level {level:?}").to_lowercase()).into()),
        Some(_) => Ok(()),
    }
}

/// Finds the sandbox of a request. Handlers get one that runs here, or is paused.
async fn at_its_node(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    mut request: Request,
    next: Next,
) -> Result<Response, Refusal> {
    let given = after(request.uri(), "sandboxes").to_owned();
    let unknown = || Refusal::not_found(format!("sandbox {given:.64}"));
    let found = app.operations().find(id_of(&given).ok_or_else(unknown)?, None).await?;
    let found = found.filter(|found| caller.sees(&found.record.tenant)).ok_or_else(unknown)?;
    if let Some(node) = found.node.filter(|node| !is_own(&app, *node)) {
        return pass_on(&app, node, request).await;
    }
    request.extensions_mut().insert(Sandbox::from(found));
    Ok(next.run(request).await)
}

/// The part of a path that follows this one.
pub(super) fn after<'a>(uri: &'a Uri, part: &str) -> &'a str {
    uri.path().split('/').skip_while(|one| *one != part).nth(1).unwrap_or_default()
}

/// The page of a list that is asked for. Pages begin at a row's key, not at a count: who kills what a page has misses nothing.
pub(super) fn page(uri: &Uri, mut rows: Vec<(String, Value)>) -> Result<Response, Refusal> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Page {
        order: Option<String>,
        limit: Option<usize>,
        next_token: Option<String>,
    }
    let Page { order, limit, next_token } = query(uri)?;
    let compare = |one: &String, other: &String| if order.as_deref() == Some("asc") { one.cmp(other) } else { other.cmp(one) };
    rows.sort_by(|(one, _), (other, _)| compare(one, other));
    let first = next_token.filter(|token| !token.is_empty());
    let mut rest = rows.into_iter().skip_while(|(key, _)| first.as_ref().is_some_and(|first| compare(key, first).is_lt()));
    let rows: Vec<Value> = rest.by_ref().take(limit.unwrap_or(PAGE).clamp(1, PAGE_MAX)).map(|(_, row)| row).collect();
    let mut response = Json(rows).into_response();
    if let Some(Ok(next)) = rest.next().map(|(key, _)| HeaderValue::try_from(key)) {
        response.headers_mut().insert("x-next-token", next);
    }
    Ok(response)
}
