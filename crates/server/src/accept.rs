//! Accepts connections.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};

const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Calls `accept` until it succeeds. The likely cause of a failure is a lack of file descriptors, which passes.
pub(crate) async fn next_connection<T, F: Future<Output = io::Result<T>>>(accept: impl Fn() -> F) -> T {
    loop {
        match accept().await {
            Ok(connection) => return connection,
            Err(error) => tracing::warn!(%error, "cannot accept a connection"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Passes the connections of guests to `serve`, and closes those beyond `most` from one guest. A connection counts until the
/// last argument of `serve` is dropped. Must be called within a Tokio runtime.
pub(crate) fn serve_guests(
    listener: std::net::TcpListener,
    most: usize,
    serve: impl Fn(TcpStream, Ipv4Addr, Arc<()>) + Send + 'static,
) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    tokio::spawn(async move {
        let mut open: HashMap<Ipv4Addr, Weak<()>> = HashMap::new();
        loop {
            let (stream, from) = next_connection(|| listener.accept()).await;
            let IpAddr::V4(guest) = from.ip() else { continue };
            open.retain(|_, entry| entry.strong_count() > 0);
            let entry = open.get(&guest).and_then(Weak::upgrade).unwrap_or_default();
            if Arc::strong_count(&entry) <= most {
                open.insert(guest, Arc::downgrade(&entry));
                serve(stream, guest, entry);
            }
        }
    });
    Ok(())
}
