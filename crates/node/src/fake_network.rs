//! A network without QUIC, for tests of the layers above it. Requests travel over TCP, a certificate is a line of text, and
//! peers are not authenticated. The trust store is still consulted.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use types::{Digest, NodeId};
use uuid::Uuid;

use super::data::DataDirectory;
use super::network::{Network, NetworkSettings};
use super::peers::{PeerError, Peers, Serve, Stream};
use super::trust::{Certificate, CertificateError, Certificates, Role, TrustError, TrustStore, Trusted};

const BEGIN: &str = "-----BEGIN CERTIFICATE-----\n";
const END: &str = "-----END CERTIFICATE-----\n";
const CONNECT_DEADLINE: Duration = Duration::from_secs(5);
/// Validity period of a fake certificate, counted from the time at which the node starts.
const VALID_FOR: Duration = Duration::from_secs(365 * 86_400);

/// The socket that a node listens on.
pub struct FakeListener(TcpListener);

/// Opens the trust store in `data`, and listens if `settings` has a listen address.
///
/// # Errors
/// [`TrustError`] if the trust store cannot be opened or the address cannot be bound.
pub fn open(settings: &NetworkSettings, data: &DataDirectory) -> Result<(Network, Option<FakeListener>), TrustError> {
    let node = NodeId::from_uuid(data.node());
    let certificates = Arc::new(FakeCertificates::new(certificate(node, SystemTime::now() + VALID_FOR)));
    let trust = TrustStore::open(data.trust(), certificates)?;
    let of_io = |source: io::Error| TrustError::Io { file: "listener".to_owned(), source: Arc::new(source) };
    let listener = settings.listen.map(TcpListener::bind).transpose().map_err(of_io)?;
    let listening = listener.as_ref().map(TcpListener::local_addr).transpose().map_err(of_io)?;
    let peers = Arc::new(FakePeers { own: node });
    let network = Network { listening, advertise: settings.advertise.clone(), trust, peers };
    Ok((network, listener.map(FakeListener)))
}

impl FakeListener {
    /// Passes other nodes' requests to `serve` until the runtime shuts down.
    ///
    /// # Errors
    /// If the listener cannot be registered with the runtime.
    pub fn serve(self, serve: Arc<dyn Serve>) -> io::Result<()> {
        self.0.set_nonblocking(true)?;
        let listener = tokio::net::TcpListener::from_std(self.0)?;
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let serve = Arc::clone(&serve);
                tokio::spawn(async move {
                    let mut id = [0; 16];
                    // Ignore connections that close without sending a node ID, such as reachability probes.
                    if stream.read_exact(&mut id).await.is_ok() {
                        serve.serve(NodeId::from_uuid(Uuid::from_bytes(id)), Box::new(stream)).await;
                    }
                });
            }
        });
        Ok(())
    }
}

struct FakePeers {
    own: NodeId,
}

impl Peers for FakePeers {
    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, Result<Box<dyn Stream>, PeerError>> {
        let own = self.own;
        Box::pin(async move {
            let unreachable = |detail: String| PeerError::Unreachable { address, detail };
            let connecting = tokio::time::timeout(CONNECT_DEADLINE, TcpStream::connect(address)).await;
            let connected = connecting.map_err(|_| unreachable("connection timed out".to_owned()))?;
            let mut stream = connected.map_err(|error| unreachable(error.to_string()))?;
            let sent = stream.write_all(own.as_uuid().as_bytes()).await;
            sent.map_err(|error| unreachable(error.to_string()))?;
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }
}

/// A fake certificate handler. Its certificates are unsigned and are accepted without verification.
pub struct FakeCertificates {
    own: Certificate,
}

impl FakeCertificates {
    /// Creates the certificate handler for the node that owns `own`.
    #[must_use]
    pub fn new(own: Certificate) -> Self {
        Self { own }
    }
}

impl Certificates for FakeCertificates {
    fn own(&self) -> Certificate {
        self.own.clone()
    }

    fn parse(&self, pem: &str) -> Result<Certificate, CertificateError> {
        let line = pem.strip_prefix(BEGIN).and_then(|rest| rest.strip_suffix(END));
        let mut words = line.unwrap_or_default().split_whitespace();
        let node = words.next().and_then(|node| Uuid::try_parse(node).ok());
        let seconds = words.next().and_then(|seconds| seconds.parse().ok());
        match (node, seconds) {
            (Some(node), Some(seconds)) => Ok(certificate(NodeId::from_uuid(node), UNIX_EPOCH + Duration::from_secs(seconds))),
            _ => Err(CertificateError {
                message: "the certificate does not identify a node".to_owned(),
                remedy: "use the output of `farfork trust show` on the other node".to_owned(),
            }),
        }
    }

    fn accept(&self, trusted: &Trusted) {
        tracing::debug!(node = %trusted.certificate.node, "certificate accepted");
    }

    fn withdraw(&self, certificate: &Certificate) {
        tracing::debug!(node = %certificate.node, "certificate withdrawn");
    }
}

/// Returns the fake certificate of a node.
#[must_use]
pub fn certificate(node: NodeId, not_after: SystemTime) -> Certificate {
    let seconds = not_after.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let pem = format!("{BEGIN}{node} {seconds}\n{END}");
    let not_after = UNIX_EPOCH + Duration::from_secs(seconds);
    Certificate { node, role: Role::Voter, fingerprint: Digest::of(pem.as_bytes()), not_after, pem }
}
