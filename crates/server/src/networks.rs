//! Handlers for private networks.

use api::Caller;
use api::wire::{CreateNetworkRequest, Joined, Network, NetworksAnswer, SetNetworksRequest};
use axum::Json;
use axum::extract::{Extension, State as Shared};

use super::app::App;
use super::error::ApiError;
use super::extract::{JsonBody, PathText};

/// Lists private networks
///
/// The copies of groups have networks of their own, named `ORIGINAL@SUFFIX`, which exist as long as they have members.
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
/// Machines join it with `terms.networks` of their fork, or with `POST /v1/machines/{id}/networks`.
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

/// Replaces the private networks of a running machine
///
/// A member keeps its address, and its connections on the networks that it stays on. The running members of the networks must be
/// on the machine's node.
#[utoipa::path(
    post,
    path = "/v1/machines/{id}/networks",
    tag = "networks",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID")),
    request_body = SetNetworksRequest,
    responses((status = 200, description = "The machine is on exactly these networks", body = Joined))
)]
pub(crate) async fn set(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
    JsonBody(request): JsonBody<SetNetworksRequest>,
) -> Result<Json<Joined>, ApiError> {
    Ok(Json(app.services().joins.set_networks(&caller, &id, request).await?))
}
