//! Transport settings, and limits on the resources that a peer can use up.
//!
//! quinn's defaults suit 100 Mbit/s with a 100 ms round trip. Between hosts of one network, a demand is 64 KiB and a round trip
//! takes well under a millisecond. The flow-control windows are therefore large, and so is the initial congestion window: with
//! a small one, a single extent waits for several acknowledgements. BBR was five times slower than CUBIC on such a network.
//! Large packets need the large initial window too: without it, they stalled for the 25 ms of a delayed ACK.

use std::fs::File;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quinn::congestion::CubicConfig;
use quinn::crypto::rustls::{NoInitialCipherSuite, QuicClientConfig, QuicServerConfig};
use quinn::{EndpointConfig, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt};
use rustix::net::sockopt;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use rustls::CipherSuite;
use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use thiserror::Error;

use identity::Identity;
use identity::certificate::provider;
use identity::trust::{Pinned, Trust};

use crate::wire::ALPN_PAGES;

/// Maximum UDP payload of a packet. quinn hands ten packets to the kernel as one datagram, which is segmented later (GSO). That
/// datagram must fit into 64 KiB with its headers, or it is silently dropped.
const PACKET_BYTES_MAX: u16 = 6500;
/// Delay before a connection tries large packets again, after it has lost several in a row and has fallen back to 1,200 bytes.
/// Congestion causes such losses more often than a change of route does.
const BLACK_HOLE_COOLDOWN: Duration = Duration::from_secs(5);

/// Transport settings. Each side of a connection has its own.
#[derive(Clone, Debug)]
pub struct Tuning {
    /// Maximum unacknowledged bytes in flight on a connection. Default: 64 MiB. A value below the bandwidth-delay product
    /// leaves the link idle. A larger value lets a peer that never acknowledges tie up more memory, up to the budget in
    /// [`Limits`].
    pub send_window_bytes: u32,
    /// Maximum bytes of one response that are received but not yet read. Default: 16 MiB. A smaller window makes the sender of
    /// a large response wait for the reader.
    pub stream_receive_window_bytes: u32,
    /// Maximum unread bytes of all responses on a connection. Default: 64 MiB. A malicious holder can make a reader hold this
    /// much memory.
    pub receive_window_bytes: u32,
    /// Initial congestion window. Default: 4 MiB. A smaller window costs the first extents extra round trips. A larger one can
    /// overflow the buffers of a network switch.
    pub initial_window_bytes: u32,
    /// Interval between keep-alive packets. Default: 1 s. It must be shorter than `idle_timeout`, or idle connections are
    /// closed.
    pub keep_alive: Duration,
    /// Time without packets after which a connection is closed. Default: 5 s. If it is too short, a brief stall of the peer or
    /// a route change closes the connection. Until it expires, a dead holder is noticed only through request timeouts and
    /// hedged requests.
    pub idle_timeout: Duration,
    /// A client closes a connection that has had no request for one to two times this long. Default: 20 s. The next request
    /// then waits for a handshake.
    pub unused_timeout: Duration,
    /// Whether prefetch requests use the same connection as demand (page fault) requests. Default: `false`. On a shared
    /// connection, demands queue behind prefetched extents.
    pub has_one_connection: bool,
    /// Size of the socket's send and receive buffers. Default: 8 MiB. Without `CAP_NET_ADMIN`, the kernel caps it at
    /// `net.core.rmem_max` and `wmem_max`. Buffers that are too small drop bursts, which looks like packet loss in the network.
    pub socket_buffer_bytes: u32,
    /// Whether this side accepts packets larger than Ethernet's, up to 6,500 bytes. Default: `false`. Servers then probe the path
    /// for them. On a path without jumbo frames, the search takes some lost probes longer.
    pub accepts_jumbo_packets: bool,
    /// Number of further sockets of a client, each of which has one prefetch connection per link. Default: 0, with which
    /// prefetched extents queue before demanded ones in the same socket. A network treats each socket as a separate flow.
    pub bulk_sockets: usize,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            send_window_bytes: 64 << 20,
            stream_receive_window_bytes: 16 << 20,
            receive_window_bytes: 64 << 20,
            initial_window_bytes: 4 << 20,
            keep_alive: Duration::from_secs(1),
            idle_timeout: Duration::from_secs(5),
            unused_timeout: Duration::from_secs(20),
            has_one_connection: false,
            socket_buffer_bytes: 8 << 20,
            accepts_jumbo_packets: false,
            bulk_sockets: 0,
        }
    }
}

