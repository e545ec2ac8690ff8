//! `/volumes`: creating, listing and removing volumes, and the tokens for their files.

use std::sync::Arc;

use api::Caller;
use api::wire::CreateVolumeQuery;
use axum::extract::{Path, Request, State};
use axum::http::{Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use axum::{Extension, Json};
use serde::Deserialize;
use serde_json::{Value, json};
use tenants::users::{Level, Rights};
use types::{FullName, Name, Secret};
use uuid::Uuid;

use crate::access::{Requester, check_level, token};
use crate::error::JsonBody;
use crate::sandbox::secrets_equal;
use crate::{Gateway, Origin, Refusal, header_text, segment_after};

/// The user that the audit log names for requests with a volume's token.
const TOKEN_USER: &str = "volume-token";
const TOKEN_PURPOSE: &str = "farfork e2b volume token";

#[derive(Deserialize)]
pub(crate) struct New {
    name: String,
}

/// The volume whose token a request has.
#[derive(Clone)]
pub(crate) struct Authorized {
    pub(crate) id: Uuid,
    pub(crate) name: FullName,
}

/// Returns a volume's name without its tenant.
pub(crate) fn bare(name: &str) -> &str {
    name.rsplit('/').next().unwrap_or(name)
}

pub(crate) async fn create(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    origin: Extension<Origin>,
    JsonBody(New { name }): JsonBody<New>,
) -> Result<(StatusCode, Json<Value>), Refusal> {
    let created =
        gateway.services.builds.create_volume(&caller, &name, CreateVolumeQuery::default(), &mut tokio::io::empty()).await?;
    Ok((StatusCode::CREATED, show(State(gateway), Extension(caller), origin, Path(created.id.to_string())).await?))
}

pub(crate) async fn list(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<Value>, Refusal> {
    let volumes = gateway.services.volumes.list_volumes(&caller).await?.volumes;
    Ok(Json(volumes.iter().map(|volume| json!({ "volumeID": volume.id, "name": shown(&caller, &volume.name) })).collect()))
}

pub(crate) async fn show(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    Extension(origin): Extension<Origin>,
    Path(given): Path<String>,
) -> Result<Json<Value>, Refusal> {
    // The token allows writes.
    check_level(&caller, Level::Submit)?;
    let (Authorized { id, name }, secret) = find(&gateway, &given, |name| caller.sees(&name.tenant)).await?;
    let own_token = origin.credential.map(|credential| token(TOKEN_PURPOSE, &secret, credential));
    Ok(Json(json!({ "volumeID": id, "name": shown(&caller, &name.to_string()), "token": own_token })))
}

pub(crate) async fn remove(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    Path(given): Path<String>,
) -> Result<StatusCode, Refusal> {
    let (volume, _) = find(&gateway, &given, |name| caller.sees(&name.tenant)).await?;
    gateway.services.volumes.remove_volume(&caller, &volume.name.to_string()).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Middleware that checks a volume's token. The request then acts as a user of the volume's tenant.
pub(crate) async fn authenticate(
    State(gateway): State<Arc<Gateway>>,
    mut request: Request,
    next: Next,
) -> Result<Response, Refusal> {
    let (volume, secret) = find(&gateway, segment_after(request.uri(), "volumecontent"), |_| true).await?;
    let given = header_text(request.headers(), header::AUTHORIZATION).strip_prefix("Bearer ").unwrap_or_default();
    let users = gateway.services.users.submitters_of(&volume.name.tenant);
    let Some(user) = users.into_iter().find(|user| secrets_equal(given, &token(TOKEN_PURPOSE, &secret, *user))) else {
        return Err(Refusal::new(StatusCode::UNAUTHORIZED, "invalid volume token"));
    };
    Requester::set(&request, user);

    if request.method() != Method::GET {
        gateway.audit.check()?;
    }
    let rights = Rights { level: Level::Submit, tenant: Some(volume.name.tenant.clone()) };
    request.extensions_mut().insert(Caller::of_user(&Name::parse(TOKEN_USER).expect("a valid name"), &rights));
    request.extensions_mut().insert(volume);
    Ok(next.run(request).await)
}

async fn find(gateway: &Gateway, given: &str, is_visible: impl Fn(&FullName) -> bool) -> Result<(Authorized, Secret), Refusal> {
    let unknown = || Refusal::not_found(format!("volume {given:.64}"));
    let id = Uuid::try_parse(given).map_err(|_| unknown())?;
    let (name, volume) =
        gateway.services.volumes.find_volume(id).await?.filter(|(name, _)| is_visible(name)).ok_or_else(unknown)?;
    Ok((Authorized { id, name }, volume.token))
}

/// Returns the name by which the caller mounts a volume.
fn shown(caller: &Caller, name: &str) -> String {
    if caller.tenant().is_some() { bare(name) } else { name }.to_owned()
}
