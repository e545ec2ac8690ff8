//! What any node of the cluster reports about itself. Whoever watches a cluster asks for it once a second, node by node.

use std::collections::HashMap;

use axum::extract::State as Shared;
use axum::{Extension, Json};
use types::{ImageId, NodeId};

use super::error::ApiError;
use super::extract::PathText;
use super::node::memory;
use super::routes::App;
use ::node::Service;
use ::node::engine::Residency;
use ::node::metrics::Totals;
use ::node::service::ImageView;
use api::Caller;
use api::wire::{ErrorAnswer, HostImageCounts, ImageHere, NodeFactsAnswer};
use coordinator::member::forward::Forwarded;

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
    match app.operations().facts_of_other(&caller, &given, app.node(), forwarded.is_some()).await? {
        Some(answer) => Ok(Json(answer)),
        None => here(&app, &caller).await,
    }
}

async fn here(app: &App, caller: &Caller) -> Result<Json<NodeFactsAnswer>, ApiError> {
    let caller = caller.clone();
    let looked = app.look(move |service: &Service| {
        let (mut images, running) = service.images_and_running();
        images.retain(|view| caller.sees(&view.image.facts.tenant));
        Ok((images, running, service.images().from_others(), service.cpu()))
    });
    let (images, running, host_images, cpu) = looked.await?;
    let Totals { forks, fetched_bytes, served_bytes } = Totals::now();
    Ok(Json(NodeFactsAnswer {
        node: NodeId::from_uuid(app.node()),
        name: app.operations().member().ok().map(|member| member.name().to_string()),
        version: crate::VERSION.to_owned(),
        uptime_ms: u64::try_from(app.uptime().as_millis()).unwrap_or(u64::MAX),
        running: running.values().sum(),
        forks,
        wire_bytes: fetched_bytes,
        served_bytes,
        host_images: HostImageCounts {
            arriving: host_images.arriving as u64,
            settled: host_images.settled as u64,
            failed: host_images.failed as u64,
        },
        memory: memory(app.operations().host().service()),
        images: images.iter().map(|view| image(view, &running)).collect(),
        cpu: Some((&cpu).into()),
    }))
}

fn image(view: &ImageView, running: &HashMap<ImageId, u64>) -> ImageHere {
    let facts = &view.image.facts;
    ImageHere {
        image: facts.digest.map_or_else(|| facts.id.to_string(), |digest| digest.to_string()),
        tenant: facts.tenant.to_string(),
        name: view.image.name.as_ref().map(ToString::to_string),
        settled_percent: view.residency.as_ref().map(Residency::settled_percent),
        running: running.get(&facts.id).copied().unwrap_or_default(),
    }
}
