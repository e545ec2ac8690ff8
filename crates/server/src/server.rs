//! Connections to the API: authentication, limits, timeouts and shutdown.
//!
//! ```text
//!  slot free? ──▶ accept ──┬▶ socket: peer's uid ──────────────┬▶ requests, one at a time ──▶ closed
//!                          └▶ HTTPS: handshake, token or key ──┘   │ head or body times out: 408 or close
//!                                                                  │ response not read in time: close
//!  stop ──▶ stop accepting ──▶ requests in flight finish (or time out) ──▶ stop the engine
//! ```

use std::collections::BTreeSet;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ::node::metrics;
use api::Caller;
use axum::Router;
use axum::http::{HeaderMap, header};
use axum::response::IntoResponse;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tenants::users::digest_of;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::{Semaphore, watch};
use tokio_io_timeout::TimeoutWriter;
use tokio_rustls::{TlsAcceptor, rustls};
use tower::ServiceExt;
use types::Digest;

use super::app::{App, Limits};
use super::error::ApiError;
use super::revocable::{CredentialInUse, Revocable};
use super::routes::router;
use super::socket::Socket;
use super::upgrade::{Served, Stream};

/// Maximum size in bytes of a request's line and headers. It can be small, because the API uses short paths and few headers.
const HEAD_BYTES_MAX: usize = 16 << 10;

/// Users of the host who may use the Unix socket.
#[derive(Clone, Debug)]
pub struct Access {
    own: u32,
    others: BTreeSet<u32>,
}

impl Access {
    /// Allows this process's own user, root, and `others`.
    #[must_use]
    pub fn of_this_process(others: impl IntoIterator<Item = u32>) -> Self {
        Self { own: rustix::process::geteuid().as_raw(), others: others.into_iter().collect() }
    }

    /// Returns whether this user is allowed.
    #[must_use]
    pub fn allows(&self, uid: u32) -> bool {
        self.is_owner(uid) || self.others.contains(&uid)
    }

    fn is_owner(&self, uid: u32) -> bool {
        uid == 0 || uid == self.own
    }
}

/// HTTPS listener for users of the cluster.
pub struct Https {
    listener: TcpListener,
    tls: Tls,
}

/// Replaceable TLS configuration of a listener. Clones share it.
#[derive(Clone)]
pub struct Tls(Arc<Mutex<TlsAcceptor>>);

impl Tls {
    /// Creates the handle with its initial configuration.
    #[must_use]
    pub fn new(tls: rustls::ServerConfig) -> Self {
        Self(Arc::new(Mutex::new(TlsAcceptor::from(Arc::new(tls)))))
    }

    /// Replaces the configuration for new connections. Open connections are not affected.
    pub fn replace(&self, tls: rustls::ServerConfig) {
        *self.0.lock() = TlsAcceptor::from(Arc::new(tls));
    }

    pub(super) fn acceptor(&self) -> TlsAcceptor {
        self.0.lock().clone()
    }
}

impl Https {
    /// Binds the listener. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub fn bind(address: SocketAddr, tls: rustls::ServerConfig) -> io::Result<Self> {
        let listener = std::net::TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        let tls = Tls::new(tls);
        Ok(Self { listener: TcpListener::from_std(listener)?, tls })
    }

    /// Returns a handle to the listener's TLS configuration.
    #[must_use]
    pub fn tls(&self) -> Tls {
        self.tls.clone()
    }

    /// Returns the local address of the listener.
    ///
    /// # Errors
    /// If getsockname(2) fails.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// A listener of the API: the Unix socket for users of the host, or HTTPS for users of the cluster.
enum ApiListener {
    Host(UnixListener, Access),
    Users(Https),
}

enum Accepted {
    Host(UnixStream),
    User(TcpStream, SocketAddr),
}