/// Limits on the server resources that peers can use.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum connections of all peers. Default: 8,192. Each costs about 50 KiB plus its queued data. Raft's connections
    /// count separately, here and for each peer.
    pub connections: u32,
    /// Maximum connections per peer. Default: 32. A cluster peer needs eight, and its dead connections count until they time
    /// out.
    pub connections_per_peer: u32,
    /// Maximum concurrent handshakes. Default: 64. Further attempts are dropped; well-behaved clients retry.
    pub handshakes: u32,
    /// Once this many handshakes are in progress, new clients must validate their address first, which costs a round trip.
    /// Default: 8.
    pub handshakes_unproven: u32,
    /// Handshake timeout. Default: 3 s.
    pub handshake_timeout: Duration,
    /// Maximum queued connection attempts (Initial packets). Default: 256. Further attempts are dropped.
    pub incoming: u32,
    /// Maximum bytes buffered for one connection attempt. Default: 16 KiB. All attempts together are limited to 1 MiB.
    pub incoming_bytes: u32,
    /// Maximum concurrent requests on a connection. Default: 256. QUIC holds further requests back at the client.
    pub streams_per_connection: u32,
    /// Maximum unacknowledged response bytes per connection. Default: 16 MiB. At the limit, further requests wait. A value
    /// below the bandwidth-delay product slows down streaming.
    pub response_bytes_per_connection: u32,
    /// Timeout for receiving a request after its stream was opened. Default: 3 s. On timeout, the stream is reset.
    pub request_timeout: Duration,
    /// Timeout for the peer to acknowledge a whole response. Default: 30 s. The connection is then closed, which is the only
    /// way to free the memory of unacknowledged responses.
    pub response_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: 8192,
            connections_per_peer: 32,
            handshakes: 64,
            handshakes_unproven: 8,
            handshake_timeout: Duration::from_secs(3),
            incoming: 256,
            incoming_bytes: 16 << 10,
            streams_per_connection: 256,
            response_bytes_per_connection: 16 << 20,
            request_timeout: Duration::from_secs(3),
            response_timeout: Duration::from_secs(30),
        }
    }
}

/// The network namespace of all endpoints, if it is not the process's own.
static NAMESPACE: OnceLock<File> = OnceLock::new();

/// Creates all further endpoints of this process in a network namespace. Only the first call has an effect.
pub fn use_namespace(namespace: File) {
    NAMESPACE.get_or_init(|| namespace);
}

/// Returns the payload bytes that a socket with these settings can queue on this host, or 0 if that cannot be determined.
#[must_use]
pub fn receive_buffer_bytes(tuning: &Tuning) -> u64 {
    let Ok(socket) = bind(SocketAddr::from(([0, 0, 0, 0], 0))) else { return 0 };
    let granted = size_buffers(&socket, tuning).and_then(|()| sockopt::socket_recv_buffer_size(&socket));

    // The kernel reports twice the size, to account for its own overhead.
    granted.map_or(0, |bytes| bytes as u64 / 2)
}

fn size_buffers(socket: &UdpSocket, tuning: &Tuning) -> rustix::io::Result<()> {
    let bytes = tuning.socket_buffer_bytes as usize;

    // Only a privileged process may exceed the host's limits.
    if sockopt::set_socket_recv_buffer_size_force(socket, bytes).is_err() {
        sockopt::set_socket_recv_buffer_size(socket, bytes)?;
    }
    if sockopt::set_socket_send_buffer_size_force(socket, bytes).is_err() {
        sockopt::set_socket_send_buffer_size(socket, bytes)?;
    }
    Ok(())
}

fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let Some(namespace) = NAMESPACE.get() else { return UdpSocket::bind(address) };
    // A socket stays in the namespace of the thread that has created it.
    let bind_there = || {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
        UdpSocket::bind(address)
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, bind_there)?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Creates a client's socket and endpoint. Must be called inside a tokio runtime.
pub(crate) fn client(tuning: &Tuning, is_v6: bool) -> Result<quinn::Endpoint, StartError> {
    let any: SocketAddr = if is_v6 { "[::]:0" } else { "0.0.0.0:0" }.parse().expect("valid address");
    endpoint(any, tuning, None)
}

/// Binds a socket and creates an endpoint on it. Must be called inside a tokio runtime.
pub(crate) fn endpoint(
    listen: SocketAddr,
    tuning: &Tuning,
    server: Option<quinn::ServerConfig>,
) -> Result<quinn::Endpoint, StartError> {
    let failed = |step| move |source| StartError::Socket { step, address: listen, source };
    let socket = bind(listen).map_err(failed("binding"))?;
    size_buffers(&socket, tuning).map_err(|errno| failed("sizing the buffers of")(errno.into()))?;

    let mut config = EndpointConfig::default();
    if tuning.accepts_jumbo_packets {
        config.max_udp_payload_size(PACKET_BYTES_MAX).expect("QUIC allows packets of this size");
    }

    let runtime = Arc::new(quinn::TokioRuntime);
    quinn::Endpoint::new(config, server, socket, runtime).map_err(failed("polling"))
}

