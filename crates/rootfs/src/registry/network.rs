//! Connections to registries: TLS with the CA certificates of the system and of container tools, through a proxy if one is set.
//! Plain HTTP is allowed only for loopback addresses.

use std::error::Error;
use std::fmt::{self, Display};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{io, iter};

use http_body_util::Full;
use hyper::Uri;
use hyper::body::Bytes;
use hyper::client::conn::http1::SendRequest;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{self, ClientConfig};
use tower::{Service, ServiceExt};

use super::addresses::is_public;
use super::error::RegistryError;
use super::trust::Trust;

/// Network timeouts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// Timeout for connecting to one address, and for the TLS handshake.
    pub(crate) connect: Duration,
    /// Timeout between two chunks of a response.
    pub(crate) read: Duration,
    /// Initial delay before a retry. It doubles with each attempt.
    pub(crate) retry_delay: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self { connect: Duration::from_secs(10), read: Duration::from_secs(30), retry_delay: Duration::from_millis(500) }
    }
}

/// The scheme, host and port of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    /// Whether the scheme is plain HTTP.
    pub(super) is_plain: bool,
    /// Host name or IP address. An IPv6 address has no brackets.
    pub(super) host: String,
    pub(super) port: u16,
}

impl Origin {
    pub(super) fn of(url: &Uri) -> Option<Self> {
        let is_plain = match url.scheme_str()? {
            "https" => false,
            "http" => true,
            _ => return None,
        };
        let host = url.host()?.trim_start_matches('[').trim_end_matches(']').to_ascii_lowercase();
        Some(Self { is_plain, host, port: url.port_u16().unwrap_or(if is_plain { 80 } else { 443 }) })
    }

    /// Whether the host is `localhost` or a loopback address.
    pub(super) fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.host.parse().is_ok_and(|address: std::net::IpAddr| address.is_loopback())
    }

    /// Whether a redirect from `self` to `to` is allowed. TLS is never downgraded: a plain HTTP target must be on loopback, and
    /// reached from plain HTTP.
    pub(super) fn may_redirect_to(&self, to: &Self) -> bool {
        !to.is_plain || self.is_plain && to.is_loopback()
    }
}

/// Formats as `HOST` or `HOST:PORT`, the form that credentials files use.
impl Display for Origin {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host = if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() };
        let usual = if self.is_plain { 80 } else { 443 };
        if self.port == usual { to.write_str(&host) } else { write!(to, "{host}:{}", self.port) }
    }
}

/// A TCP or TLS stream.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

pub(super) type Sender = SendRequest<Full<Bytes>>;

pub(super) struct Network {
    tls: Arc<ClientConfig>,
    trust: Arc<Trust>,
    proxies: Matcher,
    pub(super) timeouts: Timeouts,
    allows_private: bool,
    allows_plain: bool,
}

