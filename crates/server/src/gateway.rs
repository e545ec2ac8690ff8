//! One port for everything: TLS, or plain HTTP from this host.

use std::convert::Infallible;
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

use super::server::Tls;
use super::upgrade::Stream;

/// Each stream of a program's output is a connection.
const CONNECTIONS_MAX: usize = 8192;
const BACKLOG: u32 = 4096;
/// How long the first byte may take, and again the handshake.
const BEGUN_WITHIN: Duration = Duration::from_secs(10);
/// Longer than the 300 s for which SDKs keep connections: they do not try again on one that was closed just then.
const IDLE_MAX: Duration = Duration::from_secs(640);
const BUFFER_BYTES_MAX: usize = 128 << 10;
/// The first byte of a TLS handshake.
const HANDSHAKE: u8 = 0x16;

/// Listens for SDKs.
pub(crate) struct Listener {
    listener: TcpListener,
    tls: Option<Tls>,
    takes_plain: bool,
    domain: Domain,
}

impl Listener {
    /// Starts to listen. `takes_plain`: also from other hosts. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// If the address cannot be listened on.
    pub(crate) fn bind(address: SocketAddr, tls: Option<Tls>, takes_plain: bool, domain: Domain) -> io::Result<Self> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.set_reuseaddr(true)?;
        socket.set_keepalive(true)?;
        socket.bind(address)?;
        let listener = socket.listen(BACKLOG)?;
        tracing::info!(address = %listener.local_addr()?, "answering E2B's SDKs");
        Ok(Self { listener, tls, takes_plain, domain })
    }

    /// Answers until the runtime ends.
    pub(crate) async fn serve(self, gateway: Arc<Gateway>) {
        let (own, slots) = (Arc::new(self), Arc::new(Semaphore::new(CONNECTIONS_MAX)));
        while let Ok(slot) = Arc::clone(&slots).acquire_owned().await {
            let Ok((stream, from)) = own.listener.accept().await.inspect_err(|error| tracing::warn!(%error, "accept")) else {
                // Most likely there are no descriptors left, and connections that end give some back.
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            };
            let (own, gateway) = (Arc::clone(&own), Arc::clone(&gateway));
            tokio::spawn(async move {
                let served = own.connection(stream, slot, from, gateway).await;
                served.unwrap_or_else(|error| tracing::debug!(%from, %error, "connection"));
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
        timeout(BEGUN_WITHIN, stream.peek(&mut first)).await??;
        let tls = self.tls.as_ref().filter(|_| first == [HANDSHAKE]);
        let (is_tls, is_let_in) = (tls.is_some(), tls.is_some() || self.takes_plain || from.ip().to_canonical().is_loopback());
        let stream: Box<dyn Stream> = match tls {
            Some(tls) => Box::new(timeout(BEGUN_WITHIN, tls.acceptor().accept(stream)).await??),
            None => Box::new(stream),
        };
        // The slot goes with the stream, which outlives this function after an upgrade.
        let stream = InspectReader::new(stream, move |_| {
            let _held = &slot;
        });
        let domain = self.domain.clone();
        let handler = service_fn(move |request: hyper::Request<Incoming>| {
            let handling = is_let_in.then(|| Arc::clone(&gateway).handle(request.map(Body::new), is_tls, &domain));
            async move {
                Ok::<_, Infallible>(match handling {
                    Some(handling) => handling.await,
                    None => e2b::bad_request("plain HTTP is accepted only from the node's own host: use https://"),
                })
            }
        });
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(IDLE_MAX).max_buf_size(BUFFER_BYTES_MAX);
        http.serve_connection(TokioIo::new(stream), handler).with_upgrades().await.map_err(io::Error::other)
    }
}
