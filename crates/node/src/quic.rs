//! The network between nodes: QUIC with mutual TLS (see the `pages` crate). Covers this node's identity, the nodes that it
//! accepts, its server, and its client.
//!
//! ```text
//! data directory/node.pem, node.key    generated at the first start, and again after they expire
//! ```

use std::collections::HashMap;
use std::error::Error;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use identity::{Identity, Peer, Root, Trust};
use pages::client::{Client, LinkError, ServiceLink, why_lost};
pub use pages::endpoint::use_namespace;
use pages::endpoint::{Limits, Tuning};
use pages::server::{Admits, Handler, RecvStream, RequestHandler, SendStream, Server, Service, Setup, Streams};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::runtime::Builder;
use types::NodeId;

use super::data::DataDirectory;
use super::network::{Network, NetworkSettings};
use super::offer::ImageServer;
use super::peers::{PeerError, Peers, Serve, Stream};
use super::trust::{TrustError, TrustStore};

/// File name of a node's certificate in its data directory.
pub const CERTIFICATE: &str = "node.pem";
/// File name of a node's private key in its data directory.
pub const KEY: &str = "node.key";
/// Maximum size in bytes of the certificate file and of the key file.
pub const PEM_SIZE_MAX: usize = 16 << 10;
/// ALPN protocol name for requests from individually trusted nodes, as opposed to cluster members.
const ALPN_FORK: &[u8] = b"farfork-fork/1";
/// Maximum number of cached connections.
const CONNECTIONS_MAX: usize = 256;
/// Timeout for opening a stream to another node.
const STREAM_TIMEOUT: Duration = Duration::from_secs(5);
/// Remaining certificate validity below which the node logs a warning.
const WARN_BEFORE: Duration = Duration::from_hours(30 * 24);
/// Interval between sweeps for expired leases.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
const CORES_PER_THREAD: usize = 16;
/// Maximum time that a stopping node waits for its connections to close.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// An error setting up this node's QUIC networking.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the error messages describe the variants and fields")]
pub enum JoinError {
    #[error("cannot use the node's certificate: {0}")]
    Identity(#[from] identity::certificate::IdentityError),
    #[error("cannot use {}: {}", path.display(), source.why())]
    Pem { path: PathBuf, source: identity::certificate::IdentityError },
    #[error("cannot access {file} in the data directory: {source}")]
    File { file: &'static str, source: std::io::Error },
    #[error(transparent)]
    Trust(#[from] TrustError),
    #[error(transparent)]
    Start(#[from] pages::endpoint::StartError),
    #[error("cannot start the server thread: {source}")]
    Thread { source: std::io::Error },
    #[error("this node's certificate has expired, so the other cluster nodes reject it")]
    Expired,
}

impl JoinError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> String {
        match self {
            Self::Identity(error) | Self::Pem { source: error, .. } => error.remedy().to_owned(),
            Self::File { .. } => "check the disk and the owner of the data directory".to_owned(),
            Self::Trust(error) => error.remedy(),
            Self::Start(error) => error.remedy().to_owned(),
            Self::Expired => {
                "check this host's clock; if it is correct, remove the node (farfork node rm) and let it join again".to_owned()
            }
            Self::Thread { .. } => "raise the limits on threads and open files (ulimit -u, ulimit -n)".to_owned(),
        }
    }
}

/// A node's identity and the nodes that it accepts. Opened before any connection is made.
#[derive(Clone)]
pub struct Credentials {
    /// The node's key and certificate.
    pub identity: Arc<Identity>,
    /// The certificates that connections are checked against.
    pub trust: Trust,
}

impl Credentials {
    /// Reads the credentials from the data directory, or generates them.
    ///
    /// # Errors
    /// [`JoinError`] if the files cannot be read, written or parsed, or if a cluster member's certificate has expired.
    pub fn open(data: &DataDirectory, cluster: Option<&Root>) -> Result<Self, JoinError> {
        let node = NodeId::from_uuid(data.node());
        let of = |file| move |source| JoinError::File { file, source };
        let certificate = data.read(CERTIFICATE, PEM_SIZE_MAX).map_err(of(CERTIFICATE))?;
        let key = data.read(KEY, PEM_SIZE_MAX).map_err(of(KEY))?;
        let (Some(certificate), Some(key)) = (certificate, key) else { return Self::make(data, node) };
        let identity = Identity::from_pem(&certificate, &key).map_err(|source| {
            let file = if source.is_key_error() { KEY } else { CERTIFICATE };
            JoinError::Pem { path: data.path().join(file), source }
        });
        let identity = Arc::new(identity?);
        let trust = Trust::new();
        if let Some(root) = cluster {
            trust.join(root.clone());
        }
        let peer = identity.certificate().peer();
        let left = peer.not_after.duration_since(identity::clock::wall());
        match left {
            Err(_) if cluster.is_some() => return Err(JoinError::Expired),
            Err(_) => {
                tracing::warn!("this node's certificate has expired; generating a new one, which other nodes must trust again");
                return Self::make(data, node);
            }
            Ok(left) if left < WARN_BEFORE && cluster.is_none() => {
                tracing::warn!(days = left.as_secs() / 86_400, "this node's certificate expires soon");
            }
            Ok(_) => {}
        }
        Ok(Self { identity, trust })
    }

    fn make(data: &DataDirectory, node: NodeId) -> Result<Self, JoinError> {
        let identity = Identity::generate(node, identity::Role::Learner)?;
        let of = |file| move |source| JoinError::File { file, source };
        data.replace(KEY, identity.key_pem().as_bytes()).map_err(of(KEY))?;
        data.replace(CERTIFICATE, identity.certificate_pem().as_bytes()).map_err(of(CERTIFICATE))?;
        Ok(Self { identity: Arc::new(identity), trust: Trust::new() })
    }
}

/// Sets up this node's QUIC networking. Must be called within a Tokio runtime. Returns the network, the client for requests to
/// other nodes, and the server.
///
/// # Errors
/// [`JoinError`] if the trust store cannot be opened or the client or server cannot start.
pub fn open(
    settings: &NetworkSettings,
    data: &DataDirectory,
    credentials: &Credentials,
    store: &Arc<ImageServer>,
    mut services: Vec<Service>,
) -> Result<(Network, Client, Listener), JoinError> {
    let Credentials { identity, trust } = credentials;
    let offers = Arc::clone(store);
    let trust_store = TrustStore::open(data.trust(), identity, trust.clone(), move |node| offers.revoke(node))?;
    let client = Client::new(identity, trust, &Tuning::default())?;
    let forks = Arc::new(DeferredServe::default());
    let handler = Handler::Stream(Arc::clone(&forks) as _);
    services.push(Service { alpn: ALPN_FORK, handler, admits: Admits::Trusted });
    let server = settings.listen.map(|listen| {
        let setup = Setup {
            listen,
            identity,
            trust: trust.clone(),
            store: Arc::clone(store) as _,
            services,
            tuning: Tuning::default(),
            limits: Limits::default(),
        };
        ServerThread::start(setup, Arc::downgrade(store))
    });
    let server = server.transpose()?;
    let peers = Arc::new(QuicPeers { client: client.clone(), identity: Arc::clone(identity), connections: Mutex::default() });
    let listening = server.as_ref().map(|server| server.address);
    let network = Network { listening, advertise: settings.advertise.clone(), trust: trust_store, peers };
    Ok((network, client, Listener { server, forks }))
}

/// The QUIC server, if this node listens. It runs as long as this value lives.
pub struct Listener {
    server: Option<ServerThread>,
    forks: Arc<DeferredServe>,
}

impl Listener {
    /// Starts serving the fork requests of individually trusted nodes. Call this within the runtime that should run the handler.
    pub fn serve_with(&self, serve: Arc<dyn Serve>) {
        self.forks.set(serve);
    }

    /// Closes all connections and stops accepting new ones.
    pub async fn stop(self) {
        if let Some(server) = self.server {
            // Joining the server thread blocks.
            tokio::task::spawn_blocking(move || server.stop()).await.unwrap_or_default();
        }
    }
}

/// The QUIC server, on its own thread with a single-threaded runtime. A multi-threaded runtime would pass requests between
/// threads, and waking a thread takes longer than reading an extent. A large host still gets one, with a thread for every
/// [`CORES_PER_THREAD`] processors, since one thread cannot encrypt what its network carries.
struct ServerThread {
    address: SocketAddr,
    stop: tokio::sync::oneshot::Sender<()>,
    thread: std::thread::JoinHandle<()>,
}

impl ServerThread {
    fn start(setup: Setup<'_>, store: Weak<ImageServer>) -> Result<Self, JoinError> {
        let failed = |source| JoinError::Thread { source };
        let runtime = match crate::cores::count() / CORES_PER_THREAD {
            ..=1 => Builder::new_current_thread().enable_all().build(),
            threads => Builder::new_multi_thread().worker_threads(threads).thread_name("server").enable_all().build(),
        };
        let runtime = runtime.map_err(failed)?;
        let server = {
            let _context = runtime.enter();
            Server::start(setup)?
        };
        let address = server.address();
        let (stop, stopped) = tokio::sync::oneshot::channel();
        let thread_main = move || {
            runtime.block_on(async {
                tokio::select! {
                    () = sweep(store) => {}
                    // This branch also completes if the stop channel's sender was dropped.
                    _ = stopped => {}
                }
                server.stop(STOP_TIMEOUT).await;
            });
        };
        let thread = std::thread::Builder::new().name("server".to_owned()).spawn(thread_main).map_err(failed)?;
        Ok(Self { address, stop, thread })
    }

    fn stop(self) {
        // Fails only if the thread has already exited.
        self.stop.send(()).unwrap_or_default();
        if self.thread.join().is_err() {
            tracing::error!("the server panicked");
        }
    }
}

/// Periodically removes expired leases, until the image server is dropped.
async fn sweep(store: Weak<ImageServer>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let Some(store) = store.upgrade() else { return };
        store.sweep();
    }
}

/// A request handler that forwards to the real handler, which is installed later with [`DeferredHandler::set`].
#[derive(Default)]
pub struct DeferredHandler {
    answers: OnceLock<(tokio::runtime::Handle, Arc<dyn RequestHandler>)>,
}

impl DeferredHandler {
    /// Sets the handler. Call this within the runtime that should run it.
    pub fn set(&self, answers: Arc<dyn RequestHandler>) {
        self.answers.get_or_init(|| (tokio::runtime::Handle::current(), answers));
    }
}

impl RequestHandler for DeferredHandler {
    fn answer(&self, shown: identity::Certificate, request: Bytes) -> BoxFuture<'static, Bytes> {
        let answers = self.answers.get().cloned();
        Box::pin(async move {
            let Some((runtime, answers)) = answers else { return Bytes::new() };
            // Run the handler on its own runtime, so that it cannot delay the server thread, which serves image pages.
            runtime.spawn(async move { answers.answer(shown, request).await }).await.unwrap_or_default()
        })
    }
}

/// Accepts streams before their handler exists, and serves them once it is set.
#[derive(Default)]
pub struct DeferredServe {
    serve: OnceLock<(tokio::runtime::Handle, Arc<dyn Serve>)>,
}

impl DeferredServe {
    /// Sets the handler. Call this within the runtime that should run it.
    pub fn set(&self, serve: Arc<dyn Serve>) {
        self.serve.get_or_init(|| (tokio::runtime::Handle::current(), serve));
    }
}

impl Streams for DeferredServe {
    fn take(&self, peer: Peer, send: SendStream, receive: RecvStream) -> BoxFuture<'static, ()> {
        let serve = self.serve.get().cloned();
        Box::pin(async move {
            let Some((runtime, serve)) = serve else { return };
            // Run the handler on its own runtime, so that it cannot delay the server thread, which serves image pages.
            let serving =
                runtime.spawn(async move { serve.serve(peer.node, peer.role, Box::new(tokio::io::join(receive, send))).await });
            serving.await.unwrap_or_else(|error| tracing::error!(%error, "the task serving another node failed"));
        })
    }
}

