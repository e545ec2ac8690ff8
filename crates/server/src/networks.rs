//! Handlers for private networks.

use api::Caller;
use api::wire::{CreateNetworkRequest, Network, NetworksAnswer};
use axum::Json;
use axum::extract::{Extension, State as Shared};

use super::app::App;
use super::error::ApiError;
use super::extract::{JsonBody, PathText};

/// Lists private networks
#[utoipa::path(
    get,
    path = "/v1/networks",
    tag = "networks",
    responses((status = 200, description = "The caller's networks, with their members", body = NetworksAnswer))
)]
pub(crate) async fn list(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<NetworksAnswer>, ApiError> {
    Ok(Json(app.services().networks.list_networks(&caller).await?))
}

/// Creates a private network
///
/// Machines join it with `terms.networks` of their fork.
#[utoipa::path(
    put,
    path = "/v1/networks/{name}",
    tag = "networks",
    params(("name" = String, Path, description = "Name for the network")),
    request_body = CreateNetworkRequest,
    responses((status = 200, description = "The network is created", body = Network))
)]
pub(crate) async fn create(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(name): PathText,
    JsonBody(request): JsonBody<CreateNetworkRequest>,
) -> Result<Json<Network>, ApiError> {
    Ok(Json(app.services().networks.create_network(&caller, &name, request).await?))
}

/// Removes a private network
///
/// Refused while it has running or paused members.
#[utoipa::path(
    delete,
    path = "/v1/networks/{name}",
    tag = "networks",
    params(("name" = String, Path, description = "Name of the network")),
    responses((status = 200, description = "The network is removed", body = Network))
)]
pub(crate) async fn remove(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(name): PathText,
) -> Result<Json<Network>, ApiError> {
    Ok(Json(app.services().networks.remove_network(&caller, &name).await?))
}
