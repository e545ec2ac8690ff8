//! The operator's HTTP proxy, through which guests' TCP connections reach the internet (decision 108).

use std::io;
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine;
use hyper::body::Incoming;
use hyper::header::{HeaderValue, PROXY_AUTHORIZATION};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, Uri};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;

use crate::upstream;

/// Timeout for the proxy's response to `CONNECT`.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after which a connection for plain HTTP is closed if it has no request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum size of the head of a response to `CONNECT`, and of a forwarded message, in bytes.
const HEAD_BYTES_MAX: usize = 32 << 10;
const HEADERS_MAX: usize = 100;
/// Minimum interval between two warnings, since guests can cause any number of failures.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
const DEFAULT_PORT: u16 = 80;

/// The time of the last warning. A node has one proxy.
static LAST_WARNING: Mutex<Option<Instant>> = Mutex::new(None);

/// An HTTP proxy. Its `Debug` output omits the credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpProxy {
    /// `HOST:PORT`.
    address: Arc<str>,
    /// The value of `Proxy-Authorization`, which is marked as sensitive.
    authorization: Option<HeaderValue>,
    /// Whether the proxy is given names, and so decides which addresses they lead to.
    pub(crate) is_by_name: bool,
}

/// The destination of a tunnel.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub(crate) enum Target {
    Address(SocketAddrV4),
    /// A validated host name, and a port.
    #[display("{_0}:{_1}")]
    Name(String, u16),
}

#[derive(Debug, Error)]
pub(crate) enum ProxyError {
    #[error("cannot use the proxy: {0}")]
    Io(#[from] io::Error),
    #[error("the proxy requires other credentials")]
    Unauthorized,
    #[error("the proxy refuses this destination with status {0}")]
    Forbidden(u16),
    #[error("the proxy cannot reach this destination: status {0}")]
    Failed(u16),
}

impl From<ProxyError> for io::Error {
    fn from(error: ProxyError) -> Self {
        Self::new(io::ErrorKind::ConnectionRefused, error)
    }
}

impl HttpProxy {
    /// Parses `http://[USER:PASSWORD@]HOST[:PORT]`, in which the scheme is optional and the credentials are percent-encoded.
    ///
    /// # Errors
    /// A message that does not repeat the URL, which may contain a password.
    pub fn parse(url: &str, is_by_name: bool) -> Result<Self, String> {
        let invalid = || "write http://[USER:PASSWORD@]HOST[:PORT]".to_owned();
        let url = url.trim();
        let rest = match url.split_once("://") {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => rest,
            Some(_) => return Err("only proxies with the scheme http:// are supported".to_owned()),
            None => url,
        };
        let (credentials, host) = rest.rsplit_once('@').map_or((None, rest), |(credentials, host)| (Some(credentials), host));

        let authority: hyper::http::uri::Authority = host.trim_suffix('/').parse().map_err(|_| invalid())?;
        let port = match authority.port_u16() {
            Some(port @ 1..) => port,
            None if authority.as_str() == authority.host() => DEFAULT_PORT,
            _ => return Err(invalid()),
        };
        if authority.host().is_empty() {
            return Err(invalid());
        }

        let address = format!("{}:{port}", authority.host()).into();
        Ok(Self { address, authorization: credentials.map(basic_authorization), is_by_name })
    }

    /// Opens a tunnel.
    pub(crate) async fn connect(&self, target: &Target) -> Result<TcpStream, ProxyError> {
        let mut request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n").into_bytes();
        if let Some(authorization) = &self.authorization {
            request.extend([b"Proxy-Authorization: ", authorization.as_bytes(), b"\r\n"].concat());
        }
        request.extend(b"\r\n");

        let mut stream = upstream::connect(&*self.address).await?;
        stream.write_all(&request).await?;
        match timeout(RESPONSE_TIMEOUT, read_status(&mut stream)).await.map_err(io::Error::from)?? {
            200..300 => Ok(stream),
            407 => Err(ProxyError::Unauthorized),
            status @ 400..500 => Err(ProxyError::Forbidden(status)),
            status => Err(ProxyError::Failed(status)),
        }
    }

    /// Logs a failure that the operator may have to fix. The guest sees only a refused connection.
    pub(crate) fn warn(&self, target: &Target, error: &ProxyError) {
        let remedy = match (error, target) {
            (ProxyError::Failed(_), _) => return,
            (ProxyError::Forbidden(_), Target::Address(_)) if !self.is_by_name => {
                "if the proxy filters by name, or allows CONNECT only to port 443, start the node with --guest-proxy-by-name"
            }
            (ProxyError::Forbidden(_), _) => "allow the destination in the proxy",
            (ProxyError::Io(_) | ProxyError::Unauthorized, _) => "check --guest-proxy",
        };

        let mut last = LAST_WARNING.lock();
        if last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            *last = Some(Instant::now());
            tracing::warn!(proxy = &*self.address, %target, %error, remedy, "a guest's connection has failed");
        }
    }

