//! Handlers for the cluster and its nodes.

use ::node::NodeError;
use api::Caller;
use api::wire::{
    ClusterAnswer, ErrorAnswer, ExplainAnswer, ExplainQuery, PoolAnswer, PoolRequest, PoolsAnswer, Role, TokenAnswer,
    TokenRequest,
};
use axum::extract::{Path, State as Shared};
use axum::{Extension, Json};
use control::apply::TOKEN_TERM;
use control::state;
use coordinator::nodes::Change;
use membership::forward::Forwarded;
use serde::Deserialize;
use types::Name;
use utoipa::IntoParams;

use super::app::App;
use super::audit_log::AuditSubject;
use super::description::LOG_FAILURES;
use super::error::ApiError;
use super::extract::{JsonBody, PathText, QueryOf};

/// Parameters of a request for the state of the cluster.
#[derive(Clone, Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct StaleQuery {
    /// Whether to respond from this node's copy of the state, which may be out of date but needs no quorum; `false` by default.
    #[serde(default)]
    stale: bool,
}

/// Shows the cluster and its nodes
#[utoipa::path(
    get,
    path = "/v1/cluster",
    tag = "cluster",
    params(StaleQuery),
    responses(
        (status = 200, description = "State of the cluster", body = ClusterAnswer),
        (status = "4XX", description = "Refused; 409 NO_CLUSTER if the node is not in a cluster", body = ErrorAnswer),
        (status = "5XX", description = "503 NO_QUORUM if a majority of the voters is unreachable", body = ErrorAnswer)
    )
)]
pub(crate) async fn show(
    Shared(app): Shared<App>,
    QueryOf(query): QueryOf<StaleQuery>,
) -> Result<Json<ClusterAnswer>, ApiError> {
    Ok(Json(app.services().nodes.cluster_status(query.stale).await?))
}

/// Creates a token that lets one new node join the cluster
#[utoipa::path(
    post,
    path = "/v1/cluster/tokens",
    tag = "cluster",
    request_body = TokenRequest,
    responses(
        (status = 200, description = "Token for the new node", body = TokenAnswer),
        (status = "4XX", description = "Refused; 403 NOT_A_VOTER if this node is not a voter", body = ErrorAnswer)
    )
)]
pub(crate) async fn token(
    Shared(app): Shared<App>,
    Extension(about): Extension<AuditSubject>,
    forwarded: Option<Extension<Forwarded>>,
    JsonBody(request): JsonBody<TokenRequest>,
) -> Result<Json<TokenAnswer>, ApiError> {
    about.set(|| format!("{}, {:?}", request.name, request.role));
    let name = Name::parse(&request.name).map_err(NodeError::from)?;
    let role = match request.role {
        Role::Voter => state::Role::Voter,
        Role::Learner => state::Role::Learner,
    };
    let token = app.services().nodes.token(&name, role, forwarded.map(|Extension(from)| from)).await?.to_string();
    Ok(Json(TokenAnswer { token: token.into(), expires_in_s: TOKEN_TERM.as_secs() }))
}

/// Creates a pool of workers, which join with one reusable token, or replaces its token
#[utoipa::path(
    post,
    path = "/v1/cluster/pools",
    tag = "cluster",
    request_body = PoolRequest,
    responses((status = 200, description = "Token for the workers", body = PoolAnswer))
)]
pub(crate) async fn add_pool(
    Shared(app): Shared<App>,
    Extension(about): Extension<AuditSubject>,
    forwarded: Option<Extension<Forwarded>>,
    JsonBody(request): JsonBody<PoolRequest>,
) -> Result<Json<PoolAnswer>, ApiError> {
    about.set(|| request.name.clone());
    let token = app.services().nodes.add_pool(&request, forwarded.map(|Extension(from)| from)).await?;
    Ok(Json(PoolAnswer { token: token.to_string().into() }))
}

/// Lists the pools of workers
#[utoipa::path(
    get,
    path = "/v1/cluster/pools",
    tag = "cluster",
    responses((status = 200, description = "List of pools", body = PoolsAnswer))
)]
pub(crate) async fn pools(Shared(app): Shared<App>) -> Result<Json<PoolsAnswer>, ApiError> {
    Ok(Json(app.services().nodes.pools().await?))
}

/// Revokes the token of a pool; its workers stay
#[utoipa::path(
    delete,
    path = "/v1/cluster/pools/{name}",
    tag = "cluster",
    params(("name" = String, Path, description = "Name of the pool")),
    responses((status = 200, description = "The remaining pools", body = PoolsAnswer))
)]
pub(crate) async fn remove_pool(
    Shared(app): Shared<App>,
    forwarded: Option<Extension<Forwarded>>,
    PathText(name): PathText,
) -> Result<Json<PoolsAnswer>, ApiError> {
    app.services().nodes.remove_pool(&name, forwarded.map(|Extension(from)| from)).await?;
    Ok(Json(app.services().nodes.pools().await?))
}

