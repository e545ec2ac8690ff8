//! Gateway for E2B's SDKs (docs/guide/e2b.md, decision 45). It only translates their requests into the coordinator's operations and
//! into requests to a guest's agent: it opens no socket, and sees neither the Raft state nor the engine. A sandbox is a machine with
//! the same ID.
//!
//! ```text
//!  request ──▶ names a sandbox? ──no──▶ control: API key ─▶ sandboxes, create, templates, catalog, builds, ... ─▶ operations
//!                 │ by host name, header or signature
//!                 ▼
//!              traffic: its token ─▶ port 49983: processes, filesystem, files ─▶ the guest's agent
//!                                    any other port: a tunnel to that port of the guest
//! ```
//!
//! Any node accepts any request, and forwards it whole to the node that has the sandbox or the build.
#![forbid(unsafe_code)]

mod access;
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
mod local;
mod paging;
mod processes;
mod recipe;
mod resources;
mod sandbox;
mod sandboxes;
mod secrets;
mod templates;
mod traffic;
mod volume_files;
mod volumes;

use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{Extensions, HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use coordinator::Services;
use futures_util::future::BoxFuture;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use node::audit::AuditError;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tower::ServiceExt;
use types::{Digest, NodeId};

pub use domain::Domain;
use error::Refusal;

/// Path of the API route on which a node receives requests that another node's gateway forwards.
pub const FORWARDED_PATH: &str = "/v1/between/gateway";
/// Header with the [`Origin`] of a forwarded request.
const ORIGIN: HeaderName = HeaderName::from_static("farfork-origin");
/// Maximum number of times that a request is forwarded while it follows a moving sandbox.
const HOPS_MAX: u8 = 3;

/// Audit log of the node, as the gateway uses it for requests to the control API.
pub trait AuditLog: Send + Sync {
    /// Checks that the log can be written.
    ///
    /// # Errors
    /// [`AuditError`] if it cannot; requests that change something must then be refused.
    fn check(&self) -> Result<(), AuditError>;

    /// Runs a request, which has a [`Caller`](api::Caller) among its extensions, and records it if it has to be audited.
    fn record(self: Arc<Self>, request: Request, next: Next) -> BoxFuture<'static, Response>;

    /// Records what a request acts on, such as a template name, in its audit entry. Used when the URL path does not identify
    /// that object.
    fn set_subject(&self, extensions: &Extensions, subject: String);
}

/// State of the gateway. Every node has one, even if it does not listen for SDKs, since other nodes forward requests to it.
pub struct Gateway {
    services: Arc<Services>,
    audit: Arc<dyn AuditLog>,
    control: OnceLock<Router>,
    created: create::IdempotencyCache,
    builds: builds::Builds,
    sandbox_states: local::SandboxStates,
    searches: traffic::Searches,
}

impl Gateway {
    /// Creates the gateway of a node.
    #[must_use]
    pub fn new(services: Arc<Services>, audit: Arc<dyn AuditLog>) -> Arc<Self> {
        Arc::new(Self {
            services,
            audit,
            control: OnceLock::new(),
            created: Default::default(),
            builds: Default::default(),
            sandbox_states: Default::default(),
            searches: Default::default(),
        })
    }

    /// Handles a request from a client. `is_tls` says whether its connection is encrypted. `credential` is set to that of the
    /// request's user, if it has one. The caller must close the connection once that user is removed.
    pub fn handle(
        self: Arc<Self>,
        mut request: Request,
        is_tls: bool,
        domain: &Domain,
        credential: Arc<Mutex<Option<Digest>>>,
    ) -> BoxFuture<'static, Response> {
        *credential.lock() = None;
        request.extensions_mut().insert(access::Requester(credential));

        let host = header_text(request.headers(), header::HOST);
        let origin = Origin {
            is_tls: is_tls || header_text(request.headers(), "x-forwarded-proto") == "https",
            host: host.to_owned(),
            path: request.uri().path_and_query().map_or("/", |path| path.as_str()).to_owned(),
            hops: 0,
            target: None,
            domain: domain.for_host(host),
            credential: None,
        };
        Box::pin(dispatch(self, origin, request))
    }

    /// Handles a request that another member of the cluster has forwarded to [`FORWARDED_PATH`].
    pub fn handle_forwarded(self: Arc<Self>, request: Request) -> BoxFuture<'static, Response> {
        Box::pin(async move {
            match unwrap_forwarded(request) {
                Ok((origin, request)) => dispatch(self, origin, request).await,
                Err(refusal) => refusal.into_response(),
            }
        })
    }

    /// Returns the services whose users the gateway admits.
    #[must_use]
    pub fn services(&self) -> &Arc<Services> {
        &self.services
    }

    fn is_own(&self, node: NodeId) -> bool {
        node == self.services.node_id()
    }
}

