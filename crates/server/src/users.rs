//! Handlers of users: who may ask over HTTPS.

use axum::extract::State as Shared;
use axum::{Extension, Json};
use control::state::{Level, Rights, User};
use types::{Name, Secret};

use super::audit::About;
use super::error::ApiError;
use super::extract::{JsonBody, PathText};
use super::routes::App;
use ::node::NodeError;
use api::Caller;
use api::wire::{ErrorAnswer, RemovedAnswer, UserAnswer, UserRequest, UserRow, UsersAnswer, WhoAnswer};
use coordinator::member::forward::Forwarded;

/// Lists the users of the cluster
#[utoipa::path(
    get,
    path = "/v1/users",
    tag = "users",
    responses(
        (status = 200, description = "List of users, without their tokens and certificates", body = UsersAnswer),
        (status = "4XX", description = "Refused; 409 NO_CLUSTER if the node belongs to no cluster", body = ErrorAnswer),
        (status = "5XX", description = "503 NO_QUORUM if no majority can be reached", body = ErrorAnswer)
    )
)]
pub(crate) async fn list(Shared(app): Shared<App>) -> Result<Json<UsersAnswer>, ApiError> {
    let state = app.operations().member()?.read().await?;
    let row = |(name, user): (&Name, &User)| UserRow {
        name: name.to_string(),
        level: user.rights.level,
        tenant: user.rights.tenant.as_ref().map(ToString::to_string),
        expires_in_s: user.until.map(|until| (until - state.time).as_secs()),
    };
    Ok(Json(UsersAnswer { users: state.users.iter().map(row).collect() }))
}

/// Adds a user, who may then use the API over HTTPS with a new token, or with a certificate of their own
#[utoipa::path(
    post,
    path = "/v1/users",
    tag = "users",
    request_body = UserRequest,
    responses(
        (status = 200, description = "The user is added", body = UserAnswer),
        (status = "4XX", description = "Refused; 403 NOT_A_VOTER if this node has no vote", body = ErrorAnswer),
        (
            status = "5XX",
            description = "503 NO_QUORUM if no majority can be reached, 504 OUTCOME_UNKNOWN if it may have been done",
            body = ErrorAnswer
        )
    )
)]
pub(crate) async fn add(
    Shared(app): Shared<App>,
    Extension(about): Extension<About>,
    forwarded: Option<Extension<Forwarded>>,
    JsonBody(request): JsonBody<UserRequest>,
) -> Result<Json<UserAnswer>, ApiError> {
    let name = Name::parse(&request.name).map_err(NodeError::from)?;
    let tenant = request.tenant.as_deref().map(str::parse).transpose().map_err(NodeError::from)?;
    // Rights for all tenants have to be asked for explicitly.
    let tenant = if request.all_tenants { tenant } else { Some(tenant.unwrap_or_default()) };
    if request.all_tenants && tenant.is_some() {
        return Err(ApiError::bad_request("a tenant, and all tenants"));
    }
    let rights = Rights { level: request.level, tenant };
    about.say(|| {
        let tenant = rights.tenant.as_ref().map_or("all tenants", types::Tenant::as_str);
        format!("user {name}, {:?} of {tenant}", rights.level)
    });
    let lasts_ms = request.lasts_s.map(|seconds| seconds.saturating_mul(1000));
    let (certificate, by) = (request.certificate.as_deref(), forwarded.map(|Extension(from)| from));
    let token = app.operations().add_user(&name, rights, lasts_ms, certificate, by).await?;
    let authority = app.operations().member()?.authority_digest().to_string();
    Ok(Json(UserAnswer {
        name: name.to_string(),
        token: token.map(Secret::from),
        authority,
        url: app.https().map(|(address, _)| format!("https://{address}")),
        has_other_certificate: app.https().is_some_and(|(_, has_other)| has_other),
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
        (status = "4XX", description = "Refused; the body's code and remedy say why", body = ErrorAnswer),
        (
            status = "5XX",
            description = "503 NO_QUORUM if no majority can be reached, 504 OUTCOME_UNKNOWN if it may have been done",
            body = ErrorAnswer
        )
    )
)]
pub(crate) async fn remove(
    Shared(app): Shared<App>,
    forwarded: Option<Extension<Forwarded>>,
    PathText(name): PathText,
) -> Result<Json<RemovedAnswer>, ApiError> {
    let name = Name::parse(&name).map_err(NodeError::from)?;
    app.operations().remove_user(&name, forwarded.map(|Extension(from)| from)).await?;
    Ok(Json(RemovedAnswer { removed: name.to_string() }))
}

/// Shows who sends the request, and what that caller may do
#[utoipa::path(
    get,
    path = "/v1/whoami",
    tag = "users",
    responses(
        (status = 200, description = "Identity and rights of the caller", body = WhoAnswer),
        (status = "4XX", description = "Refused; 401 UNAUTHORIZED if the caller is not known", body = ErrorAnswer),
        (status = "5XX", description = "Failed; the body's code and remedy say why", body = ErrorAnswer)
    )
)]
pub(crate) async fn whoami(Shared(app): Shared<App>, Extension(caller): Extension<Caller>) -> Json<WhoAnswer> {
    let rights = caller.rights.clone().unwrap_or(Rights { level: Level::Read, tenant: None });
    Json(WhoAnswer {
        who: caller.who.to_string(),
        level: rights.level,
        tenant: rights.tenant.map(|tenant| tenant.to_string()),
        node: app.node(),
    })
}