/// Opens streams to other nodes over QUIC.
struct QuicPeers {
    client: Client,
    identity: Arc<Identity>,
    /// Cached connections, since a new one needs a handshake.
    connections: Mutex<HashMap<SocketAddr, ServiceLink>>,
}

impl QuicPeers {
    fn way(&self, address: SocketAddr) -> Result<ServiceLink, PeerError> {
        let mut connections = self.connections.lock();
        if connections.len() >= CONNECTIONS_MAX {
            connections.clear();
        }
        if let Some(way) = connections.get(&address) {
            return Ok(way.clone());
        }
        let way = self.client.way(&self.identity, ALPN_FORK, address, None, false);
        let way = way.map_err(|error| PeerError::Unreachable { address, detail: error.to_string() })?;
        connections.insert(address, way.clone());
        Ok(way)
    }
}

impl Peers for QuicPeers {
    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, Result<Box<dyn Stream>, PeerError>> {
        let way = self.way(address);
        Box::pin(async move {
            let stream = way?.stream(STREAM_TIMEOUT).await.map_err(|error| link_error(address, &error))?;
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }

    /// The peer checks this node's certificate only after the connection is established, so a refusal appears as a stream
    /// error.
    fn refusal(&self, address: SocketAddr, error: &(dyn Error + 'static)) -> Option<PeerError> {
        let lost = why_lost(address, error)?;
        let is_refused = matches!(lost, LinkError::NotTrusted { .. } | LinkError::OtherProtocol { .. } | LinkError::Refused(_));
        is_refused.then(|| link_error(address, &lost))
    }
}

fn link_error(address: SocketAddr, error: &LinkError) -> PeerError {
    let detail = error.to_string();
    match error {
        LinkError::NotTrusted { .. } => PeerError::NotTrusted { address, detail },
        _ => PeerError::Unreachable { address, detail },
    }
}
