//! The client side of an HTTP/1 connection.

use std::error::Error;

use hyper::body::{Body, Incoming};
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

/// Starts a connection on a stream. A task drives it until the sender and the last response are dropped, or until it is upgraded.
/// Relayed headers keep their case, if the server that has received them has recorded it.
///
/// # Errors
/// Fails if the stream does.
pub async fn connect<B>(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> hyper::Result<SendRequest<B>>
where
    B: Body<Data: Send, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
{
    let (sender, connection) = Builder::new().preserve_header_case(true).handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection.with_upgrades());
    Ok(sender)
}

/// Sends one request on a stream, and returns the response once its head has arrived.
///
/// # Errors
/// Fails if the stream is closed early, or if the response is not HTTP.
pub async fn send<B>(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Request<B>,
) -> hyper::Result<Response<Incoming>>
where
    B: Body<Data: Send, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
{
    connect(stream).await?.send_request(request).await
}
