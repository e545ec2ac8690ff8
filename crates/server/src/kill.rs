//! Handlers that kill machines, on any node.

use api::Caller;
use api::wire::{ErrorAnswer, KillAnswer, KillRequest};
use axum::extract::State as Shared;
use axum::{Extension, Json};
use membership::forward::Forwarded;

use super::app::App;
use super::audit_log::AuditSubject;
use super::error::ApiError;
use super::extract::{JsonBody, PathText};
use super::forward::FoundPaused;

/// Kills a machine
#[utoipa::path(
    delete,
    path = "/v1/machines/{id}",
    tag = "machines",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID")),
    responses(
        (status = 200, description = "The machine was killed", body = KillAnswer),
        (status = "4XX", description = "Refused; 409 ENDED if the machine had already ended", body = ErrorAnswer)
    )
)]
pub(crate) async fn kill_one(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    found_paused: Option<Extension<FoundPaused>>,
    PathText(id): PathText,
) -> Result<Json<KillAnswer>, ApiError> {
    // Only local and paused machines reach this handler: middleware forwards requests about another node's machine to that
    // node.
    let machines = &app.services().machines;
    let answer = match found_paused {
        Some(Extension(FoundPaused(id))) => machines.kill_paused(&caller, id).await?,
        None => machines.kill_local_or_paused(&caller, id).await?,
    };
    Ok(Json(answer))
}

/// Kills several machines, or all of them
#[utoipa::path(
    post,
    path = "/v1/machines/kill",
    tag = "machines",
    request_body = KillRequest,
    responses((status = 200, description = "Some or all of the machines were killed", body = KillAnswer))
)]
pub(crate) async fn kill(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(about): Extension<AuditSubject>,
    forwarded: Option<Extension<Forwarded>>,
    JsonBody(request): JsonBody<KillRequest>,
) -> Result<Json<KillAnswer>, ApiError> {
    about.set(|| if request.all { "all".to_owned() } else { request.ids.join(" ") });
    Ok(Json(app.services().machines.kill(&caller, forwarded.is_some(), request).await?))
}
