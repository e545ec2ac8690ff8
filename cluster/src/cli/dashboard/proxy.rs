//! The loopback listener of `farfork dashboard`, which passes a browser's requests to a node with the user's credentials.
//!
//! The browser gets no token. Instead, a connection must come from a process of the same user, and a request to the API from the
//! dashboard's own page.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use api::browser;
use api::client::Client;
use api::wire::ErrorAnswer;
use http_body_util::{Either, Full};
use hyper::body::{Bytes, Incoming};
use hyper::http::uri::Authority;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, StatusCode, header};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;

const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

type Response = hyper::Response<Either<Incoming, Full<Bytes>>>;

/// Serves the dashboard of the client's node.
///
/// Returns only if the listener fails.
pub(super) async fn serve(listener: TcpListener, client: Client) -> io::Result<!> {
    let own = listener.local_addr()?;
    loop {
        let (stream, from) = listener.accept().await?;
        let (client, is_allowed) = (client.clone(), is_same_user(from, own));
        stream.set_nodelay(true).unwrap_or_default();
        let handler = service_fn(move |request| {
            let client = client.clone();
            async move { Ok::<_, !>(handle(&client, is_allowed, request).await) }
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
        return own_response(
            StatusCode::FORBIDDEN,
            "text/plain; charset=utf-8",
            "only the user who runs `farfork dashboard` may use it\n".into(),
        );
    }
    if !is_local || !is_file && !browser::is_from_own_page(request.headers()) {
        return own_response(
            StatusCode::FORBIDDEN,
            "text/plain; charset=utf-8",
            "only the dashboard's own page may use this address\n".into(),
        );
    }
    for name in ["origin", "sec-fetch-site", "cookie"] {
        request.headers_mut().remove(name);
    }
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    match client.relay(request).await {
        Ok(mut response) => {
            if let Some(browser) = upgrade.filter(|_| response.status() == StatusCode::SWITCHING_PROTOCOLS) {
                tokio::spawn(relay(browser, hyper::upgrade::on(&mut response)));
            }
            response.map(Either::Left)
        }
        Err(error) => {
            let body = serde_json::to_vec(&ErrorAnswer { error: error.body() }).expect("an error serializes to JSON");
            own_response(StatusCode::BAD_GATEWAY, "application/json", body.into())
        }
    }
}

fn own_response(status: StatusCode, content_type: &'static str, body: Bytes) -> Response {
    let response = hyper::Response::builder().status(status).header(header::CONTENT_TYPE, content_type);
    response.body(Either::Right(Full::new(body))).expect("the status and the header are valid")
}

/// Copies bytes in both directions until both sides have closed or one fails.
async fn relay(browser: OnUpgrade, node: OnUpgrade) {
    let (Ok(browser), Ok(node)) = tokio::join!(browser, node) else { return };
    // The page reports a broken connection itself.
    tokio::io::copy_bidirectional(&mut TokioIo::new(browser), &mut TokioIo::new(node)).await.unwrap_or_default();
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
