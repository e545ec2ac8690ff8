//! Handlers for the users of a cluster, who may use the API over HTTPS.

use ::node::NodeError;
use api::Caller;
use api::wire::{ErrorAnswer, RemovedAnswer, UserAnswer, UserRequest, UsersAnswer, WhoAnswer};
use axum::extract::State as Shared;
use axum::{Extension, Json};
use control::state::{Level, Rights};
use membership::forward::Forwarded;
use types::{Name, Secret};

use super::app::App;
use super::audit_log::AuditSubject;
use super::description::LOG_FAILURES;
use super::error::ApiError;
use super::extract::{JsonBody, PathText};

/// Lists the users of the cluster
#[utoipa::path(
    get,
    path = "/v1/users",
    tag = "users",
    responses(
        (status = 200, description = "List of users, without their tokens and certificates", body = UsersAnswer),
        (status = "4XX", description = "Refused; 409 NO_CLUSTER if the node is not in a cluster", body = ErrorAnswer),
        (status = "5XX", description = "503 NO_QUORUM if a majority of the voters is unreachable", body = ErrorAnswer)
    )
)]
pub(crate) async fn list(Shared(app): Shared<App>) -> Result<Json<UsersAnswer>, ApiError> {
    Ok(Json(UsersAnswer { users: app.services().users.list_users().await? }))
}

/// Adds a user, who may then use the API over HTTPS with a new token, or with a certificate of their own
#[utoipa::path(
    post,
    path = "/v1/users",
    tag = "users",
    request_body = UserRequest,
    responses(
        (status = 200, description = "The user is added", body = UserAnswer),
        (status = "4XX", description = "Refused; 403 NOT_A_VOTER if this node is not a voter", body = ErrorAnswer),
        (status = "5XX", description = LOG_FAILURES, body = ErrorAnswer)
    )
)]
pub(crate) async fn add(
    Shared(app): Shared<App>,
    Extension(about): Extension<AuditSubject>,
    forwarded: Option<Extension<Forwarded>>,
    JsonBody(request): JsonBody<UserRequest>,
) -> Result<Json<UserAnswer>, ApiError> {
    let name = Name::parse(&request.name).map_err(NodeError::from)?;
    let tenant = request.tenant.as_deref().map(str::parse).transpose().map_err(NodeError::from)?;
    // Without a tenant, the user gets the default tenant. Rights for all tenants must be requested with `all_tenants`.
    let tenant = if request.all_tenants { tenant } else { Some(tenant.unwrap_or_default()) };
    if request.all_tenants && tenant.is_some() {
        return Err(ApiError::bad_request("`tenant` and `all_tenants` cannot be used together"));
    }
    let rights = Rights { level: request.level, tenant };
    about.set(|| {
        let tenant = rights.tenant.as_ref().map_or("all tenants", types::Tenant::as_str);
        format!("user {name}, {:?} of {tenant}", rights.level)
    });
    let lasts_ms = request.lasts_s.map(|seconds| seconds.saturating_mul(1000));
    let (certificate, by) = (request.certificate.as_deref(), forwarded.map(|Extension(from)| from));
    let user = app.services().users.add_user(&name, rights, lasts_ms, certificate, by).await?;
    Ok(Json(UserAnswer {
        name: name.to_string(),
        token: user.token.map(Secret::from),
        authority: user.authority.to_string(),
        url: app.https().map(|https| format!("https://{}", https.address)),
        has_other_certificate: app.https().is_some_and(|https| https.has_custom_certificate),
    }))
}

/// Removes a user, who can then no longer use the API
///
/// Machines and jobs that the user has started keep running.
#[utoipa::path(
    delete,
    path = "/v1/users/{name}",
    tag = "users",
    params(("name" = String, Path, description = "Name of the user")),
    responses(
        (status = 200, description = "The user is removed", body = RemovedAnswer),
        (status = "5XX", description = LOG_FAILURES, body = ErrorAnswer)
    )
)]
pub(crate) async fn remove(
    Shared(app): Shared<App>,
    forwarded: Option<Extension<Forwarded>>,
    PathText(name): PathText,
) -> Result<Json<RemovedAnswer>, ApiError> {
    let name = Name::parse(&name).map_err(NodeError::from)?;
    app.services().users.remove_user(&name, forwarded.map(|Extension(from)| from)).await?;
    Ok(Json(RemovedAnswer { removed: name.to_string() }))
}

/// Shows the identity and the rights of the caller
#[utoipa::path(
    get,
    path = "/v1/whoami",
    tag = "users",
    responses(
        (status = 200, description = "Identity and rights of the caller", body = WhoAnswer),
        (status = "4XX", description = "Refused; 401 UNAUTHORIZED if the caller is not known", body = ErrorAnswer)
    )
)]
pub(crate) async fn whoami(Shared(app): Shared<App>, Extension(caller): Extension<Caller>) -> Json<WhoAnswer> {
    let rights = caller.rights.clone().unwrap_or(Rights { level: Level::Read, tenant: None });
    Json(WhoAnswer {
        who: caller.who.to_string(),
        level: rights.level,
        tenant: rights.tenant.map(|tenant| tenant.to_string()),
        node: *app.services().node_id().as_uuid(),
    })
}
