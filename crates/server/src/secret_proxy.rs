//! The proxy that adds secrets to the requests of guests (decision 64).
//!
//! | port | handling |
//! |---|---|
//! | 443 | TLS ends here, for the name in the handshake. Each request must have that host, and goes there over verified TLS |
//! | 80 | each request goes to the host that it names |
//! | others | a tunnel to the name that the guest has resolved; nothing is added |
//!
//! The proxy resolves names itself, so a guest cannot choose the address that a secret is sent to.

use std::io;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use ::node::guest_network::GuestStream;
use axum::body::Body;
use axum::http::uri::Authority;
use axum::http::{HeaderName, HeaderValue, Method, Request, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use coordinator::Services;
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioIo, TokioTimer};
use tenants::secrets::ProxiedGuest;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::server::Acceptor;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tokio_rustls::{LazyConfigAcceptor, TlsConnector};
use tokio_util::io::InspectReader;

use super::accept::serve_guests;
use super::upgrade::{Stream, relay_upgrade};

/// Maximum number of connections from each guest. Further ones are closed.
const CONNECTIONS_MAX: usize = 256;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
const BUFFER_BYTES_MAX: usize = 128 << 10;
const HTTP: u16 = 80;
const HTTPS: u16 = 443;

static UPSTREAM_TLS: LazyLock<TlsConnector> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let builder = ClientConfig::builder_with_provider(identity::certificate::provider()).with_safe_default_protocol_versions();
    Arc::new(builder.expect("ring supports TLS 1.2 and 1.3").with_root_certificates(roots).with_no_client_auth()).into()
});

/// The state of one connection from a guest.
struct Session {
    guest: ProxiedGuest,
    /// The name in the TLS handshake; `None` without TLS.
    server_name: Option<String>,
    /// The last host, and the connection to it.
    upstream: Mutex<Option<(String, SendRequest<Incoming>)>>,
}

/// Starts serving, if the node is in a cluster and has a gateway. Must be called within a Tokio runtime.
pub(crate) fn start(services: &Arc<Services>) {
    let Some(connections) = services.secrets.intercept() else { return };
    let services = Arc::clone(services);
    serve_guests(connections, CONNECTIONS_MAX, move |accepted, entry| {
        let id = accepted.guest;
        let Some(guest) = services.secrets.proxied_guest(id) else { return };
        tokio::spawn(async move {
            let served = connection(accepted, entry, guest).await;
            served.unwrap_or_else(|error| tracing::debug!(guest = ?id, %error, "an intercepted connection failed"));
        });
    });
}

async fn connection(accepted: GuestStream, entry: Arc<()>, guest: ProxiedGuest) -> io::Result<()> {
    let GuestStream { destination: target, stream, .. } = accepted;
    // The stream keeps the entry, because it outlives this function after an HTTP upgrade.
    let mut stream = InspectReader::new(stream, move |_| {
        let _held = &entry;
    });
    let (stream, server_name): (Box<dyn Stream>, _) = match target.port() {
        HTTP => (Box::new(stream), None),
        HTTPS => {
            let hello = timeout(HANDSHAKE_TIMEOUT, LazyConfigAcceptor::new(Acceptor::default(), stream)).await??;
            let name = hello.client_hello().server_name().map(normalized).or_else(|| guest.name_of(*target.ip()));
            let (name, (tenant, key)) = name.zip(guest.authority()).ok_or(io::ErrorKind::NotFound)?;
            let config = identity::interception::server(tenant, key.expose(), &name).map_err(io::Error::other)?;
            (Box::new(timeout(HANDSHAKE_TIMEOUT, hello.into_stream(Arc::new(config))).await??), Some(name))
        }
        port => {
            let mut upstream = guest.connect(&guest.name_of(*target.ip()).ok_or(io::ErrorKind::NotFound)?, port).await?;
            return tokio::io::copy_bidirectional(&mut stream, &mut upstream).await.map(drop);
        }
    };
    let session = Arc::new(Session { guest, server_name, upstream: Mutex::default() });
    let handler = service_fn(move |request| {
        let session = Arc::clone(&session);
        async move {
            let refusal =
                |(status, why): (StatusCode, String)| (status, format!("farfork's proxy for secrets: {why}\n")).into_response();
            Ok::<_, !>(session.handle(request).await.unwrap_or_else(refusal))
        }
    });
    let mut http = hyper::server::conn::http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(BUFFER_BYTES_MAX).preserve_header_case(true);
    http.serve_connection(TokioIo::new(stream), handler).with_upgrades().await.map_err(io::Error::other)
}

impl Session {
    async fn handle(&self, mut request: Request<Incoming>) -> Result<Response, (StatusCode, String)> {
        let named = request.headers().get(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
        let host = named.map(|named| normalized(named.host())).ok_or((StatusCode::BAD_REQUEST, "no Host header".to_owned()))?;
        // A server that hosts many sites would pass the secret to the one that the header names.
        if self.server_name.as_ref().is_some_and(|name| *name != host) {
            return Err((
                StatusCode::MISDIRECTED_REQUEST,
                "the Host header differs from the name in the TLS handshake".to_owned(),
            ));
        }
        // TRACE returns the request's headers, and CONNECT reaches other hosts.
        if ["TRACE", "TRACK", Method::CONNECT.as_str()]
            .iter()
            .any(|method| request.method().as_str().eq_ignore_ascii_case(method))
        {
            return Err((StatusCode::METHOD_NOT_ALLOWED, format!("{} is not allowed", request.method())));
        }
        let failed = |why: &dyn std::fmt::Display| (StatusCode::BAD_GATEWAY, format!("{host}: {why}"));
        // An absolute URL, or a second Host header, could name another site too.
        *request.uri_mut() = request.uri().path_and_query().cloned().map_or_else(Uri::default, Uri::from);
        request.headers_mut().insert(header::HOST, HeaderValue::try_from(&host).map_err(|error| failed(&error))?);
        for (name, value) in self.guest.headers(&host, self.server_name.is_some()).map_err(|why| failed(&why))? {
            let mut value = HeaderValue::try_from(value.expose().as_bytes()).map_err(|error| failed(&error))?;
            value.set_sensitive(true);
            request.headers_mut().insert(HeaderName::try_from(name).map_err(|error| failed(&error))?, value);
        }
        let upgrade = request.extensions_mut().remove::<OnUpgrade>();
        let mut response = self.send(&host, request).await.map_err(|error| failed(&error))?;
        relay_upgrade(upgrade, &mut response);
        Ok(response.map(Body::new))
    }

    async fn send(&self, host: &str, request: Request<Incoming>) -> io::Result<hyper::Response<Incoming>> {
        // The guest's rules may have changed since the connection was opened.
        self.guest.check_rules(host)?;
        let mut upstream = self.upstream.lock().await;
        if let Some((last, sender)) = &mut *upstream
            && last == host
            && sender.ready().await.is_ok()
        {
            return sender.send_request(request).await.map_err(io::Error::other);
        }
        let stream: Box<dyn Stream> = if self.server_name.is_some() {
            let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
            Box::new(timeout(CONNECT_TIMEOUT, UPSTREAM_TLS.connect(name, self.guest.connect(host, HTTPS).await?)).await??)
        } else {
            Box::new(self.guest.connect(host, HTTP).await?)
        };
        let sender = api::http1::connect(stream).await.map_err(io::Error::other)?;
        upstream.insert((host.to_owned(), sender)).1.send_request(request).await.map_err(io::Error::other)
    }
}

fn normalized(host: &str) -> String {
    host.trim_end_matches('.').to_ascii_lowercase()
}
