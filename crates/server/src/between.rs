//! Handlers for requests between nodes of a cluster, mostly about jobs. The sender must be a member that acts for itself, not
//! for a user.

use std::collections::BTreeSet;

use ::node::NodeError;
use ::node::events::{Page, Range};
use ::node::settings::Record;
use api::wire::{Group, JobHere, LogQuery, RolledBack};
use axum::Json;
use axum::extract::{Extension, Path, Request, State as Shared};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use control::state::JobId;
use jobs::calls::{MINIMAL_QUERY, OutputsRequest};
use jobs::keeper::{Copies, MESSAGE_BYTES_MAX};
use jobs::payload::PAYLOAD_BYTES_MAX;
use machines::backups::StageRequest;
use machines::groups::CopyRequest;
use machines::history::HistoryRequest;
use machines::networks::{NetworkRequest, NetworkUses};
use machines::rollbacks::ReturnRequest;
use machines::survival::StandbyRequest;
use membership::forward::Forwarded;
use membership::peers::MachineRequest;
use storage::bucket::UnusedRequest;
use storage::files::ConfirmRequest;
use storage::references::ReferencesRequest;
use storage::templates::KeepRequest;
use storage::volumes::{PublishRequest, Writes};
use tenants::accounts::{Report, Survey};
use tenants::usage::{CopiesRequest, NodeUsage};
use types::Digest;
use uuid::Uuid;

use super::app::App;
use super::error::ApiError;
use super::extract::{JsonBody, LargeJsonBody, PathText, QueryOf, read_large_body};

/// Stores copies of the requesting node's task outputs.
pub(crate) async fn keep_outputs(
    Shared(app): Shared<App>,
    Extension(from): Extension<Forwarded>,
    request: Request,
) -> Result<StatusCode, ApiError> {
    let bytes = read_large_body(request, MESSAGE_BYTES_MAX).await?;
    let copies =
        Copies::decode(&bytes, from.node).map_err(|what| ApiError::bad_request(format!("invalid task outputs: {what}")))?;
    app.services().jobs.store_copies(copies).await?;
    Ok(StatusCode::OK)
}

/// Returns the stored outputs of task attempts.
pub(crate) async fn read_outputs(Shared(app): Shared<App>, request: Request) -> Result<Vec<u8>, ApiError> {
    let is_minimal = request.uri().query() == Some(MINIMAL_QUERY);
    let bytes = read_large_body(request, app.limits().body_bytes_max).await?;
    let asked: OutputsRequest = postcard::from_bytes(&bytes).map_err(|error| ApiError::bad_request(error.to_string()))?;
    let response = app.services().jobs.stored_outputs(asked).await?;
    let response = if is_minimal { response.without_output() } else { response };
    Ok(postcard::to_vec(&response).expect("serializing plain data cannot fail"))
}

/// Stores a job's payload.
pub(crate) async fn keep_payload(
    Shared(app): Shared<App>,
    PathText(digest): PathText,
    request: Request,
) -> Result<StatusCode, ApiError> {
    let digest: Digest = digest.parse().map_err(NodeError::from)?;
    let bytes = read_large_body(request, PAYLOAD_BYTES_MAX).await?;
    app.services().jobs.store_payload(digest, bytes).await?;
    Ok(StatusCode::OK)
}

/// Returns a job's payload.
pub(crate) async fn read_payload(Shared(app): Shared<App>, PathText(digest): PathText) -> Result<Response, ApiError> {
    let digest: Digest = digest.parse().map_err(NodeError::from)?;
    let payload = app.services().jobs.stored_payload(digest).await?;
    Ok(payload.map_or_else(|| StatusCode::NOT_FOUND.into_response(), IntoResponse::into_response))
}

/// Returns the CPUID table of images with these CPU features, if this node has or had such an image.
pub(crate) async fn cpuid_table(Shared(app): Shared<App>, PathText(features): PathText) -> Result<Response, ApiError> {
    let features: Digest = features.parse().map_err(NodeError::from)?;
    let response = app.services().nodes.cpuid_table(features).await?;
    Ok(response.map_or_else(|| StatusCode::NOT_FOUND.into_response(), |response| Json(response).into_response()))
}

/// Returns this node's progress on a job.
pub(crate) async fn job_progress(Shared(app): Shared<App>, Path(job): Path<Uuid>) -> Result<Json<Option<JobHere>>, ApiError> {
    Ok(Json(app.services().jobs.local_job_counters(JobId(job)).await?))
}

/// Returns the output so far of a task that runs on this node.
pub(crate) async fn task_output(
    Shared(app): Shared<App>,
    Path((job, task)): Path<(Uuid, u32)>,
    QueryOf(from): QueryOf<LogQuery>,
) -> Result<Vec<u8>, ApiError> {
    let printed = app.services().jobs.running_task_output(JobId(job), task, from)?;
    Ok(postcard::to_vec(&printed).expect("serializing plain data cannot fail"))
}

/// Performs an operation on a machine at another node's request.
pub(crate) async fn handle_machine_request(
    Shared(app): Shared<App>,
    Extension(from): Extension<Forwarded>,
    JsonBody(request): JsonBody<MachineRequest>,
) -> Result<Json<Vec<Record>>, ApiError> {
    Ok(Json(app.services().pauses.handle_request(from.node, request).await?))
}

