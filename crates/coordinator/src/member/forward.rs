//! Requests that are passed on to another node: the same HTTP as on a node's socket, on streams between nodes.

use std::collections::HashMap;
use std::convert::Infallible;
use std::error::Error;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::caller::{CALLER, Caller};
use api::segment;
use bytes::Bytes;
use control::state::Life;
use futures_util::future::BoxFuture;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{Method, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use identity::{Peer, Role};
use node::peers::Stream;
use pages::client::Way;
use pages::server::{RecvStream, SendStream, Streams};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use types::NodeId;

use super::Membership;
use crate::error::ClusterError;
use crate::raft::ConsensusError;

/// ALPN of requests between nodes.
pub const ALPN_API: &[u8] = b"farfork-api/1";
/// How long it may take to get a stream to another node.
const STREAM_WITHIN: Duration = Duration::from_secs(5);
/// How long another node may take to say whether it has a machine.
const LOCATE_WITHIN: Duration = Duration::from_secs(3);
/// The most bytes of an answer that is read whole.
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// Marks a request that another node has passed on: it is answered here, and never passed on again.
#[derive(Clone, Copy, Debug)]
pub struct Forwarded {
    /// The node that passed it on.
    pub node: NodeId,
    /// Whether that node has a vote.
    pub is_voter: bool,
}

impl Forwarded {
    /// Refuses requests to add or remove members or users that were passed on by a node without a vote.
    pub(crate) fn check_vote(by: Option<Self>) -> Result<(), ClusterError> {
        match by {
            Some(Self { is_voter: false, node }) => {
                Err(ConsensusError::Forbidden { what: format!("asked by node {node}") }.into())
            }
            _ => Ok(()),
        }
    }
}

/// The body of a request that is passed on.
pub type Body = UnsyncBoxBody<Bytes, Box<dyn Error + Send + Sync>>;

/// Answers requests from other nodes. Implemented by the HTTP server.
pub trait Serve: Send + Sync + 'static {
    /// Answers what comes on this stream, until it ends.
    fn serve(&self, from: Forwarded, stream: Box<dyn Stream>) -> BoxFuture<'static, ()>;
}

/// An extension of requests that may stay open for long. They go over further connections, since each has room for 256 requests,
/// and those of the cluster itself must not wait.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Lane(u8);

impl Lane {
    /// Each of eight in turn.
    #[must_use]
    pub fn next() -> Self {
        static COUNT: AtomicU8 = AtomicU8::new(0);
        Self(1 + COUNT.fetch_add(1, Ordering::Relaxed) % 8)
    }
}

/// Connections to the APIs of other nodes, which are kept for one start of each: its address and its incarnation. A connection to
/// a process that was killed looks well for seconds, and a request that was sent on it cannot be sent again.
pub(super) type Ways = Mutex<HashMap<((SocketAddr, u64), NodeId, Lane), Way>>;

/// Serves requests from other nodes, once an API is set.
#[derive(Default)]
pub struct LateApi {
    api: OnceLock<(Handle, Arc<dyn Serve>)>,
}

impl LateApi {
    /// Sets the API. To be called within the runtime that is to serve the requests.
    pub fn set(&self, api: Arc<dyn Serve>) {
        self.api.get_or_init(|| (Handle::current(), api));
    }
}

impl Streams for LateApi {
    fn take(&self, peer: Peer, send: SendStream, receive: RecvStream) -> BoxFuture<'static, ()> {
        let api = self.api.get().cloned();
        Box::pin(async move {
            let Some((runtime, api)) = api else { return };
            let from = Forwarded { node: peer.node, is_voter: peer.role == Role::Voter };
            // Not on the thread that serves pages.
            let serving = runtime.spawn(async move { api.serve(from, Box::new(tokio::io::join(receive, send))).await });
            serving.await.unwrap_or_else(|error| tracing::error!(%error, "serving another node"));
        })
    }
}

