//! Listener for E2B's SDKs. One port serves both TLS and plain HTTP. By default, plain HTTP is accepted only from this host.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use e2b::{Domain, Gateway};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tokio_util::io::InspectReader;

use super::revocable::{CredentialInUse, Revocable};
use super::server::Tls;
use super::upgrade::Stream;

/// Bounds of the limit on open connections. A client uses one for each program that it follows, and keeps idle ones open.
const CONNECTION_LIMITS: std::ops::RangeInclusive<u64> = 8192..=32_768;
const BACKLOG: u32 = 4096;
/// Timeout for a new connection's first byte. The same timeout applies separately to the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle timeout. It must exceed the 300 s for which SDKs keep idle connections, because they do not retry a request if the
/// server has just closed the connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(640);
const BUFFER_BYTES_MAX: usize = 128 << 10;
/// First byte of a TLS handshake.
const HANDSHAKE: u8 = 0x16;

/// Listener for E2B's SDKs.
pub(crate) struct Listener {
    listener: TcpListener,
    tls: Option<Tls>,
    allows_plain_http: bool,
    domain: Domain,
}

impl Listener {
    /// Binds the listener. With `allows_plain_http`, other hosts may use plain HTTP too.
    /// Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub(crate) fn bind(address: SocketAddr, tls: Option<Tls>, allows_plain_http: bool, domain: Domain) -> io::Result<Self> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.set_reuseaddr(true)?;
        socket.set_keepalive(true)?;
        socket.bind(address)?;
        let listener = socket.listen(BACKLOG)?;
        tracing::info!(address = %listener.local_addr()?, "listening for E2B's SDKs");
        Ok(Self { listener, tls, allows_plain_http, domain })
    }

    /// Serves connections until the runtime shuts down.
    pub(crate) async fn serve(self, gateway: Arc<Gateway>) {
        let (own, slots) = (Arc::new(self), Arc::new(Semaphore::new(connections_max())));
        while let Ok(slot) = Arc::clone(&slots).acquire_owned().await {
            let (stream, from) = crate::accept::next_connection(|| own.listener.accept()).await;
            let (own, gateway) = (Arc::clone(&own), Arc::clone(&gateway));
            tokio::spawn(async move {
                let served = own.connection(stream, slot, from, gateway).await;
                served.unwrap_or_else(|error| tracing::debug!(%from, %error, "connection failed"));
            });
        }
    }

    async fn connection(
        &self,
        stream: TcpStream,
        slot: OwnedSemaphorePermit,
        from: SocketAddr,
        gateway: Arc<Gateway>,
    ) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let mut first = [0];
        timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first)).await??;
        let tls = self.tls.as_ref().filter(|_| first == [HANDSHAKE]);
        let (is_tls, is_allowed) =
            (tls.is_some(), tls.is_some() || self.allows_plain_http || from.ip().to_canonical().is_loopback());
        let stream: Box<dyn Stream> = match tls {
            Some(tls) => Box::new(timeout(HANDSHAKE_TIMEOUT, tls.acceptor().accept(stream)).await??),
            None => Box::new(stream),
        };
        // Move the connection slot into the stream, because the stream outlives this function after an HTTP upgrade.
        let stream = InspectReader::new(stream, move |_| {
            let _held = &slot;
        });
        let in_use = CredentialInUse::default();
        let stream = Revocable::new(stream, Arc::clone(gateway.services()), Arc::clone(&in_use));

        let domain = self.domain.clone();
        let handler = service_fn(move |request: hyper::Request<Incoming>| {
            let handling =
                is_allowed.then(|| Arc::clone(&gateway).handle(request.map(Body::new), is_tls, &domain, Arc::clone(&in_use)));
            async move {
                Ok::<_, !>(match handling {
                    Some(handling) => handling.await,
                    None => e2b::bad_request("plain HTTP is accepted only from the node's own host: use https://"),
                })
            }
        });
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(BUFFER_BYTES_MAX);
        http.serve_connection(TokioIo::new(stream), handler).with_upgrades().await.map_err(io::Error::other)
    }
}

/// Returns the limit on open connections. Each may need a second file descriptor for its guest, and a tenth is left to the node.
fn connections_max() -> usize {
    let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from((files / 20 * 9).clamp(*CONNECTION_LIMITS.start(), *CONNECTION_LIMITS.end())).unwrap_or(usize::MAX)
}
