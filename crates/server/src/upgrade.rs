//! Relaying of connections after an HTTP upgrade.

use std::pin::Pin;

pub(crate) use ::node::peers::Stream;
use hyper::body::Incoming;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_io_timeout::TimeoutWriter;

/// The type of a client connection that is passed to hyper, and that hyper hands back after an upgrade.
pub(crate) type Served = TokioIo<Pin<Box<TimeoutWriter<Box<dyn Stream>>>>>;

/// If an upstream response grants the client's upgrade, relays bytes between the two from then on.
pub(crate) fn relay_upgrade(client: Option<OnUpgrade>, response: &mut Response<Incoming>) {
    let Some(client) = client.filter(|_| response.status() == StatusCode::SWITCHING_PROTOCOLS) else { return };
    let upstream = hyper::upgrade::on(response);
    tokio::spawn(async move {
        let (Ok(client), Ok(upstream)) = tokio::join!(client, upstream) else { return };
        relay(client, TokioIo::new(upstream)).await;
    });
}

/// Copies bytes in both directions until both sides have closed or one fails. The client's write timeout no longer applies.
pub(crate) async fn relay(client: Upgraded, mut guest: impl AsyncRead + AsyncWrite + Unpin) {
    let relayed = match client.downcast::<Served>() {
        Ok(parts) => {
            let mut client = parts.io.into_inner();
            client.as_mut().set_timeout_pinned(None);
            match guest.write_all(&parts.read_buf).await {
                Ok(()) => tokio::io::copy_bidirectional(&mut client, &mut guest).await.map(drop),
                Err(error) => Err(error),
            }
        }
        // The connection is not of type `Served`, so it comes from another node and has no write timeout to remove.
        Err(client) => tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut guest).await.map(drop),
    };
    if let Err(error) = relayed {
        tracing::debug!(%error, "connection to a guest failed");
    }
}
