//! Handlers for machines.

use std::time::Duration;

use api::Caller;
use api::wire::{
    BranchRequest, ErrorAnswer, ForkAnswer, ForkRequest, ForkSource, LifetimeRequest, MachineAnswer, MachinesAnswer,
    MachinesQuery,
};
use axum::extract::State as Shared;
use axum::http::HeaderMap;
use axum::{Extension, Json};
use membership::forward::Forwarded;
use membership::peers::TIMEOUT_HEADER;
use types::{NodeId, Tenant};

use super::app::{App, StreamSlot};
use super::audit_log::{AuditSubject, ClientGone};
use super::error::ApiError;
use super::extract::{JsonBody, PathText, QueryOf};

/// Request extension that identifies the sender, when the sender is a trusted node outside the cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Peer(pub(crate) NodeId);

/// Forks machines from a guest, a template, an image or a running machine, here or on another node
///
/// The templates `base` and `python` are built at their first use. If the client disconnects, the fork continues, and its machines appear in the list. It stops waiting for room, though.
#[utoipa::path(
    post,
    path = "/v1/forks",
    tag = "machines",
    request_body = ForkRequest,
    responses((status = 200, description = "Some or all of the children are running", body = ForkAnswer))
)]
pub(crate) async fn fork(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(about): Extension<AuditSubject>,
    Extension(gone): Extension<ClientGone>,
    forwarded: Option<Extension<Forwarded>>,
    headers: HeaderMap,
    JsonBody(request): JsonBody<ForkRequest>,
) -> Result<Json<ForkAnswer>, ApiError> {
    about.set(|| fork_subject(&request));
    let _slot = command_slot(&app, caller.tenant(), &request)?;
    if let (ForkSource::Template(template), None) = (&request.from, &forwarded) {
        builds::built_in::ensure(&app.services().builds, &caller, template).await?;
    }
    Ok(Json(match forwarded {
        Some(_) => app.services().forks.fork_for_member(&caller, peer_timeout(&headers), request, &|| gone.is_set()).await?,
        None => app.services().forks.fork_until(&caller, request, &|| gone.is_set()).await?,
    }))
}

/// Forks children for a trusted node outside the cluster.
pub(super) async fn fork_for_peer(
    Shared(app): Shared<App>,
    Extension(Peer(peer)): Extension<Peer>,
    Extension(about): Extension<AuditSubject>,
    Extension(gone): Extension<ClientGone>,
    headers: HeaderMap,
    JsonBody(request): JsonBody<ForkRequest>,
) -> Result<Json<ForkAnswer>, ApiError> {
    about.set(|| fork_subject(&request));
    let _slot = command_slot(&app, None, &request)?;
    Ok(Json(app.services().forks.fork_for_peer(peer, peer_timeout(&headers), request, &|| gone.is_set()).await?))
}

/// Takes a stream slot for a fork with a command. A request from another node names its tenant only in the body.
fn command_slot(app: &App, callers: Option<&Tenant>, request: &ForkRequest) -> Result<Option<StreamSlot>, ApiError> {
    let named = request.tenant.as_deref().and_then(|tenant| tenant.parse().ok());
    Ok(request.exec.is_some().then(|| app.stream_slot_of(callers.or(named.as_ref()))).transpose()?)
}

/// Describes a fork for the audit log. A command's arguments may be secrets, and are left out.
fn fork_subject(request: &ForkRequest) -> String {
    format!("{} of {:?}{}", request.count, request.from, if request.exec.is_some() { ", with a command" } else { "" })
}

/// Returns how long the requesting node will wait for the response, if the request has a header that says so.
fn peer_timeout(headers: &HeaderMap) -> Option<Duration> {
    headers.get(TIMEOUT_HEADER)?.to_str().ok()?.parse().ok().map(Duration::from_millis)
}