impl ApiListener {
    async fn accept(&self) -> io::Result<Accepted> {
        match self {
            Self::Host(listener, _) => Ok(Accepted::Host(listener.accept().await?.0)),
            Self::Users(https) => https.listener.accept().await.map(|(stream, from)| Accepted::User(stream, from)),
        }
    }

    /// Reads the peer's credentials or completes the TLS handshake. Returns `None` if the connection is dropped.
    async fn admit(&self, accepted: Accepted, app: &App) -> Option<(Box<dyn Stream>, Credentials)> {
        match (self, accepted) {
            (Self::Host(_, access), Accepted::Host(stream)) => {
                let peer = stream
                    .peer_cred()
                    .inspect_err(|error| tracing::warn!(%error, "cannot read the credentials of a socket peer"))
                    .ok()?;
                let (uid, gid, pid) = (peer.uid(), peer.gid(), peer.pid());
                let is_allowed = access.allows(uid);
                if is_allowed {
                    tracing::debug!(uid, gid, pid, "accepted a connection");
                } else {
                    metrics::refused_peer();
                    tracing::warn!(uid, gid, pid, "permission denied: this user may not use the socket");
                }
                Some((Box::new(stream), Credentials::Known(Caller::of_host(uid, is_allowed, access.is_owner(uid)))))
            }
            (Self::Users(https), Accepted::User(stream, from)) => {
                // Disable Nagle's algorithm, which would delay the API's small responses.
                stream.set_nodelay(true).unwrap_or_default();
                let timeout = app.limits().read_timeout;
                let stream = match tokio::time::timeout(timeout, https.tls.acceptor().accept(stream)).await {
                    Ok(Ok(stream)) => stream,
                    Ok(Err(error)) => {
                        tracing::debug!(%from, %error, "TLS handshake failed");
                        return None;
                    }
                    Err(_) => {
                        tracing::debug!(%from, "TLS handshake timed out");
                        return None;
                    }
                };
                let shown = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
                let key = shown.and_then(|certificate| identity::https::key_digest(certificate).ok());
                let in_use = CredentialInUse::default();
                let stream = Revocable::new(stream, app.services().clone(), Arc::clone(&in_use));
                Some((Box::new(stream), Credentials::User { key, in_use }))
            }
            _ => unreachable!("a listener accepts only its own kind of connection"),
        }
    }
}

/// Means of identifying the caller on a connection.
#[derive(Clone)]
enum Credentials {
    /// The caller is the same for the whole connection.
    Known(Caller),
    /// The caller is looked up for each request: by its bearer token, or else by the key of the client's certificate.
    User { key: Option<Digest>, in_use: CredentialInUse },
}

