//! Sends requests to another node, over connections that stay open while they are used.
//!
//! A [`Link`] has one connection to its node for demands, which large transfers must not delay, and one or more for bulk data
//! (replay and streaming). A [`ServiceLink`] is a connection to one of the node's other services. Each connection is established on
//! first use, and again by the first call after a loss, with a back-off after failures. A call's timeout includes connecting.
//! If the node goes silent during a call, a second connection is tried in parallel.
//!
//! Responses are typed, bounded in size and matched to the request; the caller must verify that the bytes are those of the
//! image. This module works in a current-thread runtime.

mod ask;
mod lane;
mod silence;
mod stream;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::{ConnectionError, VarInt};
use thiserror::Error;
use types::{Digest, NodeId, Tenant};

use crate::endpoint::{self, StartError, Tuning};
use crate::wire::{
    self, BadFrame, Content, ExtentId, ExtentsRequest, HashPageBytes, Hints, LeaseToken, Opened, Refusal, Renewed, Request,
    Response, Urgency,
};
pub(crate) use ask::message;
use identity::trust::{NotTrusted, Trust};
use identity::{Identity, Peer};
use lane::Lane;
pub(crate) use lane::lost;
pub use lane::why_lost;
pub use stream::ServiceStream;

/// Close code: the connection is no longer needed.
pub(crate) const CLOSE_DONE: VarInt = VarInt::from_u32(0);

/// Index of the sockets that carry everything but bulk data.
const MAIN_SOCKET: usize = 0;
const ETHERNET_MTU: u64 = 1500;

/// A QUIC client that can connect to any number of nodes. Clones share its sockets.
#[derive(Clone, derive_more::Debug)]
#[debug("Client")]
pub struct Client {
    shared: Arc<Shared>,
}

/// State shared by all [`Link`]s of a client.
pub(crate) struct Shared {
    /// The main sockets, followed by those of [`Tuning::bulk_sockets`].
    pub(crate) sockets: Vec<Sockets>,
    pages: quinn::ClientConfig,
    pub(crate) trust: Trust,
    /// Whether prefetch requests use the same connection as demand requests. See [`Tuning::has_one_connection`].
    has_one_connection: bool,
    pub(crate) unused_timeout: Duration,
}

/// One endpoint for each IP version.
pub(crate) struct Sockets {
    pub(crate) v4: quinn::Endpoint,
    /// The IPv6 endpoint, or `None` if the host has no IPv6.
    pub(crate) v6: Option<quinn::Endpoint>,
}