/// Branches a running machine: freezes it, lets it continue, and forks children from that instant
#[utoipa::path(
    post,
    path = "/v1/machines/{id}/branch",
    tag = "machines",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID")),
    request_body = BranchRequest,
    responses((status = 200, description = "Some or all of the children are running", body = ForkAnswer))
)]
pub(crate) async fn branch(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(about): Extension<AuditSubject>,
    Extension(gone): Extension<ClientGone>,
    PathText(id): PathText,
    JsonBody(request): JsonBody<BranchRequest>,
) -> Result<Json<ForkAnswer>, ApiError> {
    let mut _slot = None;
    if request.exec.is_some() {
        about.set(|| "with a command".to_owned());
        _slot = Some(app.stream_slot(&caller)?);
    }
    Ok(Json(app.services().forks.branch(&caller, id, request, &|| gone.is_set()).await?))
}

/// Lists machines, oldest first
#[utoipa::path(
    get,
    path = "/v1/machines",
    tag = "machines",
    params(MachinesQuery),
    responses((status = 200, description = "List of machines", body = MachinesAnswer))
)]
pub(crate) async fn list(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    forwarded: Option<Extension<Forwarded>>,
    QueryOf(query): QueryOf<MachinesQuery>,
) -> Result<Json<MachinesAnswer>, ApiError> {
    Ok(Json(app.services().machines.machines(&caller, forwarded.is_some(), query).await?))
}

/// Shows a machine, with its resource usage and console output
#[utoipa::path(
    get,
    path = "/v1/machines/{id}",
    tag = "machines",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID")),
    responses((status = 200, description = "The machine", body = MachineAnswer))
)]
pub(crate) async fn show(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
) -> Result<Json<MachineAnswer>, ApiError> {
    Ok(Json(app.services().machines.show_machine(&caller, id).await?))
}

/// Sets the remaining lifetime of a running machine
#[utoipa::path(
    post,
    path = "/v1/machines/{id}/lifetime",
    tag = "machines",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID")),
    request_body = LifetimeRequest,
    responses(
        (status = 200, description = "The machine, with the time at which its lifetime expires", body = MachineAnswer),
        (status = "4XX", description = "Refused; 409 ENDED if the machine has ended", body = ErrorAnswer)
    )
)]
pub(crate) async fn set_lifetime(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
    JsonBody(request): JsonBody<LifetimeRequest>,
) -> Result<Json<MachineAnswer>, ApiError> {
    Ok(Json(app.services().machines.set_lifetime(&caller, id, request.lifetime_ms).await?))
}

/// Pages a running machine's memory out to the disk
///
/// The machine keeps running and keeps its connections. A node does this by itself when it is short of memory.
#[utoipa::path(
    post,
    path = "/v1/machines/{id}/page-out",
    tag = "machines",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID")),
    responses((status = 200, description = "The machine; `usage.paged_out_bytes` has the size on disk", body = MachineAnswer))
)]
pub(crate) async fn page_out(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
) -> Result<Json<MachineAnswer>, ApiError> {
    Ok(Json(app.services().machines.page_out(&caller, id).await?))
}

/// Runs commands in a probe guest. Exists only in builds for benchmarks, so it is not in the OpenAPI document.
#[cfg(feature = "bench")]
pub(crate) async fn probe(
    Shared(app): Shared<App>,
    PathText(id): PathText,
    JsonBody(commands): JsonBody<Vec<vm::probe::Command>>,
) -> Result<Json<Vec<Probed>>, ApiError> {
    let probed = app.services().machines.probe(id, commands).await?;
    Ok(Json(probed.iter().map(|probed| Probed { reply: probed.reply, took_us: probed.took.as_secs_f64() * 1e6 }).collect()))
}

/// Reply of a probe guest to one command.
#[cfg(feature = "bench")]
#[derive(serde::Serialize)]
pub(crate) struct Probed {
    reply: vm::probe::Reply,
    took_us: f64,
}
