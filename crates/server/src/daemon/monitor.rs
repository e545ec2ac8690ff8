//! The listener for probes and metrics, which needs no credentials and changes nothing.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::task::AbortHandle;
use tower::ServiceExt;

use super::error::StartError;
use crate::app::App;

/// Beyond this number the oldest connection is closed, so that idle ones cannot make a probe fail.
const CONNECTIONS_MAX: usize = 256;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
const HEAD_BYTES_MAX: usize = 16 << 10;

/// Serves at `address` until the runtime shuts down.
pub(super) async fn start(address: SocketAddr, app: App) -> Result<(), StartError> {
    let listener =
        TcpListener::bind(address).await.map_err(|source| StartError::Listen { address, flag: "--monitor", source })?;
    let router =
        Router::new().route("/livez", get(live)).route("/readyz", get(ready)).route("/metrics", get(crate::node::metrics));
    tokio::spawn(accept(listener, router.with_state(app)));
    Ok(())
}

async fn accept(listener: TcpListener, router: Router) {
    let mut connections = VecDeque::<AbortHandle>::new();
    loop {
        let (stream, _) = crate::accept::next_connection(|| listener.accept()).await;
        connections.retain(|connection| !connection.is_finished());
        if connections.len() == CONNECTIONS_MAX {
            connections.pop_front().iter().for_each(AbortHandle::abort);
        }
        let router = router.clone();
        let handler = service_fn(move |request: hyper::Request<hyper::body::Incoming>| router.clone().oneshot(request));
        let serving = http1::Builder::new()
            .keep_alive(false)
            .max_buf_size(HEAD_BYTES_MAX)
            .serve_connection(TokioIo::new(stream), handler);
        connections.push_back(tokio::spawn(tokio::time::timeout(CONNECTION_TIMEOUT, serving)).abort_handle());
    }
}

async fn live(State(app): State<App>) -> (StatusCode, String) {
    respond(app.services().nodes.check_live())
}

async fn ready(State(app): State<App>) -> (StatusCode, String) {
    respond(app.services().nodes.check_ready().await)
}

fn respond(check: Result<(), String>) -> (StatusCode, String) {
    match check {
        Ok(()) => (StatusCode::OK, "ok\n".to_owned()),
        Err(cause) => (StatusCode::SERVICE_UNAVAILABLE, format!("{cause}\n")),
    }
}