impl Network {
    /// Sets up connections. The `*.crt` files in the `certificates` directories are trusted in addition to the system's.
    pub(super) fn new(
        host: &str,
        certificates: &[PathBuf],
        proxies: Matcher,
        timeouts: Timeouts,
    ) -> Result<Self, RegistryError> {
        let trust = Arc::new(Trust::load(host, certificates)?);
        let tls = ClientConfig::builder_with_provider(Arc::new(super::trust::provider()))
            // Some corporate registries support only TLS 1.2.
            .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])
            .expect("ring supports TLS 1.2 and 1.3")
            .dangerous()
            .with_custom_certificate_verifier(trust.clone())
            .with_no_client_auth();
        Ok(Self { tls: Arc::new(tls), trust, proxies, timeouts, allows_private: true, allows_plain: false })
    }

    /// Sets whether connections to addresses that are not public are allowed, as they are by default.
    pub(super) fn allowing_private(self, allows_private: bool) -> Self {
        Self { allows_private, ..self }
    }

    /// Allows plain HTTP to any host.
    pub(super) fn allowing_plain(self) -> Self {
        Self { allows_plain: true, ..self }
    }

    /// Returns the origin of a registry. On loopback, probes whether it uses TLS.
    pub(super) async fn origin(&self, host: &str) -> Result<Origin, RegistryError> {
        let url: Uri = format!("https://{host}/").parse().map_err(|_| unreachable(host, io::ErrorKind::InvalidInput.into()))?;
        let secure = Origin::of(&url).ok_or_else(|| unreachable(host, io::ErrorKind::InvalidInput.into()))?;
        if !secure.is_loopback() {
            return Ok(secure);
        }
        let handshake = match self.tcp(&secure, host).await {
            Ok(stream) => self.start_tls(&secure, host, stream).await,
            Err(error) if url.port().is_some() => return Err(error),
            // No port was given and the HTTPS port failed. Do not give up yet: plain HTTP on port 80 may still work.
            Err(error) => Err(error),
        };
        match handshake {
            Err(RegistryError::Unreachable { .. }) => {
                let port = url.port_u16().unwrap_or(80);
                Ok(Origin { is_plain: true, port, ..secure })
            }
            other => other.map(|_| secure),
        }
    }

    /// Opens a connection. `host` names the server in errors.
    pub(super) async fn connect(&self, to: &Origin, host: &str) -> Result<Sender, RegistryError> {
        let stream = self.tcp(to, host).await?;
        let stream = if to.is_plain { Box::new(stream) } else { self.start_tls(to, host, stream).await? };
        api::http1::connect(stream).await.map_err(|error| unreachable(host, io::Error::other(error)))
    }

    async fn start_tls(&self, to: &Origin, host: &str, stream: TcpStream) -> Result<Box<dyn Stream>, RegistryError> {
        let name = ServerName::try_from(to.host.clone()).map_err(|error| unreachable(host, io::Error::other(error)))?;
        let connecting = TlsConnector::from(Arc::clone(&self.tls)).connect(name, stream);
        let connected =
            timeout(self.timeouts.connect, connecting).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        match connected {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) => match error.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>()) {
                Some(rustls::Error::InvalidCertificate(error)) => Err(self.trust.rejection(host, error)),
                _ => Err(unreachable(host, error)),
            },
        }
    }

    async fn tcp(&self, to: &Origin, host: &str) -> Result<TcpStream, RegistryError> {
        if to.is_plain && !to.is_loopback() && !self.allows_plain {
            return Err(RegistryError::Plain { host: host.to_owned(), to: to.host.clone() });
        }
        let url: Uri = format!("{}://{to}/", if to.is_plain { "http" } else { "https" })
            .parse()
            .map_err(|error| unreachable(host, io::Error::other(error)))?;
        let mut direct = HttpConnector::new();
        direct.enforce_http(false);
        direct.set_nodelay(true);
        direct.set_connect_timeout(Some(self.timeouts.connect));
        let proxy = self.proxies.intercept(&url).filter(|_| !to.is_loopback());
        if !self.allows_private {
            match self.public_addresses(to, host).await {
                // Connect to the addresses that were checked: a second lookup might return others.
                Ok(addresses) if proxy.is_none() => {
                    return self.dial_first(&addresses).await.map_err(|error| unreachable(host, error));
                }
                // Behind a proxy, this host may be unable to resolve names. The proxy then decides what is reachable.
                Ok(_) => {}
                Err(RegistryError::Unreachable { .. }) if proxy.is_some() => {}
                Err(error) => return Err(error),
            }
        }
        let Some(proxy) = proxy else {
            let stream = self.dial(direct, url).await.map_err(|error| unreachable(host, error))?;
            // Check the peer's address, because `localhost` may resolve to another host.
            if to.is_loopback() && !stream.peer_addr().is_ok_and(|peer| peer.ip().is_loopback()) {
                return Err(unreachable(host, io::ErrorKind::AddrNotAvailable.into()));
            }
            return Ok(stream);
        };
        let failed = |what: String| RegistryError::Proxy { host: host.to_owned(), what };
        if proxy.uri().scheme_str() != Some("http") {
            return Err(failed("its URL does not begin with http://".to_owned()));
        }
        let mut tunnel = Tunnel::new(proxy.uri().clone(), direct);
        if let Some(credentials) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(credentials.clone());
        }
        self.dial(tunnel, url).await.map_err(|error| failed(error.to_string()))
    }

    /// Resolves a host, and fails unless all of its addresses are public.
    async fn public_addresses(&self, to: &Origin, host: &str) -> Result<Vec<SocketAddr>, RegistryError> {
        let found = timeout(self.timeouts.read, tokio::net::lookup_host((to.host.as_str(), to.port))).await;
        let found = found.unwrap_or_else(|late| Err(late.into())).map_err(|error| unreachable(host, error));
        match found.map(Vec::from_iter) {
            Ok(addresses) if addresses.iter().all(|address| is_public(address.ip())) => Ok(addresses),
            Ok(_) => Err(RegistryError::Private { host: host.to_owned() }),
            Err(error) => Err(error),
        }
    }

    async fn dial_first(&self, addresses: &[SocketAddr]) -> io::Result<TcpStream> {
        let mut failure = io::Error::from(io::ErrorKind::AddrNotAvailable);
        for address in addresses {
            match timeout(self.timeouts.connect, TcpStream::connect(address)).await.unwrap_or_else(|late| Err(late.into())) {
                Ok(stream) => return stream.set_nodelay(true).map(|()| stream),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Opens a TCP connection with `connector`. The timeout also covers name resolution and a proxy's response.
    async fn dial<C>(&self, connector: C, url: Uri) -> io::Result<TcpStream>
    where
        C: Service<Uri, Response = TokioIo<TcpStream>, Error: Error + 'static>,
    {
        let connected = timeout(self.timeouts.connect + self.timeouts.read, connector.oneshot(url)).await?;
        connected.map(TokioIo::into_inner).map_err(|error| {
            let causes = iter::successors(Some(&error as &dyn Error), |error| (*error).source());
            io::Error::other(causes.map(ToString::to_string).collect::<Vec<_>>().join(": "))
        })
    }
}

fn unreachable(host: &str, source: io::Error) -> RegistryError {
    RegistryError::Unreachable { host: host.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    fn origin(url: &str) -> Option<Origin> {
        Origin::of(&url.parse().unwrap())
    }

    #[test]
    fn redirect_never_downgrades_tls() {
        for (from, to, may) in [
            ("https://a.example", "https://b.example", true),
            ("https://a.example", "http://a.example", false),
            ("https://a.example", "http://127.0.0.1:5000", false),
            ("http://127.0.0.1:5000", "http://127.0.0.2", true),
            ("http://127.0.0.1:5000", "http://[::1]:80", true),
            ("http://127.0.0.1:5000", "http://a.example", false),
            ("http://127.0.0.1:5000", "http://192.0.2.1", false),
            ("http://localhost", "https://a.example", true),
        ] {
            assert_eq!(origin(from).unwrap().may_redirect_to(&origin(to).unwrap()), may, "{from} to {to}");
        }
        assert_eq!(origin("ftp://a.example/"), None);
        assert_eq!(origin("/path"), None);
        assert_eq!(origin("https://A.example:443/x"), origin("https://a.example"));
    }
    /// A proxy that accepts one connection, echoes the tunnelled data, and returns the CONNECT request.
    async fn proxy(listener: TcpListener, status: &str) -> String {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            request.push(stream.read_u8().await.unwrap());
        }
        stream.write_all(format!("HTTP/1.1 {status}\r\n\r\n").as_bytes()).await.unwrap();
        let mut through = [0; 4];
        if stream.read_exact(&mut through).await.is_ok() {
            stream.write_all(&through).await.unwrap();
        }
        String::from_utf8(request).unwrap()
    }

    /// Connects only to the test's own proxy. The registry's name is never resolved.
    #[tokio::test]
    async fn proxy_tunnels_to_the_registry_or_reports_its_refusal() {
        for (status, refusal) in [("200 OK", None), ("407 Who", Some("proxy authorization required"))] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let proxies =
                Matcher::builder().https(format!("http://user:hunter2@{}", listener.local_addr().unwrap())).build_lossy();
            let network = Network::new("registry.example", &[], proxies, Timeouts::default()).unwrap();
            let through = async {
                let mut stream = network.tcp(&origin("https://registry.example").unwrap(), "registry.example").await?;
                stream.write_all(b"ping").await.unwrap();
                let mut back = [0; 4];
                stream.read_exact(&mut back).await.unwrap();
                Ok::<_, RegistryError>(back)
            };
            let (request, back) = tokio::join!(proxy(listener, status), through);
            assert!(request.starts_with("CONNECT registry.example:443 HTTP/1.1\r\n"), "{request}");
            assert!(request.to_lowercase().contains("proxy-authorization: basic dxnlcjpodw50zxiy"), "{request}");
            match (back, refusal) {
                (Ok(back), None) => assert_eq!(&back, b"ping"),
                (Err(error), Some(refusal)) => {
                    assert!(error.to_string().contains(refusal) && !format!("{error:?}").contains("hunter2"), "{error}");
                }
                (other, _) => panic!("{status}: {other:?}"),
            }
        }
    }
}
