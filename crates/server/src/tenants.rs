//! Handlers for quotas, usage, secrets and records.

use ::node::NodeError;
use api::Caller;
use api::wire::{
    ChangeRecordsAnswer, ChangeRecordsRequest, Permissions, Quota, QuotasAnswer, RecordsAnswer, RecordsQuery, SecretInfo,
    SecretRequest, SecretsAnswer, UsageAnswer, UsageQuery,
};
use axum::extract::State as Shared;
use axum::{Extension, Json};
use membership::forward::Forwarded;
use types::Tenant;

use super::app::App;
use super::error::ApiError;
use super::extract::{JsonBody, PathText, QueryOf};

/// Lists quotas and their use
#[utoipa::path(
    get,
    path = "/v1/quotas",
    tag = "tenants",
    responses((status = 200, description = "Quotas of the caller's tenants", body = QuotasAnswer))
)]
pub(crate) async fn list_quotas(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<QuotasAnswer>, ApiError> {
    Ok(Json(app.services().quotas.list_quotas(&caller).await?))
}

/// Replaces the quota of a tenant
///
/// An empty object removes it. Machines that already exceed it keep running.
#[utoipa::path(
    put,
    path = "/v1/quotas/{tenant}",
    tag = "tenants",
    params(("tenant" = String, Path, description = "Name of the tenant, or `*` for the default quota")),
    request_body = Quota,
    responses((status = 200, description = "The quota applies", body = Quota))
)]
pub(crate) async fn set_quota(
    Shared(app): Shared<App>,
    PathText(tenant): PathText,
    JsonBody(quota): JsonBody<Quota>,
) -> Result<Json<Quota>, ApiError> {
    let tenant = (tenant != "*").then(|| tenant.parse()).transpose().map_err(NodeError::Tenant)?;
    app.services().quotas.set_quota(tenant, quota).await?;
    Ok(Json(quota))
}

/// Replaces the permissions of a tenant
///
/// By default a tenant has none. `GET /v1/quotas` shows them.
#[utoipa::path(
    put,
    path = "/v1/permissions/{tenant}",
    tag = "tenants",
    params(("tenant" = String, Path, description = "Name of the tenant")),
    request_body = Permissions,
    responses((status = 200, description = "The permissions apply", body = Permissions))
)]
pub(crate) async fn set_permissions(
    Shared(app): Shared<App>,
    PathText(tenant): PathText,
    JsonBody(permissions): JsonBody<Permissions>,
) -> Result<Json<Permissions>, ApiError> {
    let tenant = tenant.parse::<Tenant>().map_err(NodeError::Tenant)?;
    app.services().quotas.set_permissions(&tenant, permissions).await?;
    Ok(Json(permissions))
}

/// Reports resource-seconds by tenant and label
#[utoipa::path(
    get,
    path = "/v1/usage",
    tag = "tenants",
    params(UsageQuery),
    responses((status = 200, description = "Usage of the caller's tenants, including running machines", body = UsageAnswer))
)]
pub(crate) async fn usage(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    forwarded: Option<Extension<Forwarded>>,
    QueryOf(query): QueryOf<UsageQuery>,
) -> Result<Json<UsageAnswer>, ApiError> {
    Ok(Json(app.services().metering.usage(&caller, forwarded.is_some(), query).await?))
}

/// Lists secrets, without their values
#[utoipa::path(
    get,
    path = "/v1/secrets",
    tag = "tenants",
    responses((status = 200, description = "Secrets of the caller's tenants", body = SecretsAnswer))
)]
pub(crate) async fn list_secrets(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<SecretsAnswer>, ApiError> {
    Ok(Json(SecretsAnswer { secrets: app.services().secrets.list_secrets(&caller).await? }))
}

/// Stores or replaces a secret
///
/// Nodes add it to the requests that the tenant's guests send to its hosts. It never enters a guest.
#[utoipa::path(
    put,
    path = "/v1/secrets/{name}",
    tag = "tenants",
    params(("name" = String, Path, description = "Name of the secret, or `TENANT/NAME` with the slash percent-encoded")),
    request_body = SecretRequest,
    responses((status = 200, description = "The secret", body = SecretInfo))
)]
pub(crate) async fn set_secret(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(name): PathText,
    JsonBody(request): JsonBody<SecretRequest>,
) -> Result<Json<SecretInfo>, ApiError> {
    Ok(Json(app.services().secrets.set_secret(&caller, &name, request).await?))
}

/// Removes a secret
#[utoipa::path(
    delete,
    path = "/v1/secrets/{name}",
    tag = "tenants",
    params(("name" = String, Path, description = "Name of the secret, or `TENANT/NAME` with the slash percent-encoded")),
    responses((status = 200, description = "The secret that was removed", body = SecretInfo))
)]
pub(crate) async fn remove_secret(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(name): PathText,
) -> Result<Json<SecretInfo>, ApiError> {
    Ok(Json(app.services().secrets.remove_secret(&caller, &name).await?))
}

/// Lists records, which are small values that a tenant's clients share
///
/// Keys that begin with `docker/` belong to `farfork docker`.
#[utoipa::path(
    get,
    path = "/v1/records",
    tag = "tenants",
    params(RecordsQuery),
    responses((status = 200, description = "Records of the caller's tenant", body = RecordsAnswer))
)]
pub(crate) async fn list_records(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    QueryOf(query): QueryOf<RecordsQuery>,
) -> Result<Json<RecordsAnswer>, ApiError> {
    Ok(Json(RecordsAnswer { records: app.services().records.list_records(&caller, &query.prefix.unwrap_or_default()).await? }))
}

/// Changes records, if all have the expected values
///
/// The records of a tenant have at most 32 MiB. Those whose keys begin with `farfork.` belong to the nodes, and cannot be changed.
#[utoipa::path(
    post,
    path = "/v1/records",
    tag = "tenants",
    request_body = ChangeRecordsRequest,
    responses((status = 200, description = "Whether the records were changed", body = ChangeRecordsAnswer))
)]
pub(crate) async fn change_records(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    JsonBody(request): JsonBody<ChangeRecordsRequest>,
) -> Result<Json<ChangeRecordsAnswer>, ApiError> {
    Ok(Json(ChangeRecordsAnswer { is_applied: app.services().records.change_records(&caller, request.changes).await? }))
}
