//! Accepts handshakes and serves connections.

use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::HandshakeData;
use quinn::{Connection, Endpoint, Incoming};
use rustls::pki_types::CertificateDer;
use tokio::sync::OwnedSemaphorePermit;
use tracing::{debug, info};
use types::NodeId;
use uuid::Uuid;

use super::admission::Handshake;
use super::{Admits, CLOSE_BUSY, CLOSE_NOT_TRUSTED, CLOSE_SLOW, Handler, Shared, count, stream};
use crate::wire::ALPN_PAGES;
use identity::Certificate;
use identity::clock;
use identity::trust::NotTrusted;

/// Maximum number of open streams on a member's connection. They carry requests of clients, which can stay open for hours.
const MEMBER_STREAMS_MAX: u32 = 2048;

/// The protocol that a connection speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Pages,
    /// A service other than the page protocol, identified by its index in the server's list of services.
    Service(usize),
}

/// Maximum lifetime of a connection from an untrusted node.
const UNTRUSTED_CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Accepts connections until the endpoint is closed.
pub(crate) async fn accept(endpoint: Endpoint, shared: Arc<Shared>) {
    while let Some(incoming) = endpoint.accept().await {
        match shared.admission.handshake(incoming.remote_address_validated()) {
            Handshake::Accept(permit) => {
                tokio::spawn(serve(incoming, permit, Arc::clone(&shared)));
            }
            Handshake::Retry => {
                count(&shared.counters.handshakes_retried);
                // Cannot fail: `retry` fails only for a client whose address is already validated.
                let _ = incoming.retry();
            }
            Handshake::Drop => {
                count(&shared.counters.handshakes_dropped);
                incoming.ignore();
            }
        }
    }
}

/// Serves one connection, from its handshake until it closes.
async fn serve(incoming: Incoming, permit: OwnedSemaphorePermit, shared: Arc<Shared>) {
    let address = incoming.remote_address();
    let handshake = async { incoming.accept()?.await };
    let connection = match tokio::time::timeout(shared.limits.handshake_timeout, handshake).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => {
            count(&shared.counters.handshakes_failed);
            debug!(%address, %error, "handshake failed");
            return;
        }
        Err(_) => {
            count(&shared.counters.handshakes_failed);
            debug!(%address, "handshake timed out");
            return;
        }
    };
    drop(permit);
    let (Some(shown), Some(protocol)) = (peer_certificate(&connection), protocol_of(&connection, &shared)) else {
        // This branch should be unreachable: a completed TLS handshake always has a verified certificate and a protocol.
        connection.close(CLOSE_NOT_TRUSTED, b"no certificate or no protocol");
        return;
    };
    let peer = shown.peer().clone();
    let is_trusted = shared.trust.check(&peer, clock::wall());
    let admits = match protocol {
        Protocol::Service(index) => shared.services[index].admits,
        Protocol::Pages => Admits::Trusted,
    };
    // Cluster-internal services reject nodes outside the cluster, even trusted ones.
    let admitted = match is_trusted {
        Ok(()) if admits == Admits::Members && !shared.trust.is_cluster_member(&peer) => {
            Err(NotTrusted::Unknown { node: peer.node, fingerprint: peer.fingerprint })
        }
        other => other,
    };
    let is_stranger = admits == Admits::Strangers && admitted.is_err();
    if !is_stranger && let Err(refusal) = admitted {
        count(&shared.counters.handshakes_failed);
        debug!(%address, %refusal, "rejected an untrusted peer");
        connection.close(CLOSE_NOT_TRUSTED, b"not trusted");
        return;
    }
    // Untrusted nodes can claim any ID, so count all their connections against the limit of a single peer.
    let counted = if is_stranger { NodeId::from_uuid(Uuid::nil()) } else { peer.node };
    let has_streams = |service: usize| !matches!(shared.services[service].handler, Handler::Ask { .. });
    // The messages of members are Raft's.
    let is_reserved = admits == Admits::Members && matches!(protocol, Protocol::Service(service) if !has_streams(service));
    let Some(_slot) = shared.admission.connection(counted, is_reserved) else {
        count(&shared.counters.connections_refused);
        connection.close(CLOSE_BUSY, b"too many connections");
        return;
    };
    count(&shared.counters.accepted);
    debug!(%address, node = %peer.node, ?protocol, "connected");
    if is_stranger {
        let served = tokio::time::timeout(UNTRUSTED_CONNECTION_TIMEOUT, streams(&connection, shown, protocol, &shared)).await;
        if served.is_err() {
            connection.close(CLOSE_SLOW, b"time limit for untrusted peers exceeded");
        }
        return;
    }
    if admits == Admits::Members && !is_reserved {
        connection.set_max_concurrent_bi_streams(MEMBER_STREAMS_MAX.into());
    }
    tokio::select! {
        refusal = shared.trust.until_withdrawn(&peer) => {
            info!(%address, node = %peer.node, %refusal, "closing the connection of a peer that is no longer trusted");
            connection.close(CLOSE_NOT_TRUSTED, b"no longer trusted");
        }
        () = streams(&connection, shown, protocol, &shared) => {}
    }
}

/// Accepts requests until the connection closes. QUIC's stream limit bounds the number of concurrent requests.
async fn streams(connection: &Connection, shown: Certificate, protocol: Protocol, shared: &Arc<Shared>) {
    let (peer, shown) = (Arc::new(shown.peer().clone()), Arc::new(shown));
    let budget = shared.admission.budget(&shared.limits);
    while let Ok((send, receive)) = connection.accept_bi().await {
        let exchange = stream::Exchange {
            connection: connection.clone(),
            send,
            receive,
            peer: Arc::clone(&peer),
            shown: Arc::clone(&shown),
            budget: budget.clone(),
            shared: Arc::clone(shared),
        };
        tokio::spawn(exchange.run(protocol));
    }
}

/// Returns the peer's certificate, as verified by the handshake.
pub(crate) fn peer_certificate(connection: &Connection) -> Option<Certificate> {
    let certificates = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    Certificate::from_der(certificates.first()?).ok()
}

fn protocol_of(connection: &Connection, shared: &Shared) -> Option<Protocol> {
    let data = connection.handshake_data()?.downcast::<HandshakeData>().ok()?;
    match data.protocol?.as_slice() {
        ALPN_PAGES => Some(Protocol::Pages),
        other => shared.services.iter().position(|service| service.alpn == other).map(Protocol::Service),
    }
}
