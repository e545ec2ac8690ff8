//! Handler that reads the audit log.

use api::wire::{AuditAnswer, AuditQuery};
use axum::Json;
use axum::extract::State as Shared;

use super::app::App;
use super::error::ApiError;
use super::extract::QueryOf;

/// Maximum number of lines per response.
const LINES_MAX: usize = 1000;

/// Lists entries of this node's audit log
///
/// Each node records requests that may change something, and requests that were refused with 401 or 403, including those that
/// other nodes forwarded to it.
#[utoipa::path(
    get,
    path = "/v1/audit",
    tag = "node",
    params(AuditQuery),
    responses((status = 200, description = "Entries of the audit log", body = AuditAnswer))
)]
pub(crate) async fn list(Shared(app): Shared<App>, QueryOf(query): QueryOf<AuditQuery>) -> Result<Json<AuditAnswer>, ApiError> {
    let Some(audit) = app.auditor().log().cloned() else { return Err(ApiError::unknown_route()) };
    let most = query.limit.unwrap_or(LINES_MAX).min(LINES_MAX);
    let read = tokio::task::spawn_blocking(move || audit.lines(query.after, most));
    let (lines, head) = read.await.map_err(|_| ApiError::internal())??;
    Ok(Json(AuditAnswer { lines, last: head.seq, hash: head.hash }))
}