/// Change to a node: `cordon` stops placing new machines on it; `drain` also moves its images to other nodes; `uncordon` and
/// `undrain` undo these; `revoke` excludes the node from the cluster permanently.
#[derive(utoipa::ToSchema)]
#[schema(rename_all = "lowercase")]
#[expect(dead_code, reason = "only used in the OpenAPI document")]
enum NodeVerb {
    Cordon,
    Uncordon,
    Drain,
    Undrain,
    Revoke,
}

/// Cordons, uncordons, drains, undrains or revokes a node
#[utoipa::path(
    post,
    path = "/v1/nodes/{id}/{verb}",
    tag = "cluster",
    params(
        ("id" = String, Path, description = "Name of the node, its ID, or the last 4 or more hex digits of its ID"),
        ("verb" = inline(NodeVerb), Path, description = "Change to the node")
    ),
    responses(
        (status = 200, description = "The node is changed", body = ClusterAnswer),
        (status = "5XX", description = LOG_FAILURES, body = ErrorAnswer)
    )
)]
pub(crate) async fn change(
    Shared(app): Shared<App>,
    forwarded: Option<Extension<Forwarded>>,
    Path((given, verb)): Path<(String, String)>,
) -> Result<Json<ClusterAnswer>, ApiError> {
    let change = match verb.as_str() {
        "cordon" => Change::Cordon,
        "uncordon" => Change::Uncordon,
        "drain" => Change::Drain,
        "undrain" => Change::Undrain,
        "revoke" => Change::Revoke,
        _ => return Err(ApiError::unknown_route()),
    };
    let warnings = app.services().nodes.change_node(&given, change, forwarded.map(|Extension(from)| from)).await?;
    let Json(cluster) = show(Shared(app), QueryOf(StaleQuery { stale: true })).await?;
    Ok(Json(ClusterAnswer { warnings, ..cluster }))
}

/// Removes a lost or empty node from the cluster
#[utoipa::path(
    delete,
    path = "/v1/nodes/{id}",
    tag = "cluster",
    params(("id" = String, Path, description = "Name of the node, its ID, or the last 4 or more hex digits of its ID")),
    responses(
        (status = 200, description = "The node is removed", body = ClusterAnswer),
        (status = "5XX", description = LOG_FAILURES, body = ErrorAnswer)
    )
)]
pub(crate) async fn remove(
    Shared(app): Shared<App>,
    forwarded: Option<Extension<Forwarded>>,
    PathText(given): PathText,
) -> Result<Json<ClusterAnswer>, ApiError> {
    let warnings = app.services().nodes.change_node(&given, Change::Remove, forwarded.map(|Extension(from)| from)).await?;
    let Json(cluster) = show(Shared(app), QueryOf(StaleQuery { stale: true })).await?;
    Ok(Json(ClusterAnswer { warnings, ..cluster }))
}

/// Explains where machines of a template, of an image, or of a machine's image would run now
#[utoipa::path(
    get,
    path = "/v1/explain/{name}",
    tag = "cluster",
    params(
        (
            "name" = String,
            Path,
            description = "Name of a template, digest of an image, or ID of a machine, or its last 4 or more hex digits"
        ),
        ExplainQuery
    ),
    responses(
        (status = 200, description = "Number of machines that each node would get, and why", body = ExplainAnswer),
        (status = "5XX", description = "503 NO_QUORUM if a majority of the voters is unreachable", body = ErrorAnswer)
    )
)]
pub(crate) async fn explain(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(given): PathText,
    QueryOf(query): QueryOf<ExplainQuery>,
) -> Result<Json<ExplainAnswer>, ApiError> {
    match app.services().nodes.explain(&caller, &given, query.count, query.limit_bytes).await {
        Err(error) if error.api_code() == api::ErrorCode::UnknownTemplate && api::rules::is_machine_name(&given) => {
            let id = app.services().locator.names().resolve(&caller, &given).await.map_err(|_| error)?;
            Ok(Json(app.services().nodes.explain(&caller, &id, query.count, query.limit_bytes).await?))
        }
        Err(error) if error.api_code() == api::ErrorCode::UnknownTemplate => {
            Err(app.services().locator.loss_of(&caller, &given).await.unwrap_or(error).into())
        }
        explained => Ok(Json(explained?)),
    }
}
