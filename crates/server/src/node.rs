//! Handlers for the state and the metrics of this node.

use api::Caller;
use api::wire::NodeAnswer;
use axum::extract::State as Shared;
use axum::http::header;
use axum::response::IntoResponse;
use axum::{Extension, Json};

use super::app::App;
use super::error::ApiError;

/// Shows the state of this node
#[utoipa::path(
    get,
    path = "/v1/node",
    tag = "node",
    responses((status = 200, description = "State of the node", body = NodeAnswer))
)]
pub(crate) async fn show(Shared(app): Shared<App>, Extension(caller): Extension<Caller>) -> Result<Json<NodeAnswer>, ApiError> {
    Ok(Json(app.services().nodes.node_status(&caller).await?))
}

/// Returns the metrics of this node in Prometheus text format
#[utoipa::path(
    get,
    path = "/metrics",
    tag = "node",
    responses((status = 200, description = "Metrics of the node", content_type = "text/plain"))
)]
pub(crate) async fn metrics(Shared(app): Shared<App>) -> Result<impl IntoResponse, ApiError> {
    let text = app.services().nodes.metrics().await?;
    Ok(([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text))
}
