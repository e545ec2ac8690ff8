//! HTTP requests to other members: the same API as on a node's socket, over QUIC streams.

use std::error::Error;

use api::caller::{CALLER, Caller};
use bytes::Bytes;
use consensus::ConsensusError;
use control::state::{Life, Node};
use futures_util::future::BoxFuture;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode, header};
use node::peers::Stream;
use types::NodeId;

use crate::capacity::Phase;
use crate::{ClusterError, Membership};

/// ALPN protocol ID of the connections that carry API requests between nodes.
pub const ALPN_API: &[u8] = b"farfork-api/1";
/// Maximum size of a response that is read into memory.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// Marks a request that another node has forwarded. It is handled here, and never forwarded again.
#[derive(Clone, Copy, Debug)]
pub struct Forwarded {
    /// The node that forwarded the request.
    pub node: NodeId,
    /// Whether that node is a voter.
    pub is_voter: bool,
}

impl Forwarded {
    /// Refuses a request that a non-voter has forwarded. Used for requests that add or remove members or users.
    pub fn check_voter(by: Option<Self>) -> Result<(), ClusterError> {
        match by {
            Some(Self { is_voter: false, node }) => Err(ConsensusError::Forbidden {
                what: format!("the request was forwarded by node {node}, which is not a voter"),
            }
            .into()),
            _ => Ok(()),
        }
    }
}

/// The body of a request to another node.
pub type Body = UnsyncBoxBody<Bytes, Box<dyn Error + Send + Sync>>;

/// HTTP request extension that chooses the connection. One carries at most 2,048 requests at a time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Lane {
    /// The connection for the cluster's own requests.
    #[default]
    Short,
    /// One of several further connections, for requests that may stay open for long.
    Long,
}

/// Opens streams to the APIs of other members.
pub trait Connector: Send + Sync + 'static {
    /// Opens a stream to a node, whose record in the cluster's state is `known`. The error says why that has failed.
    fn connect(&self, node: NodeId, known: &Node, lane: Lane) -> BoxFuture<'static, Result<Box<dyn Stream>, String>>;
}

impl Membership {
    /// Forwards a caller's request to a node.
    ///
    /// # Errors
    /// Fails if the node is unknown or unreachable, or does not respond.
    pub async fn pass_on(
        &self,
        node: NodeId,
        caller: &Caller,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, ClusterError> {
        request.headers_mut().insert(CALLER, caller.header());
        // Do not forward the caller's credentials: only this node may see them.
        request.headers_mut().remove(header::AUTHORIZATION);
        self.send(node, request).await
    }

    /// Sends a request to another node without attaching a caller's identity to it.
    ///
    /// # Errors
    /// Fails if the node is unknown or unreachable, or does not respond.
    pub fn send(&self, node: NodeId, mut request: Request<Body>) -> BoxFuture<'_, Result<Response<Incoming>, ClusterError>> {
        Box::pin(async move {
            request.headers_mut().insert(header::HOST, header::HeaderValue::from_static("farfork"));
            let lane = request.extensions().get().copied().unwrap_or_default();
            let connecting = self.consensus.stale().nodes.get(&node).map(|known| self.connector.connect(node, known, lane));
            let stream = connecting.ok_or_else(|| ClusterError::UnknownNode(node.to_string()))?.await;
            let sent =
                api::http1::send(stream.map_err(|detail| ClusterError::NodeUnreachable { node, detail })?, request).await;
            sent.map_err(|error| ClusterError::NoAnswer { node, detail: error.to_string() })
        })
    }

    /// Returns the other nodes, except those that are lost.
    #[must_use]
    pub fn others(&self) -> Vec<NodeId> {
        let state = self.consensus.stale();
        let others = state.nodes.iter().filter(|(id, node)| **id != self.node && node.life != Life::Lost);
        others.map(|(id, _)| *id).collect()
    }

    /// Returns whether a node has completed a stop and left no machine behind, so that its silence hides none.
    #[must_use]
    pub fn has_stopped_empty(&self, node: NodeId) -> bool {
        let state = self.consensus.stale();
        state.nodes.get(&node).is_some_and(|node| Phase::of(node) == Phase::Closed && node.local.machines == 0)
    }
}

/// Returns the nodes that [`Membership::others`] leaves out, except those that have stopped and left no machine behind.
#[must_use]
pub fn lost_others(member: &Membership) -> Vec<NodeId> {
    let state = member.consensus.stale();
    let lost = state.nodes.iter().filter(|(id, node)| **id != member.node && node.life == Life::Lost);
    lost.map(|(id, _)| *id).filter(|id| !member.has_stopped_empty(*id)).collect()
}

/// Reads a whole response into memory.
///
/// # Errors
/// Fails if the stream is closed early, or if the body is too long.
pub async fn read_whole(response: Response<Incoming>) -> Result<(StatusCode, Bytes), Box<dyn Error + Send + Sync>> {
    let status = response.status();
    let body = http_body_util::Limited::new(response.into_body(), RESPONSE_BYTES_MAX);
    Ok((status, body.collect().await?.to_bytes()))
}

/// Returns a body that consists of these bytes.
#[must_use]
pub fn whole(bytes: Bytes) -> Body {
    Full::new(bytes).map_err(|never: !| match never {}).boxed_unsync()
}