/// Returns the response that refuses a request with status 400, in the form that SDKs read.
#[must_use]
pub fn bad_request(message: &str) -> Response {
    Refusal::bad(message).into_response()
}

/// Properties of a client's request that forwarding would otherwise lose.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Origin {
    is_tls: bool,
    host: String,
    path: String,
    hops: u8,
    /// Sandbox and port that the request is for, once they are known.
    target: Option<traffic::Target>,
    /// The domain to use in sandbox host names for this client.
    domain: String,
    /// The credential of the API key, once a request to the control API has been authenticated on this node.
    #[serde(skip)]
    credential: Option<Digest>,
}

/// Restores a forwarded request to the form in which its client sent it.
fn unwrap_forwarded(request: Request) -> Result<(Origin, Request), Refusal> {
    let (mut head, body) = request.into_parts();
    let origin = head.headers.get(ORIGIN).and_then(|value| serde_json::from_slice::<Origin>(value.as_bytes()).ok());
    let origin = origin.ok_or_else(|| Refusal::bad("the forwarded request has no valid farfork-origin header"))?;
    head.uri = origin.path.parse().map_err(Refusal::bad)?;
    // Drop the request's extensions, except for the HTTP upgrade: the client must not inherit the forwarding node's rights or
    // matched route.
    if let Some(upgrade) = std::mem::take(&mut head.extensions).remove::<OnUpgrade>() {
        head.extensions.insert(upgrade);
    }
    Ok((origin, Request::from_parts(head, body)))
}

async fn dispatch(gateway: Arc<Gateway>, mut origin: Origin, mut request: Request) -> Response {
    // Other nodes trust these headers, so a client must not be able to set them.
    for name in [ORIGIN, api::caller::CALLER] {
        request.headers_mut().remove(name);
    }
    if origin.target.is_none() {
        match traffic::target(&gateway, &origin.host, request.method(), request.uri(), request.headers()).await {
            Ok(target) => origin.target = target,
            Err(refusal) => return refusal.into_response(),
        }
    }
    let target = origin.target;
    request.extensions_mut().insert(origin);
    match target {
        Some(target) => traffic::handle(&gateway, target, request).await,
        None => gateway.control.get_or_init(|| control::router(&gateway)).clone().oneshot(request).await.into_response(),
    }
}

/// Forwards a request to another node's gateway, and relays the response.
async fn forward(gateway: &Gateway, node: NodeId, mut request: Request) -> Result<Response, Refusal> {
    let mut origin = request.extensions_mut().remove::<Origin>().expect("`dispatch` adds the origin to each request");
    origin.hops += 1;
    if origin.hops > HOPS_MAX {
        return Err(Refusal::new(StatusCode::CONFLICT, "the sandbox keeps moving between nodes; retry the request"));
    }
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    let origin = HeaderValue::try_from(serde_json::to_vec(&origin).expect("serializing plain data cannot fail"))
        .map_err(Refusal::bad)?;
    request.headers_mut().insert(ORIGIN, origin);
    *request.uri_mut() = Uri::from_static(FORWARDED_PATH);
    let request = request.map(|body| body.map_err(Into::into).boxed_unsync());
    Ok(relay_response(upgrade, gateway.services.nodes.forward_verbatim(node, request).await?))
}

/// Relays an upstream response. If it grants the client's upgrade, bytes are copied in both directions from then on.
fn relay_response(upgrade: Option<OnUpgrade>, mut response: Response<Incoming>) -> Response {
    if response.status() == StatusCode::SWITCHING_PROTOCOLS
        && let Some(client) = upgrade
    {
        let upstream = hyper::upgrade::on(&mut response);
        tokio::spawn(async move {
            let (Ok(client), Ok(upstream)) = tokio::join!(client, upstream) else { return };
            if let Err(error) = tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(upstream)).await {
                tracing::debug!(%error, "upgraded connection to a sandbox failed");
            }
        });
    }
    response.map(Body::new)
}

/// Returns the path segment that follows the segment `part`.
fn segment_after<'a>(uri: &'a Uri, part: &str) -> &'a str {
    uri.path().split('/').skip_while(|one| *one != part).nth(1).unwrap_or_default()
}

/// Returns a header as text; empty if it is missing or not ASCII.
fn header_text(headers: &HeaderMap, name: impl header::AsHeaderName) -> &str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}
