//! Middleware that translates between names and IDs.

use api::Caller;
use api::rules::is_machine_name;
use axum::body::{Body, to_bytes};
use axum::extract::{MatchedPath, Request, State as Shared};
use axum::http::header;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use membership::forward::Forwarded;

use super::app::App;
use super::error::ApiError;

/// The paths that continue with a machine's ID or name.
const MACHINE_PATHS: [&str; 3] = ["/v1/machines/", "/v1/paused/", "/v1/histories/"];
/// Maximum size of an error response.
const ERROR_BYTES_MAX: usize = 16 << 20;

/// Request extension with the ID of the machine that the path has named. The router has already read the path's parameters.
#[derive(Clone)]
pub(crate) struct Resolved(pub(crate) String);

/// Replaces a machine's name in the path with its ID.
pub(crate) async fn of_machines(Shared(app): Shared<App>, mut request: Request, next: Next) -> Result<Response, ApiError> {
    let target = request.uri().path_and_query().map_or("", |target| target.as_str());
    let Some((prefix, rest)) = MACHINE_PATHS.iter().find_map(|prefix| Some((prefix, target.strip_prefix(prefix)?))) else {
        return Ok(next.run(request).await);
    };
    let (given, rest) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    // Only the slash after a tenant needs to be encoded.
    let given = given.replace("%2F", "/").replace("%2f", "/");
    if is_machine_name(&given) && request.extensions().get::<MatchedPath>().is_some() {
        let rest = rest.to_owned();
        let caller = request.extensions().get::<Caller>().expect("the connection adds the caller to each request").clone();
        let id = app.services().locator.names().resolve(&caller, &given).await?;
        *request.uri_mut() = format!("{prefix}{id}{rest}").parse().map_err(|_| ApiError::unknown_route())?;
        request.extensions_mut().insert(Resolved(id));
    }
    Ok(next.run(request).await)
}

/// Replaces the IDs of nodes with their names in errors for users. The layers that create errors know only the IDs.
pub(crate) async fn of_nodes(Shared(app): Shared<App>, request: Request, next: Next) -> Response {
    let is_forwarded = request.extensions().get::<Forwarded>().is_some();
    let response = next.run(request).await;
    if is_forwarded || !(response.status().is_client_error() || response.status().is_server_error()) {
        return response;
    }
    let (mut head, body) = response.into_parts();
    let Ok(bytes) = to_bytes(body, ERROR_BYTES_MAX).await else { return ApiError::internal().into_response() };
    head.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(head, Body::from(app.services().nodes.with_names(&String::from_utf8_lossy(&bytes))))
}