/// Builds the configuration of a server's connections.
pub(crate) fn server_config(
    identity: &Identity,
    trust: &Trust,
    alpn: &[&[u8]],
    tuning: &Tuning,
    limits: &Limits,
    admits_strangers: bool,
) -> Result<quinn::ServerConfig, StartError> {
    let mut tls = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(Pinned::verifier(trust.clone(), admits_strangers))
        .with_cert_resolver(identity.shown());
    tls.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    // No session tickets: a resumed session would not be verified again, even if the peer is no longer trusted.
    tls.send_tls13_tickets = 0;
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(tls)?));

    // The search also ends at the size that the client accepts.
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(PACKET_BYTES_MAX).black_hole_cooldown(BLACK_HOLE_COOLDOWN);

    let mut transport = transport(tuning)?;
    transport.mtu_discovery_config(Some(discovery));
    // Use small receive windows on the server, because it receives only small requests.
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(limits.streams_per_connection))
        .stream_receive_window(VarInt::from_u32(128 << 10))
        .receive_window(VarInt::from_u32(1 << 20));
    config
        .transport_config(Arc::new(transport))
        .migration(false)
        .max_incoming(limits.incoming as usize)
        .incoming_buffer_size(u64::from(limits.incoming_bytes))
        .incoming_buffer_size_total(1 << 20);
    Ok(config)
}

/// Builds the configuration of a client's connections.
pub(crate) fn client_config(
    identity: &Identity,
    trust: &Trust,
    alpn: &[u8],
    tuning: &Tuning,
) -> Result<quinn::ClientConfig, StartError> {
    client_config_with(identity, Pinned::verifier(trust.clone(), false), alpn, tuning)
}

/// Like [`client_config`], with a custom verifier for server certificates.
pub(crate) fn client_config_with(
    identity: &Identity,
    verifier: Arc<dyn ServerCertVerifier>,
    alpn: &[u8],
    tuning: &Tuning,
) -> Result<quinn::ClientConfig, StartError> {
    let mut tls = rustls::ClientConfig::builder_with_provider(client_provider(alpn))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_cert_resolver(identity.shown());
    tls.alpn_protocols = vec![alpn.to_vec()];
    tls.resumption = Resumption::disabled();
    let mut config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?));
    let mut transport = transport(tuning)?;
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(0))
        .stream_receive_window(VarInt::from_u32(tuning.stream_receive_window_bytes))
        .receive_window(VarInt::from_u32(tuning.receive_window_bytes));
    config.transport_config(Arc::new(transport));
    Ok(config)
}

/// Returns the cryptography of a client. Servers follow the client's order of ciphers, and pages prefer AES-128-GCM, which has 10
/// rounds where AES-256-GCM has 14.
fn client_provider(alpn: &[u8]) -> Arc<CryptoProvider> {
    let mut crypto = Arc::unwrap_or_clone(provider());
    if alpn == ALPN_PAGES {
        crypto.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    }
    Arc::new(crypto)
}

/// Builds the transport settings common to client and server.
fn transport(tuning: &Tuning) -> Result<TransportConfig, StartError> {
    let mut cubic = CubicConfig::default();
    cubic.initial_window(u64::from(tuning.initial_window_bytes));
    let idle = IdleTimeout::try_from(tuning.idle_timeout).map_err(|_| StartError::IdleTimeout(tuning.idle_timeout))?;
    let mut transport = TransportConfig::default();
    transport
        .send_window(u64::from(tuning.send_window_bytes))
        // Send the oldest stream first instead of interleaving streams, because an extent is useful only once it is complete.
        .send_fairness(false)
        .congestion_controller_factory(Arc::new(cubic))
        // Round-trip time that QUIC assumes until it has measured one. With the default of 333 ms, a lost first packet would be
        // retransmitted only after a second.
        .initial_rtt(Duration::from_millis(50))
        .keep_alive_interval(Some(tuning.keep_alive))
        .max_idle_timeout(Some(idle))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(None);
    Ok(transport)
}

/// Error starting an endpoint.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum StartError {
    #[error("{step} a UDP socket at {address} failed: {source}")]
    Socket { step: &'static str, address: SocketAddr, source: io::Error },
    #[error("failed to configure TLS: {0}")]
    Tls(#[from] rustls::Error),
    #[error("failed to configure TLS for QUIC: {0}")]
    Quic(#[from] NoInitialCipherSuite),
    #[error("idle timeout {0:?} exceeds QUIC's maximum")]
    IdleTimeout(Duration),
}

impl StartError {
    /// Returns a one-line suggestion for fixing the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Socket { source, .. } => match source.kind() {
                io::ErrorKind::AddrInUse => "stop the process that uses this port, or choose another port",
                io::ErrorKind::AddrNotAvailable => "choose an address of this host",
                io::ErrorKind::PermissionDenied => "choose a port above 1023",
                _ => "raise the limit on open files (ulimit -n), and check that the network is up",
            },
            Self::Tls(_) | Self::Quic(_) => "regenerate the node's certificate",
            Self::IdleTimeout(_) => "use an idle timeout of a few seconds",
        }
    }
}
