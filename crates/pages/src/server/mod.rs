//! Serves images and a node's other services to its peers: one UDP port, the protocol chosen by ALPN.
//!
//! ```text
//! Incoming ── too many ──> dropped, or told to validate its address
//!    │ handshake: mutual TLS, certificates pinned
//! connection ── too many from that peer ──> closed
//!    │ one task; ends when the peer is no longer trusted
//! stream ── slow, malformed ──> reset or refused
//!    │ one task: read a request, call the store, respond, wait for the acknowledgement
//! ```
//!
//! The store authorises every request: the server passes it the peer (authenticated by the handshake) and the lease (opaque
//! here). The server itself checks only which tenants a peer may access.

mod admission;
mod connection;
mod stream;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quinn::VarInt;
pub use quinn::{RecvStream, SendStream};
use types::{Digest, Tenant};

use crate::endpoint::{self, Limits, StartError, Tuning};
use crate::wire::{self, ExtentId, HashPageBytes, Hints, LeaseToken, Opened, Refusal, RefusalCode, Renewed, Urgency};
use identity::trust::Trust;
use identity::{Certificate, Identity, Peer};

pub(crate) use connection::peer_certificate;

/// The images that a node serves. Implemented by the node.
///
/// The implementation authorises each call: it checks the lease against the peer, the image and the request. These methods must
/// not block; slow work belongs in the futures. The futures must complete on their own, because a response occupies its stream
/// and its share of the connection's budget until then.
pub trait ImageStore: Send + Sync + 'static {
    /// Describes an image of a tenant that this peer may read, and grants a lease.
    ///
    /// # Errors
    /// A [`Refusal`]; it is sent to the peer.
    fn open<'a>(&'a self, peer: &'a Peer, tenant: &'a Tenant, image: Digest) -> BoxFuture<'a, Result<Opened, Refusal>>;

    /// Renews a lease.
    ///
    /// # Errors
    /// A [`Refusal`]; it is sent to the peer.
    fn renew(&self, peer: &Peer, lease: &LeaseToken) -> Result<Renewed, Refusal>;

    /// Releases a lease.
    ///
    /// # Errors
    /// A [`Refusal`]; it is sent to the peer.
    fn release(&self, peer: &Peer, lease: &LeaseToken) -> Result<(), Refusal>;

    /// Returns a hash page of an image.
    ///
    /// # Errors
    /// A [`Refusal`]; it is sent to the peer.
    fn hash_page<'a>(
        &'a self,
        peer: &'a Peer,
        lease: &'a LeaseToken,
        image: Digest,
        region: u8,
        page: u32,
    ) -> BoxFuture<'a, Result<HashPageBytes, Refusal>>;

    /// Returns the digests of extents of an image that was opened by a provisional digest, in the order of `extents`.
    ///
    /// # Errors
    /// A [`Refusal`]; it is sent to the peer.
    fn digests<'a>(
        &'a self,
        peer: &'a Peer,
        lease: &'a LeaseToken,
        image: Digest,
        extents: Vec<ExtentId>,
    ) -> BoxFuture<'a, Result<HashPageBytes, Refusal>> {
        let _ = (peer, lease, extents);
        Box::pin(std::future::ready(Err(Refusal::new(RefusalCode::UnknownImage, format!("provisional image {image}")))))
    }

    /// Returns an extent of an image. The server calls this once per requested extent, so a response stops as soon as its lease
    /// ends.
    ///
    /// # Errors
    /// A [`Refusal`]; it is sent to the peer and ends the response.
    fn extent<'a>(
        &'a self,
        peer: &'a Peer,
        lease: &'a LeaseToken,
        image: Digest,
        id: ExtentId,
        urgency: Urgency,
    ) -> BoxFuture<'a, Result<Extent, Refusal>>;

    /// Returns a reader of `base`, if the peer may get patches against it and it is in memory.
    fn base(&self, peer: &Peer, lease: &LeaseToken, image: Digest, base: Digest) -> Option<Box<ReadBase>> {
        let _ = (peer, lease, image, base);
        None
    }

    /// Records hints about which extents children touch first.
    ///
    /// # Errors
    /// A [`Refusal`]; it is sent to the peer.
    fn hints(&self, peer: &Peer, lease: &LeaseToken, image: Digest, runs: Hints) -> Result<(), Refusal>;

    /// Returns the fault to inject into the response for this extent, for tests of readers.
    #[cfg(feature = "testing")]
    fn lie(&self, id: ExtentId) -> Option<crate::fakes::Lie> {
        let _ = id;
        None
    }
}

