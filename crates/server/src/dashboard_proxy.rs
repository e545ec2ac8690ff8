//! The loopback listener of `farfork dashboard`, which passes a browser's requests to a node with the user's credentials.
//!
//! The browser gets no token. Instead, a connection must come from a process of the same user, and a request to the API from the
//! dashboard's own page.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use api::client::Client;
use api::wire::ErrorAnswer;
use axum::Json;
use axum::body::Body;
use axum::http::uri::Authority;
use axum::http::{Method, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;

use super::browser;
use super::upgrade::relay_upgrade;

const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Serves the dashboard of the client's node.
///
/// # Errors
/// Returns only if the listener fails.
pub async fn serve(listener: TcpListener, client: Client) -> io::Result<Infallible> {
    let own = listener.local_addr()?;
    loop {
        let (stream, from) = listener.accept().await?;
        let (client, is_allowed) = (client.clone(), is_same_user(from, own));
        stream.set_nodelay(true).unwrap_or_default();
        let handler = service_fn(move |request| {
            let client = client.clone();
            async move { Ok::<_, Infallible>(handle(&client, is_allowed, request).await) }
        });
        let mut http = hyper::server::conn::http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
        tokio::spawn(http.serve_connection(TokioIo::new(stream), handler).with_upgrades());
    }
}

async fn handle(client: &Client, is_same_user: bool, mut request: Request<Incoming>) -> Response {
    // A page that has made its own name resolve to this address would count as the same origin.
    let host = request.headers().get(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let is_local = host.is_some_and(|host| ["127.0.0.1", "localhost"].contains(&host.host()));
    let path = request.uri().path();
    let is_file = request.method() == Method::GET && (path == "/" || path.starts_with("/dashboard"));
    if !is_same_user {
        return (StatusCode::FORBIDDEN, "only the user who runs `farfork dashboard` may use it\n").into_response();
    }
    if !is_local || !is_file && !browser::is_from_own_page(request.headers()) {
        return (StatusCode::FORBIDDEN, "only the dashboard's own page may use this address\n").into_response();
    }
    for name in ["origin", "sec-fetch-site", "cookie"] {
        request.headers_mut().remove(name);
    }
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    match client.relay(request).await {
        Ok(mut response) => {
            relay_upgrade(upgrade, &mut response);
            response.map(Body::new)
        }
        Err(error) => (StatusCode::BAD_GATEWAY, Json(ErrorAnswer { error: error.body() })).into_response(),
    }
}

/// Returns whether the other end of a loopback connection belongs to this process's user.
fn is_same_user(from: SocketAddr, own: SocketAddr) -> bool {
    let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
    let mut sockets = [procfs::net::tcp, procfs::net::tcp6].into_iter().flat_map(|table| table().unwrap_or_default());
    // A socket that its process has closed has no inode, and is listed as root's.
    sockets.any(|socket| {
        (canonical(socket.local_address), canonical(socket.remote_address)) == (from, own)
            && socket.inode != 0
            && socket.uid == rustix::process::geteuid().as_raw()
    })
}
