//! `/secrets`: values that a sandbox's network rules can refer to.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::Caller;
use api::wire::{SecretInfo, SecretRequest};
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use axum::{Extension, Json};
use serde::Deserialize;
use serde_json::{Value, json};
use tenants::users::Level;
use types::Secret;

use crate::access::check_level;
use crate::error::JsonBody;
use crate::paging::page;
use crate::sandbox::date;
use crate::{Gateway, Refusal};

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct New {
    #[serde(default)]
    name: String,
    value: Secret,
    metadata: Option<BTreeMap<String, String>>,
    randomized_placeholder: Option<bool>,
}

pub(crate) async fn create(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    JsonBody(New { name, value, metadata, randomized_placeholder }): JsonBody<New>,
) -> Result<(StatusCode, Json<Value>), Refusal> {
    check_level(&caller, Level::Admin)?;
    // Such a secret must not resolve through its name, which every secret of farfork does.
    if randomized_placeholder == Some(true) {
        return Err(Refusal::unsupported("secrets with a randomized placeholder"));
    }
    if name.contains('/') {
        return Err(Refusal::bad("the name of a secret cannot contain a slash"));
    }
    if own(&gateway, &caller).await?.iter().any(|secret| secret.name == name) {
        return Err(Refusal::new(StatusCode::CONFLICT, format!("secret {name} already exists")));
    }

    let metadata = metadata.unwrap_or_default();
    let request = SecretRequest { value, hosts: Vec::new(), header: None, prefix: None, allow_http: false, metadata };
    Ok((StatusCode::CREATED, Json(describe(&gateway.services.secrets.set_secret(&caller, &name, request).await?))))
}

pub(crate) async fn update(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    Path(given): Path<String>,
    JsonBody(New { value, metadata, .. }): JsonBody<New>,
) -> Result<Json<Value>, Refusal> {
    check_level(&caller, Level::Admin)?;
    let SecretInfo { name, hosts, header, prefix, allow_http, metadata: old, .. } = find(&gateway, &caller, &given).await?;
    let request = SecretRequest {
        value,
        hosts,
        header: Some(header),
        prefix: Some(prefix),
        allow_http,
        metadata: metadata.unwrap_or(old),
    };
    Ok(Json(describe(&gateway.services.secrets.set_secret(&caller, &name, request).await?)))
}

pub(crate) async fn list(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Response, Refusal> {
    page(&uri, own(&gateway, &caller).await?.iter().map(|secret| (secret.id.to_string(), describe(secret))).collect())
}

pub(crate) async fn show(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    Path(given): Path<String>,
) -> Result<Json<Value>, Refusal> {
    Ok(Json(describe(&find(&gateway, &caller, &given).await?)))
}

pub(crate) async fn remove(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    Path(given): Path<String>,
) -> Result<StatusCode, Refusal> {
    check_level(&caller, Level::Admin)?;
    gateway.services.secrets.remove_secret(&caller, &find(&gateway, &caller, &given).await?.name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Returns the secrets of the caller's tenant; for an admin of all tenants, those of the default one.
async fn own(gateway: &Gateway, caller: &Caller) -> Result<Vec<SecretInfo>, Refusal> {
    let (tenant, mut secrets) =
        (caller.tenant().cloned().unwrap_or_default(), gateway.services.secrets.list_secrets(caller).await?);
    secrets.retain(|secret| secret.tenant == tenant.as_str());
    Ok(secrets)
}

async fn find(gateway: &Gateway, caller: &Caller, given: &str) -> Result<SecretInfo, Refusal> {
    let found = own(gateway, caller).await?.into_iter().find(|secret| secret.name == given || secret.id.to_string() == given);
    found.ok_or_else(|| Refusal::not_found(format!("secret {given:.128}")))
}

fn describe(secret: &SecretInfo) -> Value {
    json!({
        "secretID": secret.id,
        "name": secret.name,
        "placeholder": format!("${{e2b.secrets.{}}}", secret.name),
        "randomizedPlaceholder": false,
        "currentVersion": secret.version,
        "metadata": secret.metadata,
        "createdAt": date(secret.created_unix_ms),
        "updatedAt": date(secret.updated_unix_ms),
    })
}
