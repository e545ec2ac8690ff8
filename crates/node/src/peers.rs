//! The interface for HTTP streams between nodes. [`quic`](crate::quic) implements it.

use std::error::Error;
use std::net::SocketAddr;

use api::ErrorCode;
use api::wire::ErrorBody;
use futures_util::future::BoxFuture;
use identity::Role;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncWrite};
use types::NodeId;

/// Maximum number of nodes that one request may list as holders of an image.
pub const HOLDERS_MAX: usize = 16;

/// A stream to or from another node.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Opens streams to trusted nodes.
pub trait Peers: Send + Sync + 'static {
    /// Opens a stream for fork requests to the node at an address.
    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, Result<Box<dyn Stream>, PeerError>>;

    /// Checks whether a stream error means that the peer does not trust this node, and if so returns the corresponding error.
    /// In that case the peer has received no request.
    fn refusal(&self, _address: SocketAddr, _error: &(dyn Error + 'static)) -> Option<PeerError> {
        None
    }
}

/// Serves the requests of other nodes.
pub trait Serve: Send + Sync + 'static {
    /// Serves the requests of `peer` until the stream closes.
    fn serve(&self, peer: NodeId, role: Role, stream: Box<dyn Stream>) -> BoxFuture<'static, ()>;
}

/// An error from a request to another node.
#[derive(Clone, Debug, Error)]
#[expect(missing_docs, reason = "the error messages describe the variants and fields")]
pub enum PeerError {
    #[error("node {address} cannot be reached: {detail}")]
    Unreachable { address: SocketAddr, detail: String },
    #[error("node {address} and this node do not trust each other: {detail}")]
    NotTrusted { address: SocketAddr, detail: String },
    #[error("node {address} refused: {}", said.message)]
    Refused { address: SocketAddr, said: Box<ErrorBody> },
    #[error("node {address} did not respond to the request ({detail}); children may be running there")]
    NoAnswer { address: SocketAddr, detail: String },
}

impl PeerError {
    /// Returns the machine-readable error code.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Unreachable { .. } => ErrorCode::Unreachable,
            Self::NotTrusted { .. } => ErrorCode::NotTrusted,
            Self::Refused { .. } => ErrorCode::Refused,
            Self::NoAnswer { .. } => ErrorCode::NoAnswer,
        }
    }

    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> String {
        match self {
            Self::Unreachable { .. } => {
                "check that the node runs the same version with --listen, and that its UDP port is reachable".to_owned()
            }
            Self::NotTrusted { .. } => {
                "exchange certificates: run `farfork trust show` on each node and `farfork trust add` on the other".to_owned()
            }
            Self::Refused { said, .. } => format!("on that node: {}", said.remedy),
            Self::NoAnswer { .. } => "run `farfork ls` on that node before retrying".to_owned(),
        }
    }
}