    /// Serves a guest's connection to port 80 of `host` without a tunnel: each request goes to the proxy, with an absolute URL.
    pub(crate) async fn forward_requests(self, host: String, guest: UnixStream) {
        let mut http = hyper::server::conn::http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(HEAD_BYTES_MAX);
        http.half_close(true).preserve_header_case(true);

        let serving = http.serve_connection(TokioIo::new(guest), service_fn(|request| self.forward(&host, request)));
        if let Err(error) = serving.await {
            tracing::debug!(host, %error, "forwarding a guest's requests to the proxy failed");
        }
    }

    async fn forward(&self, host: &str, mut request: Request<Incoming>) -> io::Result<Response<Incoming>> {
        // TRACE would return the credentials, and CONNECT would reach other hosts.
        if [Method::TRACE.as_str(), "TRACK", Method::CONNECT.as_str()]
            .iter()
            .any(|method| request.method().as_str().eq_ignore_ascii_case(method))
        {
            return Err(io::ErrorKind::PermissionDenied.into());
        }

        // The host is the one that the policy has allowed, whatever the request names.
        let path = request.uri().path_and_query().map(|path| path.as_str()).filter(|path| path.starts_with('/')).unwrap_or("/");
        *request.uri_mut() = Uri::try_from(format!("http://{host}{path}")).map_err(io::Error::other)?;
        request.headers_mut().insert(hyper::header::HOST, HeaderValue::try_from(host).map_err(io::Error::other)?);
        if let Some(authorization) = &self.authorization {
            request.headers_mut().insert(PROXY_AUTHORIZATION, authorization.clone());
        }

        api::http1::send(upstream::connect(&*self.address).await?, request).await.map_err(io::Error::other)
    }
}

fn basic_authorization(credentials: &str) -> HeaderValue {
    let mut decoded: Vec<u8> = percent_encoding::percent_decode_str(credentials).collect();
    if !credentials.contains(':') {
        decoded.push(b':');
    }

    let encoded = base64::engine::general_purpose::STANDARD.encode(decoded);
    let mut value = HeaderValue::try_from(format!("Basic {encoded}")).expect("Base64 is valid in a header");
    value.set_sensitive(true);
    value
}

/// Reads the head of a response, and returns its status. It reads single bytes, because the data that follows belongs to the tunnel.
async fn read_status(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<u16> {
    let mut head = Vec::new();
    while head.len() < HEAD_BYTES_MAX {
        head.push(stream.read_u8().await?);
        if head.ends_with(b"\n")
            && let Some(status) = status_of(&head)?
        {
            return Ok(status);
        }
    }
    Err(io::Error::new(io::ErrorKind::InvalidData, "its response is too long"))
}

/// Returns the status in the head of a response, or `None` if the head is incomplete.
pub(crate) fn status_of(head: &[u8]) -> io::Result<Option<u16>> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);

    let parsed = response.parse(head).map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "its response is not HTTP"))?;
    Ok(response.code.filter(|_| parsed.is_complete()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_parsed_as_other_clients_do() {
        for (url, address, authorization) in [
            ("http://proxy.test:3128", "proxy.test:3128", None),
            (" HTTP://proxy.test/\n", "proxy.test:80", None),
            ("[2001:db8::1]:8080", "[2001:db8::1]:8080", None),
            ("http://a:p%40s/s@192.0.2.1:1/", "192.0.2.1:1", Some("Basic YTpwQHMvcw==")),
            ("http://a:p@s/s@192.0.2.1:1", "192.0.2.1:1", Some("Basic YTpwQHMvcw==")),
            ("http://token@proxy.test", "proxy.test:80", Some("Basic dG9rZW46")),
        ] {
            let proxy = HttpProxy::parse(url, false).unwrap();
            assert_eq!(&*proxy.address, address);
            assert_eq!(proxy.authorization.as_ref().map(|value| value.to_str().unwrap()), authorization);
            assert!(!format!("{proxy:?}").contains("Basic"));
        }

        for bad in
            ["", "https://a:hunter2@proxy.test", "socks5://proxy.test", "a:hunter2", "proxy.test:99999", ":80", "p.test/x"]
        {
            assert!(!HttpProxy::parse(bad, false).expect_err(bad).contains("hunter2"));
        }
    }

    #[tokio::test]
    async fn data_that_follows_the_response_stays_in_the_tunnel() {
        for response in ["HTTP/1.1 200 Connection established\r\nVia: a\r\n\r\nSSH", "HTTP/1.0 200\n\nSSH"] {
            let mut stream = response.as_bytes();
            assert_eq!(read_status(&mut stream).await.unwrap(), 200);
            assert_eq!(stream, b"SSH");
        }
    }
}