impl Client {
    /// Binds the client's sockets. Must be called inside the tokio runtime that will use the client.
    ///
    /// # Errors
    /// [`StartError`] if the IPv4 socket cannot be bound, or the TLS or transport settings are invalid.
    pub fn new(identity: &Identity, trust: &Trust, tuning: &Tuning) -> Result<Self, StartError> {
        let config = |alpn| endpoint::client_config(identity, trust, alpn, tuning);

        let mut sockets = Vec::new();
        for _ in 0..=tuning.bulk_sockets {
            sockets.push(Sockets { v4: endpoint::client(tuning, false)?, v6: endpoint::client(tuning, true).ok() });
        }

        let shared = Shared {
            sockets,
            pages: config(wire::ALPN_PAGES)?,
            trust: trust.clone(),
            has_one_connection: tuning.has_one_connection,
            unused_timeout: tuning.unused_timeout,
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Creates a link to the node at `address`, which connects on first use. If `expected` is set, any other node is rejected.
    #[must_use]
    pub fn link(&self, address: SocketAddr, expected: Option<NodeId>) -> Link {
        let pages = |socket: usize| {
            Arc::new(Lane::new(Arc::clone(&self.shared), socket, address, expected, self.shared.pages.clone(), true))
        };

        let demand = pages(MAIN_SOCKET);
        let bulk = match self.shared.sockets.len() {
            _ if self.shared.has_one_connection => vec![Arc::clone(&demand)],
            1 => vec![pages(MAIN_SOCKET)],
            count => (MAIN_SOCKET + 1..count).map(pages).collect(),
        };
        Link { inner: Arc::new(Lanes { address, demand, bulk }), flow: 0 }
    }

    /// Creates a dedicated connection to one service of the node at `address`. If `expected` is set, any other node is
    /// rejected. `may_repeat` says whether requests are safe to retry when a connection goes silent.
    ///
    /// # Errors
    /// [`StartError`] if TLS cannot be configured.
    pub fn way(
        &self,
        identity: &Identity,
        alpn: &[u8],
        address: SocketAddr,
        expected: Option<NodeId>,
        may_repeat: bool,
    ) -> Result<ServiceLink, StartError> {
        let config = endpoint::client_config(identity, &self.shared.trust, alpn, &Tuning::default())?;
        let lane = Lane::new(Arc::clone(&self.shared), MAIN_SOCKET, address, expected, config, may_repeat);
        Ok(ServiceLink { lane: Arc::new(lane) })
    }

    /// Closes every connection of every link.
    pub fn close(&self) {
        for endpoint in self.shared.sockets.iter().flat_map(|sockets| std::iter::once(&sockets.v4).chain(&sockets.v6)) {
            endpoint.close(CLOSE_DONE, b"the reader is done");
        }
    }
}

/// The connection to one service of a node. Clones share it.
#[derive(Clone)]
pub struct ServiceLink {
    lane: Arc<Lane>,
}

impl ServiceLink {
    /// Sends a message and waits for the response.
    ///
    /// # Errors
    /// [`NoResponse`], which says whether the peer may have received the message.
    pub async fn ask(&self, request: Bytes, response_bytes_max: usize, timeout: Duration) -> Result<Bytes, NoResponse> {
        let deadline = tokio::time::Instant::now() + timeout;
        let connecting = tokio::time::timeout_at(deadline, self.lane.connection()).await;
        let connection = connecting.unwrap_or(Err(LinkError::TimedOut { timeout })).map_err(NoResponse::NotSent)?;
        let asking = self.lane.watching(&connection, ask::message(&connection, request, response_bytes_max));
        let asked = tokio::time::timeout_at(deadline, asking).await;
        asked.unwrap_or(Err(LinkError::TimedOut { timeout })).map_err(NoResponse::NoAnswer)
    }

    /// Opens a bidirectional QUIC stream to the service.
    ///
    /// # Errors
    /// [`LinkError`] if connecting fails or times out.
    pub async fn stream(&self, timeout: Duration) -> Result<ServiceStream, LinkError> {
        let in_use = Arc::clone(&self.lane.streams);
        timed(timeout, async {
            let connection = self.lane.connection().await?;
            let (send, receive) = connection.open_bi().await.map_err(|error| lost(connection.remote_address(), &error))?;
            Ok(ServiceStream { send, receive, _in_use: in_use })
        })
        .await
    }

    /// Connects, and returns the peer. `None` if that fails or times out.
    pub async fn identify(&self, timeout: Duration) -> Option<Peer> {
        timed(timeout, self.lane.connection()).await.ok()?;
        self.lane.peer()
    }

    /// Returns the number of streams that are open, or being opened.
    #[must_use]
    pub fn open_streams(&self) -> usize {
        Arc::strong_count(&self.lane.streams) - 1
    }
}

/// Error of a request that got no response.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum NoResponse {
    /// The request was not sent.
    #[error(transparent)]
    NotSent(LinkError),
    /// The request was sent, and the peer may have received it.
    #[error(transparent)]
    NoAnswer(LinkError),
}

/// The connections to one node. Clones share them.
#[derive(Clone, derive_more::Debug)]
#[debug("Link({})", inner.address)]
pub struct Link {
    inner: Arc<Lanes>,
    /// Index of the bulk connection that this clone uses.
    flow: usize,
}

struct Lanes {
    address: SocketAddr,
    demand: Arc<Lane>,
    /// Never empty.
    bulk: Vec<Arc<Lane>>,
}

/// A requested extent as received, not yet verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReceivedExtent {
    /// The extent's region and index.
    pub id: ExtentId,
    /// The extent's data, or a marker that it is zero or absent.
    pub content: Content,
    /// Bytes on the wire, with the frame's header.
    pub wire_bytes: usize,
}

