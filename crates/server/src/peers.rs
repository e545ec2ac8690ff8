//! Serves API requests that arrive on streams from other nodes. A cluster member can use every route, on behalf of the caller
//! named in its request. A trusted node outside the cluster can only fork.

use std::sync::Arc;

use ::node::peers::{self, Stream};
use api::Caller;
use api::caller::CALLER;
use axum::Router;
use futures_util::future::BoxFuture;
use hyper::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use identity::Role;
use membership::forward::Forwarded;
use tower::ServiceExt;
use types::NodeId;

use super::app::App;
use super::machines::Peer;
use super::routes::{peer_router, router};

/// Serves members of the cluster.
pub struct ForMembers(Router);

/// Serves trusted nodes outside the cluster.
pub(crate) struct ForPeers(Router);

impl ForMembers {
    /// Creates the handler with the routes of a node.
    #[must_use]
    pub fn new(app: &App) -> Arc<Self> {
        Arc::new(Self(router(app.clone())))
    }

    /// Returns the routes, for the users of a simulation. Each request needs its [`Caller`] as an extension.
    #[cfg(feature = "testing")]
    pub fn router(&self) -> Router {
        self.0.clone()
    }
}

impl ForPeers {
    pub(crate) fn new(app: &App) -> Arc<Self> {
        Arc::new(Self(peer_router(app.clone())))
    }
}

impl peers::Serve for ForMembers {
    fn serve(&self, node: NodeId, role: Role, stream: Box<dyn Stream>) -> BoxFuture<'static, ()> {
        let from = Forwarded { node, is_voter: role == Role::Voter };
        serve(self.0.clone(), stream, move |request| {
            let caller = Caller::of_node(from.node, request.headers().get(CALLER));
            request.extensions_mut().insert(from);
            request.extensions_mut().insert(caller);
        })
    }
}

impl peers::Serve for ForPeers {
    fn serve(&self, peer: NodeId, _role: Role, stream: Box<dyn Stream>) -> BoxFuture<'static, ()> {
        serve(self.0.clone(), stream, move |request| {
            request.extensions_mut().insert(Peer(peer));
            // Ignore any caller named in the request: a node outside the cluster may act only for the tenants for which it is
            // trusted.
            request.extensions_mut().insert(Caller::of_node(peer, None));
        })
    }
}

/// Serves the requests on a stream until it closes. `mark` adds the caller to each request.
fn serve(
    router: Router,
    stream: Box<dyn Stream>,
    mark: impl Fn(&mut Request<Incoming>) + Clone + Send + 'static,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let handler = service_fn(move |mut request: Request<Incoming>| {
            mark(&mut request);
            router.clone().oneshot(request)
        });
        let served = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), handler).with_upgrades();
        if let Err(error) = served.await {
            tracing::debug!(%error, "connection from another node failed");
        }
    })
}