impl Credentials {
    async fn of(&self, app: &App, headers: &mut HeaderMap) -> Result<Caller, ApiError> {
        let token = api::browser::take_token(headers).or_else(|| bearer(headers).map(str::to_owned));
        let (key, in_use) = match self {
            Self::Known(caller) => return Ok(caller.clone()),
            Self::User { key, in_use } => (key, in_use),
        };
        *in_use.lock() = None;
        // A browser presents its certificate for any page.
        let key = key.filter(|_| !api::browser::is_from_other_origin(headers));
        let Some(credential) = token.as_deref().map(digest_of).or(key) else { return Ok(Caller::stranger()) };
        let caller = app.services().users.authenticate(credential).await?;
        *in_use.lock() = caller.rights.is_some().then_some(credential);
        Ok(caller)
    }
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// Serves the API until `stop` completes. Then waits for requests in flight, kills all machines, and stops the engine.
///
/// # Errors
/// If the socket cannot be registered with the runtime, or stopping the engine panics.
pub async fn serve(
    socket: Socket,
    https: Option<Https>,
    app: App,
    access: Access,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let limits = *app.limits();
    let upkeep = tokio::spawn(upkeep());
    let host = ApiListener::Host(socket.listener()?, access);
    // Each listener has its own connection limit, so that load on one listener does not block the other.
    let listeners: Vec<ApiListener> = std::iter::once(host).chain(https.map(ApiListener::Users)).collect();
    let (closing, _) = watch::channel(());
    let accepting: Vec<_> = listeners
        .into_iter()
        .map(|api_listener| {
            let slots = Arc::new(Semaphore::new(limits.connections_max));
            let (app, closed) = (app.clone(), closing.subscribe());
            let task = tokio::spawn(accept(Arc::new(api_listener), app, Arc::clone(&slots), closed));
            (task, slots)
        })
        .collect();
    stop.await;
    // From here on, new connections are refused immediately.
    let listeners: Vec<_> = accepting.into_iter().map(|(task, slots)| (task.abort(), slots)).collect();
    drop((socket, closing));
    app.close();
    let deadline = Instant::now() + limits.stop_timeout;
    let all = u32::try_from(limits.connections_max).unwrap_or(u32::MAX);
    for (_, slots) in listeners {
        let left = deadline.saturating_duration_since(Instant::now());
        if tokio::time::timeout(left, slots.acquire_many(all)).await.is_err() {
            tracing::warn!("closing connections whose requests did not finish in time");
        }
    }
    if !app.services().drain_calls(deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(100))).await {
        tracing::warn!("calls to the engine did not finish in time");
    }
    app.services().volumes.release_volumes().await;
    let stopped = tokio::task::spawn_blocking(move || app.services().stop_engine()).await;
    upkeep.abort();
    stopped.map_err(io::Error::other)
}

/// Accepts connections until the task is aborted. Each connection holds one permit of `slots` until it closes.
async fn accept(api_listener: Arc<ApiListener>, app: App, slots: Arc<Semaphore>, closing: watch::Receiver<()>) {
    let limits = *app.limits();
    let router = router(app.clone());
    loop {
        let Ok(slot) = Arc::clone(&slots).acquire_owned().await else { return };
        let accepted = crate::accept::next_connection(|| api_listener.accept()).await;
        let (api_listener, app, router, closing) = (Arc::clone(&api_listener), app.clone(), router.clone(), closing.clone());
        let slots = Arc::clone(&slots);
        tokio::spawn(async move {
            let is_hosts = matches!(*api_listener, ApiListener::Host(..));
            let in_use = || limits.connections_max.saturating_sub(slots.available_permits());
            let count = || if is_hosts { metrics::connections(in_use()) } else { metrics::user_connections(in_use()) };
            count();
            if let Some((stream, credentials)) = api_listener.admit(accepted, &app).await {
                connection(stream, credentials, app, router, limits, closing).await;
            }
            drop(slot);
            count();
        });
    }
}

async fn connection(
    stream: Box<dyn Stream>,
    credentials: Credentials,
    app: App,
    router: Router,
    limits: Limits,
    mut closing: watch::Receiver<()>,
) {
    let handler = service_fn(move |mut request: hyper::Request<Incoming>| {
        let (credentials, app, router) = (credentials.clone(), app.clone(), router.clone());
        async move {
            match credentials.of(&app, request.headers_mut()).await {
                Ok(caller) => request.extensions_mut().insert(caller),
                Err(error) => return Ok(error.into_response()),
            };
            router.oneshot(request).await
        }
    });
    let mut stream = TimeoutWriter::new(stream);
    stream.set_timeout(Some(limits.write_deadline));
    let stream: Served = TokioIo::new(Box::pin(stream));
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.read_timeout)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(stream, handler)
        .with_upgrades();
    tokio::pin!(served);
    let outcome = tokio::select! {
        outcome = served.as_mut() => outcome,
        _ = closing.changed() => {
            served.as_mut().graceful_shutdown();
            served.await
        }
    };
    if let Err(error) = outcome {
        tracing::debug!(%error, "connection failed");
    }
}

async fn upkeep() {
    let mut timer = tokio::time::interval(metrics::UPKEEP_INTERVAL);
    loop {
        timer.tick().await;
        metrics::upkeep();
    }
}
