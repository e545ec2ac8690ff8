//! Requests to join a cluster. The joining node has no trusted certificate yet, and knows only the fingerprint of the cluster's
//! certificate authority (CA). It presents a self-signed certificate, which proves that it has the key.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use identity::authority::ByAuthority;
use identity::verify::{AnyServer, Check, Verifier};
use identity::{Fingerprint, Identity};

use crate::client::{self, LinkError};
use crate::endpoint::{self, StartError, Tuning};

/// ALPN protocol name for requests to join a cluster.
pub const ALPN_JOIN: &[u8] = b"farfork-join/1";
/// Maximum size of a request or response.
pub const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// Sends a request to the node at `address`, if that node's cluster CA has this fingerprint.
///
/// # Errors
/// [`LinkError`] if the request fails. After [`LinkError::Unreachable`] or [`LinkError::NotTrusted`], the node has not received
/// the request. No other node receives it in any case.
pub async fn ask(
    identity: &Identity,
    address: SocketAddr,
    authority: Fingerprint,
    request: Bytes,
    timeout: Duration,
) -> Result<Bytes, LinkError> {
    // The request contains the join secret, so only a voter may receive it.
    send(ByAuthority { authority, voters_only: true, checks_validity: true }, identity, address, request, timeout).await
}

/// Like [`ask`], but also accepts a certificate that is expired or not yet valid by this host's clock. Use it only for requests
/// that contain no secret.
///
/// # Errors
/// See [`ask`].
pub async fn ask_ignoring_expiry(
    identity: &Identity,
    address: SocketAddr,
    authority: Fingerprint,
    request: Bytes,
    timeout: Duration,
) -> Result<Bytes, LinkError> {
    send(ByAuthority { authority, voters_only: true, checks_validity: false }, identity, address, request, timeout).await
}

/// Like [`ask`], for a node of any cluster or of none. The request must contain no secret, and the caller must authenticate the
/// response.
///
/// # Errors
/// [`LinkError`] if the request fails.
pub async fn ask_unverified(
    identity: &Identity,
    address: SocketAddr,
    request: Bytes,
    timeout: Duration,
) -> Result<Bytes, LinkError> {
    send(AnyServer, identity, address, request, timeout).await
}

async fn send(
    verifier: impl Check + 'static,
    identity: &Identity,
    address: SocketAddr,
    request: Bytes,
    timeout: Duration,
) -> Result<Bytes, LinkError> {
    let unreachable = |error: StartError| LinkError::Unreachable { address, why: error.to_string() };
    let tuning = Tuning::default();
    let endpoint = endpoint::client(&tuning, address.is_ipv6()).map_err(unreachable)?;
    let config = endpoint::client_config_with(identity, Verifier::new(verifier), ALPN_JOIN, &tuning).map_err(unreachable)?;
    let deadline = tokio::time::Instant::now() + timeout;
    let connecting = endpoint.connect_with(config, address, "farfork");
    let connecting = connecting.map_err(|error| LinkError::Unreachable { address, why: error.to_string() })?;
    let connection = match tokio::time::timeout_at(deadline, connecting).await {
        Ok(connected) => connected.map_err(|error| client::lost(address, &error))?,
        Err(_) => return Err(LinkError::Unreachable { address, why: format!("connection timed out after {timeout:?}") }),
    };
    let answered = tokio::time::timeout_at(deadline, client::message(&connection, request, MESSAGE_BYTES_MAX)).await;
    connection.close(client::CLOSE_DONE, b"done");
    match answered {
        // Report a timeout rather than an unreachable node, because the node may already have received the request.
        Err(_) | Ok(Err(LinkError::Unreachable { .. })) => Err(LinkError::TimedOut { timeout }),
        Ok(answer) => answer,
    }
}
