//! A connection without the checks of [`crate::client`], for tests with misbehaving readers.

use std::net::SocketAddr;
use std::time::Duration;

use crate::endpoint::{self, Tuning};
use crate::wire::ALPN_PAGES;
use identity::Identity;
use identity::trust::Trust;

/// Opens a bare QUIC connection, authenticated as a reader would be, with the given receive window. The caller decides what to
/// send and read. Must be called inside a tokio runtime.
///
/// # Errors
/// The QUIC error if the handshake fails.
///
/// # Panics
/// If no socket can be opened.
pub async fn raw_connection(
    identity: &Identity,
    trust: &Trust,
    address: SocketAddr,
    receive_window_bytes: u32,
) -> Result<(quinn::Endpoint, quinn::Connection), quinn::ConnectionError> {
    let tuning = Tuning { idle_timeout: Duration::from_secs(30), receive_window_bytes, ..Tuning::default() };
    let config = endpoint::client_config(identity, trust, ALPN_PAGES, &tuning).expect("valid client configuration");
    let endpoint = endpoint::client(&tuning, false).expect("failed to open a socket");
    let connection = endpoint.connect_with(config, address, "farfork").expect("valid address").await?;
    Ok((endpoint, connection))
}
