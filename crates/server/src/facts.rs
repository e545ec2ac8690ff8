//! What any node of the cluster reports about itself. Whoever watches a cluster asks for it once a second, node by node.

use api::Caller;
use api::wire::{ErrorAnswer, NodeFactsAnswer};
use axum::extract::State as Shared;
use axum::{Extension, Json};
use coordinator::member::forward::Forwarded;

use super::app::App;
use super::error::ApiError;
use super::extract::PathText;

/// Shows what a node runs and holds, and what it has done since it was started
///
/// Any node of the cluster can be asked: the request is passed on to the node that it is about.
#[utoipa::path(
    get,
    path = "/v1/nodes/{id}",
    tag = "cluster",
    params((
        "id" = String,
        Path,
        description = "Name of the node, its id, or the last 4 or more hex digits of its id; outside a cluster only the id"
    )),
    responses(
        (status = 200, description = "What the node reports about itself", body = NodeFactsAnswer),
        (
            status = "4XX",
            description = "Refused; 404 UNKNOWN_NODE, or 409 NO_CLUSTER if this node is in no cluster and another is meant",
            body = ErrorAnswer
        ),
        (
            status = "5XX",
            description = "502 UNREACHABLE if the node cannot be asked, 504 NO_ANSWER if it does not answer",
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
    Ok(Json(app.operations().node_facts(&caller, &given, forwarded.is_some()).await?))
}