impl Link {
    /// The node's address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.inner.address
    }

    /// Returns a clone that prefetches over another of the link's bulk connections. Consecutive numbers select them in turn.
    #[must_use]
    pub fn on_flow(&self, number: u64) -> Self {
        let flow = usize::try_from(number).unwrap_or(0) % self.inner.bulk.len();
        Self { inner: Arc::clone(&self.inner), flow }
    }

    /// Returns the peer, if the connection for demand (page fault) requests is established.
    #[must_use]
    pub fn peer(&self) -> Option<Peer> {
        self.inner.demand.peer()
    }

    /// Returns the estimated round-trip time, if the connection for demand (page fault) requests is established.
    #[must_use]
    pub fn round_trip(&self) -> Option<Duration> {
        self.inner.demand.round_trip()
    }

    /// Whether prefetched extents arrive in packets larger than Ethernet's.
    #[must_use]
    pub fn has_jumbo_packets(&self) -> bool {
        self.inner.bulk[self.flow].mean_packet_bytes().is_some_and(|bytes| bytes > ETHERNET_MTU)
    }

    /// Opens the connections for demand and prefetch requests in advance, so that the first request does not wait for a
    /// handshake.
    ///
    /// # Errors
    /// [`LinkError`] if either connection fails or times out.
    pub async fn connect(&self, timeout: Duration) -> Result<Peer, LinkError> {
        let both = async { tokio::try_join!(self.inner.demand.connection(), self.inner.bulk[self.flow].connection()) };
        timed(timeout, both).await?;
        self.peer().ok_or_else(|| LinkError::Unreachable {
            address: self.address(),
            why: "connection lost right after the handshake".to_owned(),
        })
    }

    /// Requests an image's description and a read lease.
    ///
    /// # Errors
    /// [`LinkError`] if the holder refuses, is unreachable or violates the protocol.
    pub async fn open(&self, tenant: &Tenant, image: Digest, timeout: Duration) -> Result<Opened, LinkError> {
        match self.ask(&Request::Open { tenant: tenant.clone(), image }, timeout).await? {
            Response::Opened(opened) => Ok(opened),
            other => Err(unexpected(&other)),
        }
    }

    /// Requests a hash page: a block of extent digests. The caller must verify the page.
    ///
    /// # Errors
    /// [`LinkError`] if the holder refuses, is unreachable or violates the protocol.
    pub async fn hash_page(
        &self,
        lease: &LeaseToken,
        image: Digest,
        region: u8,
        page: u32,
        timeout: Duration,
    ) -> Result<HashPageBytes, LinkError> {
        match self.ask(&Request::HashPage { lease: lease.clone(), image, region, page }, timeout).await? {
            Response::HashPage(page) => Ok(page),
            other => Err(unexpected(&other)),
        }
    }

    /// Requests the digests of pending extents, and returns one for each. Extents beyond [`wire::DIGESTS_MAX`] are left out.
    ///
    /// # Errors
    /// [`LinkError`] if the holder refuses, is unreachable or violates the protocol.
    pub async fn digests(
        &self,
        lease: &LeaseToken,
        image: Digest,
        extents: &[ExtentId],
        timeout: Duration,
    ) -> Result<Vec<Digest>, LinkError> {
        let count = extents.len().min(wire::DIGESTS_MAX);
        let request = Request::Digests { lease: lease.clone(), image, extents: wire::List::first_of(extents.iter().copied()) };
        match self.ask(&request, timeout).await? {
            Response::HashPage(bytes) if bytes.len() == count * 32 => {
                Ok(bytes.as_chunks().0.iter().copied().map(Digest::from_bytes).collect())
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Requests extents and passes each one to `each` as it arrives: only requested extents, and none twice. `Ok` means that
    /// all have arrived; after an error, the extents already delivered remain valid. Dropping the future cancels the request.
    ///
    /// # Errors
    /// [`LinkError`] if the holder refuses, is unreachable or violates the protocol.
    pub async fn extents(
        &self,
        request: &ExtentsRequest,
        timeout: Duration,
        mut each: impl FnMut(ReceivedExtent),
    ) -> Result<(), LinkError> {
        let lane = self.lane_for(request.urgency);
        timed(timeout, async {
            let mut was_lost = false;
            loop {
                let connection = lane.connection().await?;
                let mut has_received = false;
                let receive = |extent| {
                    has_received = true;
                    each(extent);
                };
                match lane.watching(&connection, ask::extents(&connection, request, None, receive)).await {
                    Err(LinkError::Unreachable { .. }) if !has_received && should_retry(&connection, &mut was_lost) => {}
                    outcome => return outcome,
                }
            }
        })
        .await
    }

    /// Like [`Link::extents`], but the caller decides whether to retry after a lost connection. With a `base`, extents may arrive
    /// as patches against that image: see [`Request::Patches`].
    ///
    /// # Errors
    /// As [`Link::extents`].
    pub async fn extents_or_patches(
        &self,
        request: &ExtentsRequest,
        base: Option<Digest>,
        timeout: Duration,
        each: impl FnMut(ReceivedExtent),
    ) -> Result<(), LinkError> {
        let lane = self.lane_for(request.urgency);
        timed(timeout, async {
            let connection = lane.connection().await?;
            lane.watching(&connection, ask::extents(&connection, request, base, each)).await
        })
        .await
    }

    /// Renews a lease.
    ///
    /// # Errors
    /// [`LinkError`] if the holder refuses, is unreachable or violates the protocol.
    pub async fn renew(&self, lease: &LeaseToken, timeout: Duration) -> Result<Renewed, LinkError> {
        match self.ask(&Request::Renew { lease: lease.clone() }, timeout).await? {
            Response::Renewed(renewed) => Ok(renewed),
            other => Err(unexpected(&other)),
        }
    }

    /// Releases a lease.
    ///
    /// # Errors
    /// [`LinkError`] if the holder refuses, is unreachable or violates the protocol.
    pub async fn release(&self, lease: &LeaseToken, timeout: Duration) -> Result<(), LinkError> {
        self.tell(&Request::Release { lease: lease.clone() }, timeout).await
    }

    /// Sends prefetch hints to the holder: the extents that this node's children accessed first, in the order of access.
    ///
    /// # Errors
    /// [`LinkError`] if the holder refuses, is unreachable or violates the protocol.
    pub async fn hints(&self, lease: &LeaseToken, image: Digest, runs: Hints, timeout: Duration) -> Result<(), LinkError> {
        self.tell(&Request::Hints { lease: lease.clone(), image, runs }, timeout).await
    }

    fn lane_for(&self, urgency: Urgency) -> &Arc<Lane> {
        if urgency == Urgency::Demand { &self.inner.demand } else { &self.inner.bulk[self.flow] }
    }

    async fn tell(&self, request: &Request, timeout: Duration) -> Result<(), LinkError> {
        match self.ask(request, timeout).await? {
            Response::Done => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    async fn ask(&self, request: &Request, timeout: Duration) -> Result<Response, LinkError> {
        let lane = &self.inner.demand;
        timed(timeout, async {
            let mut was_lost = false;
            loop {
                let connection = lane.connection().await?;
                let answer = lane.watching(&connection, ask::answer(&connection, request)).await;
                // Every request that is sent through this function is safe to repeat.
                if answer.is_ok() || !should_retry(&connection, &mut was_lost) {
                    return answer;
                }
            }
        })
        .await
    }
}

/// Returns whether a call that has failed on this connection should be repeated on a new one.
fn should_retry(connection: &quinn::Connection, was_lost: &mut bool) -> bool {
    match connection.close_reason() {
        // This node closed the connection after opening a replacement, so retry on the replacement.
        Some(ConnectionError::LocallyClosed) => true,
        // The peer may have been killed and restarted before this call. Retry once.
        Some(ConnectionError::TimedOut | ConnectionError::Reset) => !std::mem::replace(was_lost, true),
        _ => false,
    }
}

async fn timed<T>(timeout: Duration, call: impl Future<Output = Result<T, LinkError>>) -> Result<T, LinkError> {
    tokio::time::timeout(timeout, call).await.unwrap_or(Err(LinkError::TimedOut { timeout }))
}

fn unexpected(answer: &Response) -> LinkError {
    let kind = match answer {
        Response::Refused(_) => "a refusal",
        Response::Opened(_) => "an image",
        Response::HashPage(_) => "a hash page",
        Response::Renewed(_) => "a lease",
        Response::Done => "an acknowledgement",
    };
    LinkError::Broken(Misbehaviour::UnexpectedResponse { kind })
}

/// Error of a call to another node.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum LinkError {
    #[error("{address} is unreachable: {why}")]
    Unreachable { address: SocketAddr, why: String },
    #[error("mutual authentication with {address} failed")]
    NotTrusted { address: SocketAddr, source: NotTrusted },
    #[error("the node at {address} does not support the requested farfork protocol or its version")]
    OtherProtocol { address: SocketAddr },
    #[error("the node refused the request: {0}")]
    Refused(#[from] Refusal),
    #[error("the remote node violated the protocol by sending an invalid response")]
    Broken(#[from] Misbehaviour),
    #[error("the request to another node timed out after {timeout:?}")]
    TimedOut { timeout: Duration },
}

impl LinkError {
    /// Returns a one-line suggestion for fixing the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Unreachable { .. } => "check that farfork runs there with --listen, and that no firewall blocks its UDP port",
            Self::NotTrusted { source, .. } => source.remedy(),
            Self::OtherProtocol { .. } => {
                "run the same version of farfork on all nodes, and check that the node is a member (or a voter) of the cluster"
            }
            Self::Refused(refusal) => refusal.remedy(),
            Self::Broken(_) => "do not use that node as a holder; upgrade both nodes to the same farfork version",
            Self::TimedOut { .. } => "retry, or use another holder",
        }
    }
}

/// A protocol violation by a peer.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum Misbehaviour {
    #[error("the peer sent an invalid frame: {0}")]
    Frame(#[from] BadFrame),
    #[error("the peer sent {kind}, which does not match the request")]
    UnexpectedResponse { kind: &'static str },
    #[error("the peer sent extent {} of region {}, which was not requested or is a duplicate", .0.extent, .0.region)]
    Unsolicited(ExtentId),
    #[error("the response ended with {missing} extents missing")]
    Incomplete { missing: usize },
    #[error("the peer sent trailing data after the response")]
    Trailing,
    #[error("the peer reset the stream with code {code}")]
    Reset { code: u64 },
}