impl Membership {
    /// Passes a caller's request on to a node.
    ///
    /// # Errors
    /// [`ClusterError`] if that node cannot be asked.
    pub async fn pass_on(
        &self,
        node: NodeId,
        caller: &Caller,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, ClusterError> {
        request.headers_mut().insert(CALLER, caller.header());
        // The caller's credentials are for this node alone.
        request.headers_mut().remove(header::AUTHORIZATION);
        self.send(node, request).await
    }

    /// Sends a node a request of this node's own.
    ///
    /// # Errors
    /// [`ClusterError`] if there is no answer.
    pub async fn send(&self, node: NodeId, mut request: Request<Body>) -> Result<Response<Incoming>, ClusterError> {
        let away = |detail: String| ClusterError::NodeAway { node, detail };
        request.headers_mut().insert(header::HOST, header::HeaderValue::from_static("farfork"));
        let way = self.api_of(node, request.extensions().get().copied().unwrap_or_default())?;
        let (send, receive) = way.stream(STREAM_WITHIN).await.map_err(|error| away(error.to_string()))?;
        let sent = send_on(tokio::io::join(receive, send), request).await;
        sent.map_err(|error| ClusterError::NoAnswer { node, detail: error.to_string() })
    }

    /// Asks a node, for a caller or for this node itself, and reads its answer.
    ///
    /// # Errors
    /// [`ClusterError`] if there is none.
    pub async fn ask_node(
        &self,
        node: NodeId,
        caller: Option<&Caller>,
        method: Method,
        path: &str,
        body: Option<Bytes>,
    ) -> Result<(StatusCode, Bytes), ClusterError> {
        let mut request = Request::builder().method(method).uri(path);
        if let Some(caller) = caller {
            request = request.header(CALLER, caller.header());
        }
        self.ask(node, request.body(whole(body.unwrap_or_default())).expect("paths are encoded")).await
    }

    /// Sends a node a request, and reads its answer.
    ///
    /// # Errors
    /// [`ClusterError`] if there is none.
    pub async fn ask(&self, node: NodeId, request: Request<Body>) -> Result<(StatusCode, Bytes), ClusterError> {
        let read = read_whole(self.send(node, request).await?).await;
        read.map_err(|error| ClusterError::NoAnswer { node, detail: error.to_string() })
    }

    /// Like [`Self::ask_node`], but with JSON. The inner `Err` is that node's error: its status and body.
    ///
    /// # Errors
    /// [`ClusterError`] if there is no answer, or it is not understood.
    pub async fn ask_json<T: DeserializeOwned>(
        &self,
        node: NodeId,
        caller: Option<&Caller>,
        method: Method,
        path: &str,
        body: Option<&impl Serialize>,
    ) -> Result<Result<T, (StatusCode, Bytes)>, ClusterError> {
        let body = body.map(|body| serde_json::to_vec(body).expect("requests are maps with text keys").into());
        let (status, bytes) = self.ask_node(node, caller, method, path, body).await?;
        if !status.is_success() {
            return Ok(Err((status, bytes)));
        }
        let value = serde_json::from_slice(&bytes);
        value.map(Ok).map_err(|error| ClusterError::NoAnswer { node, detail: format!("its answer is not understood: {error}") })
    }

    /// The other nodes, except those that were given up.
    #[must_use]
    pub fn others(&self) -> Vec<NodeId> {
        let state = self.consensus.stale();
        let others = state.nodes.iter().filter(|(id, node)| **id != self.node && node.life != Life::Lost);
        others.map(|(id, _)| *id).collect()
    }

    /// The other node that has this machine of the caller's; `None` if no node that answers has it.
    ///
    /// # Errors
    /// [`ClusterError::AmbiguousMachine`] if several do.
    pub async fn locate(&self, machine: &str, caller: &Caller) -> Result<Option<NodeId>, ClusterError> {
        let path = format!("/v1/machines/{}", segment(machine));
        let looks = self.others().into_iter().map(|node| {
            let path = path.clone();
            async move {
                let asked =
                    tokio::time::timeout(LOCATE_WITHIN, self.ask_node(node, Some(caller), Method::GET, &path, None)).await;
                let has_it = matches!(asked, Ok(Ok((status, _))) if status.is_success() || status == StatusCode::CONFLICT);
                has_it.then_some(node)
            }
        });
        let found: Vec<NodeId> = futures_util::future::join_all(looks).await.into_iter().flatten().collect();
        match found.as_slice() {
            [] => Ok(None),
            [node] => Ok(Some(*node)),
            several => Err(ClusterError::AmbiguousMachine { given: machine.to_owned(), count: several.len() }),
        }
    }

    fn api_of(&self, node: NodeId, lane: Lane) -> Result<Way, ClusterError> {
        let state = self.consensus.stale();
        let known = state.nodes.get(&node).ok_or_else(|| ClusterError::UnknownNode(node.to_string()))?;
        let start @ (address, _) = (known.facts.address, known.incarnation);
        let mut ways = self.ways.lock();
        if let Some(way) = ways.get(&(start, node, lane)) {
            return Ok(way.clone());
        }
        let way = self.client.way(&self.identity, ALPN_API, address, Some(node), false);
        let way = way.map_err(|error| ClusterError::NodeAway { node, detail: error.to_string() })?;
        ways.retain(|(at, other, _), _| *other != node || *at == start);
        ways.insert((start, node, lane), way.clone());
        Ok(way)
    }
}

/// Sends a request on a stream to another node.
///
/// # Errors
/// If the stream breaks off, or the answer is not HTTP.
pub async fn send_on(stream: impl Stream + 'static, request: Request<Body>) -> Result<Response<Incoming>, hyper::Error> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection.with_upgrades());
    sender.send_request(request).await
}

/// Reads a whole answer.
///
/// # Errors
/// If it breaks off, or is too long.
pub async fn read_whole(response: Response<Incoming>) -> Result<(StatusCode, Bytes), Box<dyn Error + Send + Sync>> {
    let status = response.status();
    let body = http_body_util::Limited::new(response.into_body(), ANSWER_BYTES_MAX);
    Ok((status, body.collect().await?.to_bytes()))
}

/// A body that consists of these bytes.
#[must_use]
pub fn whole(bytes: Bytes) -> Body {
    Full::new(bytes).map_err(|never: Infallible| match never {}).boxed_unsync()
}
