//! A container image registry on the loopback, with fault injection. It serves an OCI layout; every tag resolves to the
//! layout's index.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, header};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket};
use tokio::runtime::{Builder, Runtime};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;

/// Time allowed for sent data to leave before the connection is reset.
const FLUSH: Duration = Duration::from_millis(50);

/// A request as received by the registry.
#[derive(Clone, Debug)]
pub struct RegistryRequest {
    /// The path and the query.
    pub path: String,
    /// The `Host` header.
    pub host: String,
    /// The `Authorization` header.
    pub authorization: Option<String>,
    /// The `Accept` header.
    pub accept: Option<String>,
    /// Start offset from the `Range` header.
    pub from: Option<usize>,
    /// The request body.
    pub body: String,
    /// Number of earlier requests for this path.
    pub before: usize,
}

/// Response of the registry to a request.
#[derive(Clone, Debug)]
pub enum Reply {
    /// Serve the content from the layout.
    Served,
    /// Serve the content, but reset the connection after this many bytes.
    Cut(usize),
    /// Accept the request and never respond.
    Silent,
    /// Send a body that never ends.
    Endless,
    /// Send a body that never ends, one byte at a time.
    Slow,
    /// Send this response.
    With {
        /// The HTTP status.
        status: u16,
        /// Headers.
        headers: Vec<(&'static str, String)>,
        /// The body.
        body: Vec<u8>,
    },
}

impl Reply {
    /// Creates a response without a body.
    #[must_use]
    pub fn status(status: u16, headers: &[(&'static str, &str)]) -> Self {
        let headers = headers.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
        Self::With { status, headers, body: Vec::new() }
    }

    /// Creates a 200 response with this body.
    #[must_use]
    pub fn body(body: impl Into<Vec<u8>>) -> Self {
        Self::With { status: 200, headers: Vec::new(), body: body.into() }
    }
}

/// The self-signed certificate that a registry presents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SelfSigned {
    /// A server certificate for the registry's address.
    Server,
    /// Like `Server`, but with `CA:TRUE`, as `openssl req -x509` creates it.
    Authority,
    /// An expired certificate with `CA:TRUE`.
    Expired,
    /// A certificate with `CA:TRUE` for a different name.
    OtherName,
}

type Rule = Box<dyn Fn(&RegistryRequest) -> Reply + Send + Sync>;
type HttpResponse = Response<BoxBody<Bytes, io::Error>>;

struct Served {
    layout: PathBuf,
    rule: Rule,
    asked: Mutex<Vec<RegistryRequest>>,
}

/// A registry that runs until it is dropped.
pub struct Registry {
    address: SocketAddr,
    authority: Option<String>,
    served: Arc<Served>,
    runtime: Option<Runtime>,
}

impl Registry {
    /// Starts serving a layout. `rule` decides the response to each request.
    ///
    /// # Panics
    /// If the port cannot be bound or the thread cannot be started.
    #[must_use]
    pub fn start(layout: &Path, rule: impl Fn(&RegistryRequest) -> Reply + Send + Sync + 'static) -> Self {
        Self::start_as(layout, Box::new(rule), None)
    }

    /// Like [`Registry::start`], but over TLS with a new self-signed certificate.
    ///
    /// # Panics
    /// See [`Registry::start`].
    #[must_use]
    pub fn start_with_tls(
        layout: &Path,
        kind: SelfSigned,
        rule: impl Fn(&RegistryRequest) -> Reply + Send + Sync + 'static,
    ) -> Self {
        let key = KeyPair::generate().expect("failed to generate a key");
        let name = if kind == SelfSigned::OtherName { "other.example".to_owned() } else { Ipv4Addr::LOCALHOST.to_string() };
        let mut about = CertificateParams::new(vec![name]).expect("a valid name");
        if kind != SelfSigned::Server {
            about.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        if kind == SelfSigned::Expired {
            about.not_after = date_time_ymd(2001, 1, 1);
        }
        let certificate = about.self_signed(&key).expect("failed to sign the certificate");
        #[expect(deprecated, reason = "ring lacks post-quantum key exchange; see `rustls` in Cargo.toml")]
        let provider = tokio_rustls::rustls::crypto::ring::default_provider();
        let tls = ServerConfig::builder_with_provider(Arc::new(provider)).with_safe_default_protocol_versions();
        let shown = PrivateKeyDer::try_from(key.serialize_der()).expect("valid key");
        let tls =
            tls.expect("default TLS versions").with_no_client_auth().with_single_cert(vec![certificate.der().clone()], shown);
        Self::start_as(layout, Box::new(rule), Some((tls.expect("the key matches the certificate"), certificate.pem())))
    }

    fn start_as(layout: &Path, rule: Rule, tls: Option<(ServerConfig, String)>) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("failed to start the runtime");
        let listener = runtime.block_on(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).expect("failed to bind a port");
        let address = listener.local_addr().expect("the listener is bound");
        let served = Arc::new(Served { layout: layout.to_owned(), rule, asked: Mutex::default() });
        let (tls, authority) = tls.map(|(tls, pem)| (TlsAcceptor::from(Arc::new(tls)), pem)).unzip();
        let of = Arc::clone(&served);
        runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (served, tls) = (Arc::clone(&of), tls.clone());
                tokio::spawn(async move {
                    match tls {
                        None => serve(stream, served).await,
                        // The handshake fails if the client does not trust the certificate.
                        Some(tls) => {
                            if let Ok(stream) = tls.accept(stream).await {
                                serve(stream, served).await;
                            }
                        }
                    }
                });
            }
        });
        Self { address, authority, served, runtime: Some(runtime) }
    }

    /// Returns the address that the registry listens on.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the registry's certificate as PEM, if it uses TLS.
    #[must_use]
    pub fn authority(&self) -> Option<&str> {
        self.authority.as_deref()
    }

    /// Returns all requests that the registry has received so far.
    #[must_use]
    pub fn asked(&self) -> Vec<RegistryRequest> {
        self.served.asked.lock().clone()
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

/// Returns a loopback address that refuses connections as long as the returned socket lives.
///
/// # Panics
/// If no port can be bound.
#[must_use]
pub fn closed_port() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().expect("failed to open a socket");
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).expect("failed to bind a port");
    let address = socket.local_addr().expect("the socket is bound");
    (socket, address)
}