/// Performs a step of a diff, merge or move.
pub(crate) async fn handle_history_request(
    Shared(app): Shared<App>,
    LargeJsonBody(request, turn): LargeJsonBody<HistoryRequest>,
) -> Result<Json<Option<Record>>, ApiError> {
    drop(turn);
    Ok(Json(app.services().history_requests.handle_history_request(request).await?))
}

/// Keeps or removes a save of another node's machines, or renews their lease.
pub(crate) async fn handle_standby_request(
    Shared(app): Shared<App>,
    Extension(from): Extension<Forwarded>,
    LargeJsonBody(request, turn): LargeJsonBody<StandbyRequest>,
) -> Result<Json<()>, ApiError> {
    drop(turn);
    Ok(Json(app.services().standby.handle_request(from.node, request).await?))
}

/// Starts copies of a group. The request has the history of each member.
pub(crate) async fn start_copies(
    Shared(app): Shared<App>,
    LargeJsonBody(request, turn): LargeJsonBody<CopyRequest>,
) -> Result<Json<Vec<Group>>, ApiError> {
    drop(turn);
    Ok(Json(app.services().copies.start_for_member(request).await?))
}

/// Saves machines at one instant, for a backup.
pub(crate) async fn stage_for_backup(
    Shared(app): Shared<App>,
    JsonBody(request): JsonBody<StageRequest>,
) -> Result<Json<Vec<Record>>, ApiError> {
    Ok(Json(app.services().machine_backups.stage_for_member(request).await?))
}

/// Returns machines to checkpoints.
pub(crate) async fn roll_back(
    Shared(app): Shared<App>,
    JsonBody(request): JsonBody<ReturnRequest>,
) -> Result<Json<Vec<RolledBack>>, ApiError> {
    Ok(Json(app.services().rollbacks.return_for_member(request).await?))
}

/// Reports a tenant's resources on this node.
pub(crate) async fn survey(Shared(app): Shared<App>, JsonBody(survey): JsonBody<Survey>) -> Result<Json<Report>, ApiError> {
    Ok(Json(app.services().quotas.report_quota_use(&survey).await?))
}

/// Returns this node's events in a range of times.
pub(crate) async fn events(Shared(app): Shared<App>, JsonBody(range): JsonBody<Range>) -> Json<Page> {
    Json(app.services().events.local_events(&range).await)
}

/// Stores or reads this voter's copies of other nodes' usage.
pub(crate) async fn usage_copies(
    Shared(app): Shared<App>,
    Extension(from): Extension<Forwarded>,
    JsonBody(request): JsonBody<CopiesRequest>,
) -> Result<Json<Vec<NodeUsage>>, ApiError> {
    Ok(Json(app.services().metering.serve_copies(from.node, request).await?))
}

/// Publishes what this node's writer of a volume has flushed.
pub(crate) async fn publish_volume(
    Shared(app): Shared<App>,
    JsonBody(request): JsonBody<PublishRequest>,
) -> Result<Json<()>, ApiError> {
    let (name, writes) = match request {
        PublishRequest::Flushed(name) => (name, Writes::Flushed),
        PublishRequest::All { name } => (name, Writes::All),
    };
    Ok(Json(app.services().volumes.publish_volume(&name, writes).await?))
}

/// Tells a node that is about to trim its copy of an image whether this one has another.
pub(crate) async fn confirm_copy(
    Shared(app): Shared<App>,
    JsonBody(request): JsonBody<ConfirmRequest>,
) -> Result<Json<bool>, ApiError> {
    Ok(Json(app.services().store.confirm_copy(request).await?))
}

/// Returns those of some records in the bucket that this node does not rely on.
pub(crate) async fn unused_in_bucket(
    Shared(app): Shared<App>,
    LargeJsonBody(request, _permit): LargeJsonBody<UnusedRequest>,
) -> Result<Json<String>, ApiError> {
    Ok(Json(app.services().bucket.unused_in_bucket(request).await?))
}

/// Returns this node's uses of private networks.
pub(crate) async fn networks(Shared(app): Shared<App>, JsonBody(request): JsonBody<NetworkRequest>) -> Json<NetworkUses> {
    Json(app.services().networks.serve(&request).await)
}

/// Returns those of some bases of diffs that this node's machines refer to.
pub(crate) async fn references(
    Shared(app): Shared<App>,
    JsonBody(request): JsonBody<ReferencesRequest>,
) -> Json<BTreeSet<Uuid>> {
    Json(app.services().bases.references(&request))
}

/// Keeps the image of a template that another node is about to remove.
pub(crate) async fn keep_base(
    Shared(app): Shared<App>,
    JsonBody(request): JsonBody<KeepRequest>,
) -> Result<Json<()>, ApiError> {
    Ok(Json(app.services().templates.save_as_base(&request).await?))
}

/// Handles a request of an E2B SDK that another node's gateway has forwarded.
pub(crate) async fn gateway(Shared(app): Shared<App>, request: Request) -> Response {
    app.gateway().handle_forwarded(request).await
}
