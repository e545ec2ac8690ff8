//! Connections: who is let in, how many at once, for how long; and how serving ends.
//!
//! ```text
//!  slot free? ──▶ accept ──┬▶ socket: peer's uid ──────────────┬▶ requests, one after the other ──▶ closed
//!                          └▶ HTTPS: handshake, token or key ──┘   │ head or body later than the deadline: 408 or cut
//!                                                                  │ answer not read within the deadline: cut
//!  stop ──▶ no more accepted ──▶ requests in flight end (or the deadline passes) ──▶ Service::stop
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
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::{Semaphore, watch};
use tokio_rustls::{TlsAcceptor, rustls};
use tower::ServiceExt;
use types::Digest;

use super::app::{App, Limits};
use super::error::ApiError;
use super::routes::router;
use super::socket::Socket;
use super::upgrade::{Served, Stream};
use super::write_deadline::WriteDeadline;

/// The longest head of a request. Paths are short, and few headers are read.
const HEAD_BYTES_MAX: usize = 16 << 10;

/// Which users may use a node, besides its own and root.
#[derive(Clone, Debug)]
pub struct Access {
    own: u32,
    others: BTreeSet<u32>,
}

impl Access {
    /// This process's own user, root, and `others`.
    #[must_use]
    pub fn of_this_process(others: impl IntoIterator<Item = u32>) -> Self {
        Self { own: rustix::process::geteuid().as_raw(), others: others.into_iter().collect() }
    }

    /// Whether this user is let in.
    #[must_use]
    pub fn allows(&self, uid: u32) -> bool {
        self.is_owner(uid) || self.others.contains(&uid)
    }

    fn is_owner(&self, uid: u32) -> bool {
        uid == 0 || uid == self.own
    }
}

/// The HTTPS listener, for users of the cluster.
pub struct Https {
    listener: TcpListener,
    tls: Tls,
}

/// What an HTTPS listener shows to new connections. Clones are the same.
#[derive(Clone)]
pub struct Tls(Arc<Mutex<TlsAcceptor>>);

impl Tls {
    /// Shows this until it is replaced.
    #[must_use]
    pub fn new(tls: rustls::ServerConfig) -> Self {
        Self(Arc::new(Mutex::new(TlsAcceptor::from(Arc::new(tls)))))
    }

    /// Shows something else from now on. Connections that stand go on.
    pub fn replace(&self, tls: rustls::ServerConfig) {
        *self.0.lock() = TlsAcceptor::from(Arc::new(tls));
    }

    pub(super) fn acceptor(&self) -> TlsAcceptor {
        self.0.lock().clone()
    }
}

impl Https {
    /// Starts to listen. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// If the address cannot be listened on.
    pub fn bind(address: SocketAddr, tls: rustls::ServerConfig) -> io::Result<Self> {
        let listener = std::net::TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        let tls = Tls::new(tls);
        Ok(Self { listener: TcpListener::from_std(listener)?, tls })
    }

    /// What it shows.
    #[must_use]
    pub fn tls(&self) -> Tls {
        self.tls.clone()
    }

    /// The address that it listens on.
    ///
    /// # Errors
    /// If the system does not say.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// A listener: the Unix socket for users of the host, or HTTPS for users of the cluster.
enum Entrance {
    Host(UnixListener, Access),
    Users(Https),
}

enum Came {
    Host(UnixStream),
    User(TcpStream, SocketAddr),
}

impl Entrance {
    async fn accept(&self) -> io::Result<Came> {
        match self {
            Self::Host(listener, _) => Ok(Came::Host(listener.accept().await?.0)),
            Self::Users(https) => https.listener.accept().await.map(|(stream, from)| Came::User(stream, from)),
        }
    }

