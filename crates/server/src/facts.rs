//! Handler for the report of any node of the cluster. `farfork top` requests it from each node once a second.

use api::Caller;
use api::wire::{ErrorAnswer, NodeFactsAnswer};
use axum::extract::State as Shared;
use axum::{Extension, Json};
use membership::forward::Forwarded;

use super::app::App;
use super::error::ApiError;
use super::extract::PathText;

/// Shows the machines and images of a node, and its counters since it was started
///
/// The request may be sent to any node of the cluster, which forwards it.
#[utoipa::path(
    get,
    path = "/v1/nodes/{id}",
    tag = "cluster",
    params((
        "id" = String,
        Path,
        description = "Name of the node, its ID, or the last 4 or more hex digits of its ID; outside a cluster only the ID"
    )),
    responses(
        (status = 200, description = "Report of the node", body = NodeFactsAnswer),
        (
            status = "4XX",
            description = "Refused; 404 UNKNOWN_NODE, or 409 NO_CLUSTER if another node is named outside a cluster",
            body = ErrorAnswer
        ),
        (
            status = "5XX",
            description = "502 UNREACHABLE if the node is unreachable, 504 NO_ANSWER if it does not respond",
            body = ErrorAnswer
        )
    )
)]
pub(crate) async fn node(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    forwarded: Option<Extension<Forwarded>>,
    PathText(given): PathText,
) -> Result<Json<NodeFactsAnswer>, ApiError> {
    Ok(Json(app.services().nodes.node_facts(&caller, &given, forwarded.is_some()).await?))
}
