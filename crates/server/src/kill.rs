//! Handlers that end machines, on whichever nodes they are.

use api::Caller;
use api::wire::{ErrorAnswer, KillAnswer, KillRequest};
use axum::extract::State as Shared;
use axum::{Extension, Json};
use coordinator::member::forward::Forwarded;

use super::audit::About;
use super::error::ApiError;
use super::extract::{JsonBody, PathText};
use super::routes::App;

/// Ends a machine
#[utoipa::path(
    delete,
    path = "/v1/machines/{id}",
    tag = "machines",
    params(("id" = String, Path, description = "Id of the machine, or its last 4 or more hex digits")),
    responses(
        (status = 200, description = "The machine has ended", body = KillAnswer),
        (status = "4XX", description = "Refused; 409 ENDED if the machine had ended already", body = ErrorAnswer),
        (status = "5XX", description = "Failed; the body's code and remedy say why", body = ErrorAnswer)
    )
)]
pub(crate) async fn kill_one(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
) -> Result<Json<KillAnswer>, ApiError> {
    // A request about another node's machine was passed on to that node before this.
    let is_here = app.operations().host().service().machines().id_of(&id, caller.tenant()).is_ok();
    if !is_here && let Some(killed) = app.operations().kill_paused(&caller, &id).await? {
        return Ok(Json(KillAnswer { killed: vec![killed], failures: Vec::new() }));
    }
    Ok(Json(app.operations().kill(&caller, true, KillRequest { ids: vec![id], all: false }).await?))
}

/// Ends several machines, or all of them
#[utoipa::path(
    post,
    path = "/v1/machines/kill",
    tag = "machines",
    request_body = KillRequest,
    responses(
        (status = 200, description = "Some or all of the machines have ended", body = KillAnswer),
        (status = "4XX", description = "Refused; the body's code and remedy say why", body = ErrorAnswer),
        (status = "5XX", description = "Failed; the body's code and remedy say why", body = ErrorAnswer)
    )
)]
pub(crate) async fn kill(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(about): Extension<About>,
    forwarded: Option<Extension<Forwarded>>,
    JsonBody(request): JsonBody<KillRequest>,
) -> Result<Json<KillAnswer>, ApiError> {
    about.say(|| if request.all { "all".to_owned() } else { request.ids.join(" ") });
    Ok(Json(app.operations().kill(&caller, forwarded.is_some(), request).await?))
}