/// Reads an extent of the image against which patches are made. An extent that is not in memory is absent.
pub type ReadBase = dyn Fn(ExtentId) -> Extent + Send + Sync;

/// An extent as returned by a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Extent {
    /// Every byte is zero.
    Zero,
    /// Exactly 64 KiB; sent without a copy.
    Data(Bytes),
    /// This node does not have the extent, but may fetch it later.
    Absent,
}

/// A service that shares the page server's port, and is selected by its own ALPN protocol name.
pub struct Service {
    /// ALPN protocol name.
    pub alpn: &'static [u8],
    /// Handler of the service's streams.
    pub handler: Handler,
    /// Which nodes may use it.
    pub admits: Admits,
}

/// Which nodes may use a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admits {
    /// Nodes of this node's cluster.
    Members,
    /// All trusted nodes, also those outside the cluster.
    Trusted,
    /// Any node, trusted or not.
    Strangers,
}

/// How a service handles a stream.
pub enum Handler {
    /// One request and one response per stream.
    Ask {
        /// Request handler.
        answers: Arc<dyn RequestHandler>,
        /// Maximum size of a request.
        request_bytes_max: usize,
        /// Timeout for receiving a request.
        request_timeout: Duration,
    },
    /// The handler gets the raw stream, and may speak any protocol on it.
    Stream(Arc<dyn Streams>),
}

/// Handler of request-response messages.
pub trait RequestHandler: Send + Sync + 'static {
    /// Returns the response to a request. Empty bytes mean that there is no response. `shown` is the peer's certificate; the
    /// handshake has proven that the peer owns its key.
    fn answer(&self, shown: Certificate, request: Bytes) -> BoxFuture<'static, Bytes>;
}

/// Handler of raw streams.
pub trait Streams: Send + Sync + 'static {
    /// Serves one stream to its end.
    fn take(&self, peer: Peer, send: SendStream, receive: RecvStream) -> BoxFuture<'static, ()>;
}

/// Parameters for starting a server.
pub struct Setup<'a> {
    /// The address to listen on. Port 0 picks a free port.
    pub listen: SocketAddr,
    /// This node's key and certificate.
    pub identity: &'a Identity,
    /// Which nodes are trusted.
    pub trust: Trust,
    /// The images to serve.
    pub store: Arc<dyn ImageStore>,
    /// The other services on the same port.
    pub services: Vec<Service>,
    /// Transport settings.
    pub tuning: Tuning,
    /// Limits on the resources that peers can use up.
    pub limits: Limits,
}

/// A running server. Dropping it closes every connection.
pub struct Server {
    endpoint: quinn::Endpoint,
    address: SocketAddr,
    shared: Arc<Shared>,
}

/// Shared by all tasks of a server.
pub(crate) struct Shared {
    pub(crate) trust: Trust,
    pub(crate) store: Arc<dyn ImageStore>,
    pub(crate) services: Vec<Service>,
    pub(crate) limits: Limits,
    pub(crate) admission: admission::Admission,
    pub(crate) counters: AtomicCounters,
}

impl Server {
    /// Starts listening, and serves in tasks of the current tokio runtime.
    ///
    /// # Errors
    /// [`StartError`] if the socket cannot be bound, or the TLS or transport settings are invalid.
    pub fn start(setup: Setup<'_>) -> Result<Self, StartError> {
        let Setup { listen, identity, trust, store, services, tuning, limits } = setup;
        let alpn: Vec<&[u8]> = std::iter::once(wire::ALPN_PAGES).chain(services.iter().map(|service| service.alpn)).collect();
        let admits_strangers = services.iter().any(|service| service.admits == Admits::Strangers);
        let config = endpoint::server_config(identity, &trust, &alpn, &tuning, &limits, admits_strangers)?;
        let endpoint = endpoint::endpoint(listen, &tuning, Some(config))?;
        let socket_error = |source| StartError::Socket { step: "getting the address of", address: listen, source };
        let address = endpoint.local_addr().map_err(socket_error)?;
        let admission = admission::Admission::new(&limits);
        let shared = Arc::new(Shared { trust, store, services, limits, admission, counters: AtomicCounters::default() });
        tokio::spawn(connection::accept(endpoint.clone(), Arc::clone(&shared)));
        Ok(Self { endpoint, address, shared })
    }

