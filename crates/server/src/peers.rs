//! Requests of other nodes, on streams between nodes. Nodes of the cluster reach every route, for the caller that they name;
//! trusted nodes outside it reach only one, to fork.

use std::sync::Arc;

use ::node::peers::{self, Stream};
use api::Caller;
use api::caller::CALLER;
use axum::Router;
use coordinator::member::forward::{self, Forwarded};
use futures_util::future::BoxFuture;
use hyper::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tower::ServiceExt;
use types::NodeId;

use super::app::App;
use super::machines::Peer;
use super::routes::{peer_router, router};

/// Answers nodes of the cluster.
pub(crate) struct ForMembers(Router);

/// Answers trusted nodes outside the cluster.
pub(crate) struct ForPeers(Router);

impl ForMembers {
    /// With every route.
    pub(crate) fn new(app: &App) -> Arc<Self> {
        Arc::new(Self(router(app.clone())))
    }
}

impl ForPeers {
    /// With the one route that is theirs.
    pub(crate) fn new(app: &App) -> Arc<Self> {
        Arc::new(Self(peer_router(app.clone())))
    }
}

impl forward::Serve for ForMembers {
    fn serve(&self, from: Forwarded, stream: Box<dyn Stream>) -> BoxFuture<'static, ()> {
        serve(self.0.clone(), stream, move |request| {
            let caller = Caller::of_node(from.node, request.headers().get(CALLER));
            request.extensions_mut().insert(from);
            request.extensions_mut().insert(caller);
        })
    }
}

impl peers::Serve for ForPeers {
    fn serve(&self, peer: NodeId, stream: Box<dyn Stream>) -> BoxFuture<'static, ()> {
        serve(self.0.clone(), stream, move |request| {
            request.extensions_mut().insert(Peer(peer));
            // For whom it asks does not matter here: only what the node itself is trusted with counts.
            request.extensions_mut().insert(Caller::of_node(peer, None));
        })
    }
}

/// Answers the requests on a stream, until it ends. `mark` adds to each who asks.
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
            tracing::debug!(%error, "a request of another node broke off");
        }
    })
}
