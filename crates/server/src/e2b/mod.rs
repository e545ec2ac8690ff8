//! The gateway for E2B's SDKs (docs/guide/e2b.md, decision 45). A sandbox is a machine, under the same id.
//!
//! ```text
//!  listener ─▶ names a sandbox? ──no──▶ control: API key ─▶ sandboxes, create, templates, catalog, builds ─▶ operations
//!                 │ by host name, header or signature
//!                 ▼
//!              traffic: its token ─▶ port 49983: processes, filesystem, files ─▶ the guest's agent
//!                                    any other port: a tunnel to the guest's loopback
//! ```
//!
//! Any node takes any request, and passes it on whole to the node that has the sandbox or the build.

mod builds;
mod catalog;
mod connect;
mod control;
mod create;
mod domain;
mod error;
mod files;
mod filesystem;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod inside;
mod internet;
mod listener;
mod processes;
mod resources;
mod sandbox;
mod sandboxes;
mod steps;
mod templates;
mod traffic;

use std::sync::OnceLock;

use axum::Router;
use axum::extract::{Request, State as Shared};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use coordinator::member::forward::Lane;
use http_body_util::BodyExt;
use hyper::upgrade::OnUpgrade;
use serde::{Deserialize, Serialize};
use tower::ServiceExt;
use types::NodeId;

use super::routes::App;
pub use domain::Domain;
use error::Refusal;
pub use listener::Listener;

/// Where nodes take requests that a gateway passes on.
pub(super) const PASSED_ON: &str = "/v1/between/gateway";
/// The header with the [`Origin`] of such a request.
const ORIGIN: HeaderName = HeaderName::from_static("farfork-origin");
/// How often a request follows a sandbox that moves.
const HOPS_MAX: u8 = 3;

/// What the gateway keeps in mind. Every node has one, also if it does not listen for SDKs itself.
#[derive(Default)]
pub(super) struct Gateway {
    control: OnceLock<Router>,
    created: create::Created,
    builds: builds::Builds,
    doors: inside::Doors,
    searches: traffic::Searches,
}

/// A request as its client has sent it, as far as passing it on changes it.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Origin {
    is_tls: bool,
    host: String,
    path: String,
    hops: u8,
    /// The sandbox and port that it was found to be for.
    target: Option<traffic::Target>,
    /// The domain of sandboxes for this client. Gateways of older versions do not send it.
    #[serde(default)]
    domain: Option<String>,
}

impl Origin {
    fn domain(&self) -> String {
        self.domain.clone().unwrap_or_else(|| Domain::default().for_host(&self.host))
    }
}

/// Answers a request that another node has passed on.
pub(super) async fn for_member(Shared(app): Shared<App>, request: Request) -> Result<Response, Refusal> {
    let (mut head, body) = request.into_parts();
    let origin = head.headers.get(ORIGIN).and_then(|value| serde_json::from_slice::<Origin>(value.as_bytes()).ok());
    let origin = origin.ok_or_else(|| Refusal::bad("it does not say where it comes from"))?;
    head.uri = origin.path.parse().map_err(Refusal::bad)?;
    // Nothing of that node's rights, and of its route, is the client's.
    if let Some(upgrade) = std::mem::take(&mut head.extensions).remove::<OnUpgrade>() {
        head.extensions.insert(upgrade);
    }
    Ok(answer(app, origin, Request::from_parts(head, body)).await)
}

async fn answer(app: App, mut origin: Origin, mut request: Request) -> Response {
    // Other nodes would believe these.
    for name in [ORIGIN, api::caller::CALLER] {
        request.headers_mut().remove(name);
    }
    if origin.target.is_none() {
        match traffic::target(&app, &origin.host, request.method(), request.uri(), request.headers()).await {
            Ok(target) => origin.target = target,
            Err(refusal) => return refusal.into_response(),
        }
    }
    let target = origin.target;
    request.extensions_mut().insert(origin);
    match target {
        Some(target) => traffic::answer(&app, target, request).await,
        None => app.gateway().control.get_or_init(|| control::router(&app)).clone().oneshot(request).await.into_response(),
    }
}

/// Has another node answer.
async fn pass_on(app: &App, node: NodeId, mut request: Request) -> Result<Response, Refusal> {
    let mut origin = request.extensions_mut().remove::<Origin>().expect("each request has one");
    origin.hops += 1;
    if origin.hops > HOPS_MAX {
        return Err(Refusal::new(StatusCode::CONFLICT, "the sandbox moves from node to node: ask again"));
    }
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    request.extensions_mut().insert(Lane::next());
    let origin = HeaderValue::try_from(serde_json::to_vec(&origin).expect("plain data")).map_err(Refusal::bad)?;
    request.headers_mut().insert(ORIGIN, origin);
    *request.uri_mut() = Uri::from_static(PASSED_ON);
    let request = request.map(|body| body.map_err(Into::into).boxed_unsync());
    Ok(super::admit::joined(upgrade, app.operations().member()?.send(node, request).await?))
}

fn is_own(app: &App, node: NodeId) -> bool {
    *node.as_uuid() == app.node()
}

/// A header as text; empty if there is none.
fn text_of(headers: &HeaderMap, name: impl header::AsHeaderName) -> &str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}