async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, served: Arc<Served>) {
    let answers = service_fn(|request| {
        let served = Arc::clone(&served);
        async move { Ok::<_, !>(served.answer(request).await) }
    });
    // Ignore connection errors, because the injected faults break connections on purpose.
    let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), answers).await;
}

impl Served {
    async fn answer(&self, request: Request<Incoming>) -> HttpResponse {
        let text = |name| request.headers().get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
        let path = request.uri().path_and_query().map_or_else(String::new, ToString::to_string);
        let from = text(header::RANGE).and_then(|range| range.strip_circumfix("bytes=", '-')?.parse().ok());
        let (host, authorization) = (text(header::HOST).unwrap_or_default(), text(header::AUTHORIZATION));
        let accept = text(header::ACCEPT);
        let body = request.into_body().collect().await.map(|body| body.to_bytes()).unwrap_or_default();
        let body = String::from_utf8_lossy(&body).into_owned();
        let asked = {
            let mut all = self.asked.lock();
            let before = all.iter().filter(|asked| asked.path == path).count();
            let asked = RegistryRequest { path, host, authorization, accept, from, body, before };
            all.push(asked.clone());
            asked
        };
        match (self.rule)(&asked) {
            Reply::Served => self.part(&asked, None),
            Reply::Cut(after) => self.part(&asked, Some(after)),
            Reply::Silent => std::future::pending().await,
            Reply::Endless => {
                let bytes = stream::repeat_with(|| Ok(Frame::data(Bytes::from_static(&[b' '; 1 << 16]))));
                Response::new(BodyExt::boxed(StreamBody::new(bytes)))
            }
            Reply::Slow => {
                let bytes = stream::unfold((), |()| async {
                    tokio::time::sleep(FLUSH).await;
                    Some((Ok(Frame::data(Bytes::from_static(b" "))), ()))
                });
                Response::new(BodyExt::boxed(StreamBody::new(bytes)))
            }
            Reply::With { status, headers, body } => {
                let answer = Response::builder().status(status);
                let answer = headers.into_iter().fold(answer, |answer, (name, value)| answer.header(name, value));
                answer.body(whole(body)).expect("invalid status or header in a test's reply")
            }
        }
    }

    /// Serves `/v2/NAME/manifests/TAG`, `/v2/NAME/manifests/DIGEST` or `/v2/NAME/blobs/DIGEST`.
    fn part(&self, asked: &RegistryRequest, cut: Option<usize>) -> HttpResponse {
        let path = asked.path.split('?').next().unwrap_or_default();
        let name = path.rsplit('/').next().unwrap_or_default();
        let path = match name.split_once(':') {
            Some((algorithm, digits)) => format!("blobs/{algorithm}/{digits}"),
            None => "index.json".to_owned(),
        };
        let Ok(bytes) = std::fs::read(self.layout.join(path)) else {
            return Response::builder().status(404).body(whole(Vec::new())).expect("valid response");
        };
        let from = asked.from.filter(|from| *from < bytes.len()).unwrap_or_default();
        let range = format!("bytes {from}-{}/{}", bytes.len() - 1, bytes.len());
        let mut answer = Response::builder().header(header::CONTENT_LENGTH, bytes.len() - from);
        if from > 0 {
            answer = answer.status(206).header(header::CONTENT_RANGE, range);
        }
        let body = match cut {
            None => whole(bytes[from..].to_vec()),
            Some(after) => {
                let begin = Bytes::copy_from_slice(&bytes[from..bytes.len().min(from + after)]);
                let end = stream::once(async {
                    tokio::time::sleep(FLUSH).await;
                    Err(io::ErrorKind::ConnectionReset.into())
                });
                BodyExt::boxed(StreamBody::new(stream::iter([Ok(Frame::data(begin))]).chain(end)))
            }
        };
        answer.body(body).expect("valid response")
    }
}

fn whole(bytes: Vec<u8>) -> BoxBody<Bytes, io::Error> {
    Full::new(Bytes::from(bytes)).map_err(|never| match never {}).boxed()
}
