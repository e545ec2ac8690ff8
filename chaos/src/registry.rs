//! A registry of container images on the loopback, which fails on purpose. It serves an OCI layout: each tag is its index.

use std::convert::Infallible;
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
use tokio_rustls::rustls::crypto::ring::default_provider;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;

/// So long what was sent has time to leave, before the connection breaks.
const FLUSH: Duration = Duration::from_millis(50);

/// A request, as the registry saw it.
#[derive(Clone, Debug)]
pub struct Asked {
    /// The path and the query.
    pub path: String,
    /// Whom it was sent to.
    pub host: String,
    /// Who asks.
    pub authorization: Option<String>,
    /// What types of answers are understood.
    pub accept: Option<String>,
    /// The first byte that is wanted.
    pub from: Option<usize>,
    /// What was sent along.
    pub body: String,
    /// How often this path was asked for before.
    pub before: usize,
}

/// What the registry does with a request.
#[derive(Clone, Debug)]
pub enum Reply {
    /// It answers what the layout has.
    Served,
    /// It does so, and breaks off after so many bytes.
    Cut(usize),
    /// It takes the request and says nothing.
    Silent,
    /// It says something, and goes on without an end.
    Endless,
    /// The same, a byte now and then.
    Slow,
    /// It answers with this.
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
    /// An answer without a body.
    #[must_use]
    pub fn status(status: u16, headers: &[(&'static str, &str)]) -> Self {
        let headers = headers.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
        Self::With { status, headers, body: Vec::new() }
    }

    /// An answer of a success.
    #[must_use]
    pub fn body(body: impl Into<Vec<u8>>) -> Self {
        Self::With { status: 200, headers: Vec::new(), body: body.into() }
    }
}

/// The self-signed certificate that a registry presents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SelfSigned {
    /// A server certificate for its address.
    Server,
    /// The same with `CA:TRUE`, as `openssl req -x509` makes it.
    Authority,
    /// One with `CA:TRUE` that has expired.
    Expired,
    /// One with `CA:TRUE` for another name.
    OtherName,
}

type Rule = Box<dyn Fn(&Asked) -> Reply + Send + Sync>;
type Answer = Response<BoxBody<Bytes, io::Error>>;

struct Served {
    layout: PathBuf,
    rule: Rule,
    asked: Mutex<Vec<Asked>>,
}

/// A registry that runs until it is dropped.
pub struct Registry {
    address: SocketAddr,
    authority: Option<String>,
    served: Arc<Served>,
    runtime: Option<Runtime>,
}

impl Registry {
    /// Serves a layout; `rule` says what becomes of each request.
    ///
    /// # Panics
    /// If there is no port or thread for it.
    #[must_use]
    pub fn start(layout: &Path, rule: impl Fn(&Asked) -> Reply + Send + Sync + 'static) -> Self {
        Self::start_as(layout, Box::new(rule), None)
    }

    /// The same over TLS, with a new self-signed certificate.
    ///
    /// # Panics
    /// As [`Registry::start`].
    #[must_use]
    pub fn start_with_tls(layout: &Path, kind: SelfSigned, rule: impl Fn(&Asked) -> Reply + Send + Sync + 'static) -> Self {
        let key = KeyPair::generate().expect("a key");
        let name = if kind == SelfSigned::OtherName { "other.example".to_owned() } else { Ipv4Addr::LOCALHOST.to_string() };
        let mut about = CertificateParams::new(vec![name]).expect("a valid name");
        if kind != SelfSigned::Server {
            about.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        if kind == SelfSigned::Expired {
            about.not_after = date_time_ymd(2001, 1, 1);
        }
        let certificate = about.self_signed(&key).expect("a certificate");
        let tls = ServerConfig::builder_with_provider(Arc::new(default_provider())).with_safe_default_protocol_versions();
        let shown = PrivateKeyDer::try_from(key.serialize_der()).expect("a key");
        let tls = tls.expect("versions").with_no_client_auth().with_single_cert(vec![certificate.der().clone()], shown);
        Self::start_as(layout, Box::new(rule), Some((tls.expect("its own key"), certificate.pem())))
    }

    fn start_as(layout: &Path, rule: Rule, tls: Option<(ServerConfig, String)>) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a thread");
        let listener = runtime.block_on(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).expect("a port");
        let address = listener.local_addr().expect("its address");
        let served = Arc::new(Served { layout: layout.to_owned(), rule, asked: Mutex::default() });
        let (tls, authority) = tls.map(|(tls, pem)| (TlsAcceptor::from(Arc::new(tls)), pem)).unzip();
        let of = Arc::clone(&served);
        runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (served, tls) = (Arc::clone(&of), tls.clone());
                tokio::spawn(async move {
                    match tls {
                        None => serve(stream, served).await,
                        // Who does not trust it is gone again.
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

    /// Where it listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Its certificate, in PEM.
    #[must_use]
    pub fn authority(&self) -> Option<&str> {
        self.authority.as_deref()
    }

    /// All requests so far.
    #[must_use]
    pub fn asked(&self) -> Vec<Asked> {
        self.served.asked.lock().clone()
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

/// An address on the loopback that refuses connections, as long as the socket is there.
///
/// # Panics
/// If there is no port for it.
#[must_use]
pub fn nobody() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).expect("a port");
    let address = socket.local_addr().expect("its address");
    (socket, address)
}

async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, served: Arc<Served>) {
    let answers = service_fn(|request| {
        let served = Arc::clone(&served);
        async move { Ok::<_, Infallible>(served.answer(request).await) }
    });
    // A connection that breaks is what is wanted.
    let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), answers).await;
}

impl Served {
    async fn answer(&self, request: Request<Incoming>) -> Answer {
        let text = |name| request.headers().get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
        let path = request.uri().path_and_query().map_or_else(String::new, ToString::to_string);
        let from = text(header::RANGE).and_then(|range| range.strip_prefix("bytes=")?.strip_suffix('-')?.parse().ok());
        let (host, authorization) = (text(header::HOST).unwrap_or_default(), text(header::AUTHORIZATION));
        let accept = text(header::ACCEPT);
        let body = request.into_body().collect().await.map(|body| body.to_bytes()).unwrap_or_default();
        let body = String::from_utf8_lossy(&body).into_owned();
        let asked = {
            let mut all = self.asked.lock();
            let before = all.iter().filter(|asked| asked.path == path).count();
            let asked = Asked { path, host, authorization, accept, from, body, before };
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
                answer.body(whole(body)).expect("headers of a test")
            }
        }
    }

    /// `/v2/NAME/manifests/TAG`, `/v2/NAME/manifests/DIGEST` or `/v2/NAME/blobs/DIGEST`.
    fn part(&self, asked: &Asked, cut: Option<usize>) -> Answer {
        let path = asked.path.split('?').next().unwrap_or_default();
        let name = path.rsplit('/').next().unwrap_or_default();
        let path = match name.split_once(':') {
            Some((algorithm, digits)) => format!("blobs/{algorithm}/{digits}"),
            None => "index.json".to_owned(),
        };
        let Ok(bytes) = std::fs::read(self.layout.join(path)) else {
            return Response::builder().status(404).body(whole(Vec::new())).expect("a plain answer");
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
        answer.body(body).expect("a plain answer")
    }
}

fn whole(bytes: Vec<u8>) -> BoxBody<Bytes, io::Error> {
    Full::new(Bytes::from(bytes)).map_err(|never| match never {}).boxed()
}