    /// Returns the address that the server listens on.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns a snapshot of the server's counters.
    #[must_use]
    pub fn counters(&self) -> Counters {
        let held_bytes = self.shared.admission.held_bytes();
        let connections = self.shared.admission.connections();
        self.shared.counters.read(connections, held_bytes)
    }

    /// Closes every connection, and waits up to `timeout` for the peers to be notified.
    pub async fn stop(self, timeout: Duration) {
        self.endpoint.close(CLOSE_STOPPING, b"the node is stopping");
        // Ignore a timeout: a peer that misses the notification closes the connection after its own idle timeout.
        let _ = tokio::time::timeout(timeout, self.endpoint.wait_idle()).await;
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.endpoint.close(CLOSE_STOPPING, b"the node is stopping");
    }
}

pub(crate) const CLOSE_STOPPING: VarInt = VarInt::from_u32(0);
pub(crate) const CLOSE_NOT_TRUSTED: VarInt = VarInt::from_u32(1);
pub(crate) const CLOSE_BUSY: VarInt = VarInt::from_u32(2);
pub(crate) const CLOSE_SLOW: VarInt = VarInt::from_u32(3);

/// Counters of a server since it started, and gauges of its current state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Connections open now.
    pub connections: u64,
    /// Response bytes currently held in memory until they are acknowledged.
    pub held_bytes: u64,
    /// Total number of connections accepted.
    pub accepted: u64,
    /// Initial packets dropped because too many handshakes were in progress.
    pub handshakes_dropped: u64,
    /// Initial packets that were sent a Retry to validate the client's address.
    pub handshakes_retried: u64,
    /// Handshakes that failed: no trusted certificate, or too slow.
    pub handshakes_failed: u64,
    /// Connections closed because there were too many.
    pub connections_refused: u64,
    /// Total number of requests received.
    pub requests: u64,
    /// Requests that were malformed or timed out.
    pub requests_bad: u64,
    /// Total number of requests that were answered with a refusal.
    pub refused: u64,
    /// Connections closed because the peer did not read or acknowledge a response in time.
    pub answers_not_taken: u64,
    /// Total number of non-zero extents passed to QUIC for sending.
    pub extents: u64,
    /// Total payload bytes of the extents counted in `extents`.
    pub extent_bytes: u64,
}

#[derive(Default)]
pub(crate) struct AtomicCounters {
    pub(crate) accepted: AtomicU64,
    pub(crate) handshakes_dropped: AtomicU64,
    pub(crate) handshakes_retried: AtomicU64,
    pub(crate) handshakes_failed: AtomicU64,
    pub(crate) connections_refused: AtomicU64,
    pub(crate) requests: AtomicU64,
    pub(crate) requests_bad: AtomicU64,
    pub(crate) refused: AtomicU64,
    pub(crate) answers_not_taken: AtomicU64,
    pub(crate) extents: AtomicU64,
    pub(crate) extent_bytes: AtomicU64,
}

impl AtomicCounters {
    fn read(&self, connections: u64, held_bytes: u64) -> Counters {
        let of = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Counters {
            connections,
            held_bytes,
            accepted: of(&self.accepted),
            handshakes_dropped: of(&self.handshakes_dropped),
            handshakes_retried: of(&self.handshakes_retried),
            handshakes_failed: of(&self.handshakes_failed),
            connections_refused: of(&self.connections_refused),
            requests: of(&self.requests),
            requests_bad: of(&self.requests_bad),
            refused: of(&self.refused),
            answers_not_taken: of(&self.answers_not_taken),
            extents: of(&self.extents),
            extent_bytes: of(&self.extent_bytes),
        }
    }
}

/// Increments a counter.
pub(crate) fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}
