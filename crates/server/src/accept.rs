//! Accepts connections.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use ::node::guest_network::{GuestId, GuestStream};
use tokio::sync::mpsc;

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
    mut connections: mpsc::Receiver<GuestStream>,
    most: usize,
    serve: impl Fn(GuestStream, Arc<()>) + Send + 'static,
) {
    tokio::spawn(async move {
        let mut open: HashMap<GuestId, Weak<()>> = HashMap::new();
        while let Some(connection) = connections.recv().await {
            open.retain(|_, entry| entry.strong_count() > 0);
            let entry = open.get(&connection.guest).and_then(Weak::upgrade).unwrap_or_default();
            if Arc::strong_count(&entry) <= most {
                open.insert(connection.guest, Arc::downgrade(&entry));
                serve(connection, entry);
            }
        }
    });
}