    /// Returns the stream, and who is at its other end. `None` if the connection is dropped.
    async fn admit(&self, came: Came, app: &App) -> Option<(Box<dyn Stream>, Asker)> {
        match (self, came) {
            (Self::Host(_, access), Came::Host(stream)) => {
                let peer = stream.peer_cred().inspect_err(|error| tracing::warn!(%error, "a peer without credentials")).ok()?;
                let (uid, gid, pid) = (peer.uid(), peer.gid(), peer.pid());
                let is_allowed = access.allows(uid);
                if is_allowed {
                    tracing::debug!(uid, gid, pid, "peer");
                } else {
                    metrics::refused_peer();
                    tracing::warn!(uid, gid, pid, "a peer is turned away");
                }
                Some((Box::new(stream), Asker::Known(Caller::of_host(uid, is_allowed, access.is_owner(uid)))))
            }
            (Self::Users(https), Came::User(stream, from)) => {
                // Answers are small, and somebody waits for them.
                stream.set_nodelay(true).unwrap_or_default();
                let within = app.limits().read_deadline;
                let stream = match tokio::time::timeout(within, https.tls.acceptor().accept(stream)).await {
                    Ok(Ok(stream)) => stream,
                    Ok(Err(error)) => {
                        tracing::debug!(%from, %error, "no TLS");
                        return None;
                    }
                    Err(_) => {
                        tracing::debug!(%from, "its handshake takes too long");
                        return None;
                    }
                };
                let shown = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
                let key = shown.and_then(|certificate| identity::https::key_digest(certificate).ok());
                Some((Box::new(stream), Asker::User { key }))
            }
            _ => unreachable!("each entrance accepts its own kind"),
        }
    }
}

/// Who asks on a connection.
#[derive(Clone)]
enum Asker {
    /// Known from the start, for the whole connection.
    Known(Caller),
    /// Found out for each request: by its token, or by the key of the client's certificate.
    User { key: Option<Digest> },
}

impl Asker {
    async fn of(&self, app: &App, headers: &HeaderMap) -> Result<Caller, ApiError> {
        match self {
            Self::Known(caller) => Ok(caller.clone()),
            Self::User { key } => match bearer(headers).map(coordinator::operations::users::digest_of).or(*key) {
                Some(credential) => Ok(app.operations().authenticate(credential).await?),
                None => Ok(Caller::stranger()),
            },
        }
    }
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// Serves the API until `stop` is ready, then ends what is in flight, every machine, and the engine.
///
/// # Errors
/// If the runtime cannot listen.
pub async fn serve(
    socket: Socket,
    https: Option<Https>,
    app: App,
    access: Access,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let limits = *app.limits();
    let upkeep = tokio::spawn(upkeep());
    let host = Entrance::Host(socket.listener()?, access);
    // Each listener has slots of its own, so that a crowd at one does not block the other.
    let entrances: Vec<Entrance> = std::iter::once(host).chain(https.map(Entrance::Users)).collect();
    let (closing, _) = watch::channel(());
    let accepting: Vec<_> = entrances
        .into_iter()
        .map(|entrance| {
            let slots = Arc::new(Semaphore::new(limits.connections_max));
            let (app, closed) = (app.clone(), closing.subscribe());
            let task = tokio::spawn(accept(Arc::new(entrance), app, Arc::clone(&slots), closed));
            (task, slots)
        })
        .collect();
    stop.await;
    // From here on new connections are refused at once.
    let entrances: Vec<_> = accepting.into_iter().map(|(task, slots)| (task.abort(), slots)).collect();
    drop((socket, closing));
    let deadline = Instant::now() + limits.stop_deadline;
    let all = u32::try_from(limits.connections_max).unwrap_or(u32::MAX);
    for (_, slots) in entrances {
        let left = deadline.saturating_duration_since(Instant::now());
        if tokio::time::timeout(left, slots.acquire_many(all)).await.is_err() {
            tracing::warn!("connections are cut: their requests did not end in time");
        }
    }
    if !app.operations().drain_calls(deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(100))).await {
        tracing::warn!("calls of the engine have not ended in time");
    }
    let stopped = tokio::task::spawn_blocking(move || app.operations().stop_engine()).await;
    upkeep.abort();
    stopped.map_err(io::Error::other)
}

/// Accepts connections until it is dropped. All `slots` are free again when the last connection is closed.
async fn accept(entrance: Arc<Entrance>, app: App, slots: Arc<Semaphore>, closing: watch::Receiver<()>) {
    let limits = *app.limits();
    let router = router(app.clone());
    loop {
        let Ok(slot) = Arc::clone(&slots).acquire_owned().await else { return };
        let came = match entrance.accept().await {
            Ok(came) => came,
            Err(error) => {
                // Most likely there are no file descriptors left. Connections that end give some back.
                tracing::warn!(%error, "accept");
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        let (entrance, app, router, closing) = (Arc::clone(&entrance), app.clone(), router.clone(), closing.clone());
        let slots = Arc::clone(&slots);
        tokio::spawn(async move {
            let is_hosts = matches!(*entrance, Entrance::Host(..));
            let in_use = || limits.connections_max.saturating_sub(slots.available_permits());
            let count = || if is_hosts { metrics::connections(in_use()) } else { metrics::user_connections(in_use()) };
            count();
            if let Some((stream, asker)) = entrance.admit(came, &app).await {
                connection(stream, asker, app, router, limits, closing).await;
            }
            drop(slot);
            count();
        });
    }
}

async fn connection(
    stream: Box<dyn Stream>,
    asker: Asker,
    app: App,
    router: Router,
    limits: Limits,
    mut closing: watch::Receiver<()>,
) {
    let handler = service_fn(move |mut request: hyper::Request<Incoming>| {
        let (asker, app, router) = (asker.clone(), app.clone(), router.clone());
        async move {
            match asker.of(&app, request.headers()).await {
                Ok(caller) => request.extensions_mut().insert(caller),
                Err(error) => return Ok(error.into_response()),
            };
            router.oneshot(request).await
        }
    });
    let stream: Served = TokioIo::new(WriteDeadline::new(stream, limits.write_deadline));
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.read_deadline)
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
        tracing::debug!(%error, "connection");
    }
}

async fn upkeep() {
    let mut timer = tokio::time::interval(metrics::UPKEEP_EVERY);
    loop {
        timer.tick().await;
        metrics::upkeep();
    }
}
