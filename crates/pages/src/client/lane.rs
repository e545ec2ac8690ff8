//! A connection to a node that is established on first use, closed when idle, and re-established after a loss.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use quinn::{ConnectionError, ReadError, WriteError};
use tokio::time::Instant;
use types::NodeId;

use super::silence::{CHECK_INTERVAL, Silence};
use super::{CLOSE_DONE, LinkError, Shared};
use crate::server::{CLOSE_BUSY, CLOSE_NOT_TRUSTED, peer_certificate};
use crate::wire::{Refusal, RefusalCode};
use identity::Peer;
use identity::clock;
use identity::trust::NotTrusted;

/// Timeout for connecting. Without it, QUIC would keep trying until the idle timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for opening a replacement for a connection whose peer has stopped responding. QUIC's retransmissions slow down
/// during an attempt, so several short attempts detect a recovered network sooner than one long attempt.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before reconnecting after a failure. Doubles with each further failure, up to `BACK_OFF_MAX`.
const BACK_OFF: Duration = Duration::from_millis(50);
const BACK_OFF_MAX: Duration = Duration::from_secs(2);
/// QUIC's error codes for TLS alerts.
const CRYPTO_ERRORS: std::ops::Range<u64> = 0x100..0x200;
/// Error code for a certificate that is expired or not yet valid.
const CERTIFICATE_EXPIRED: u64 = CRYPTO_ERRORS.start + 45;
/// Error code for an ALPN protocol that the peer does not support.
const NO_APPLICATION_PROTOCOL: u64 = CRYPTO_ERRORS.start + 120;

/// A connection to a node that reconnects after a loss.
#[derive(derive_new::new)]
pub(crate) struct Lane {
    shared: Arc<Shared>,
    /// Index into the client's sockets.
    socket: usize,
    address: SocketAddr,
    expected: Option<NodeId>,
    config: quinn::ClientConfig,
    /// Whether requests on this connection are safe to retry.
    may_repeat: bool,
    /// The current connection and its peer. Callers can read this field without starting or waiting for a connection attempt.
    #[new(default)]
    established: parking_lot::Mutex<Option<(quinn::Connection, Peer)>>,
    /// Whether the connection has been asked for since the last check for idleness.
    #[new(default)]
    is_used: AtomicBool,
    /// Each open stream of a service has a clone.
    #[new(default)]
    pub(crate) streams: Arc<()>,
    /// Held while connecting, so that concurrent callers share one attempt and its result.
    #[new(default)]
    connecting: tokio::sync::Mutex<Failures>,
    #[new(default)]
    attempts: AtomicU64,
    #[new(default)]
    silence: parking_lot::Mutex<Silence>,
}

#[derive(Default)]
struct Failures {
    consecutive: u32,
    not_before: Option<Instant>,
    last: Option<LinkError>,
    /// When the last connection was established.
    connected: Option<Instant>,
}

impl Lane {
    /// Returns the peer, if connected.
    pub(crate) fn peer(&self) -> Option<Peer> {
        self.established().map(|(_, peer)| peer)
    }

    /// Returns the estimated round-trip time, if connected.
    pub(crate) fn round_trip(&self) -> Option<Duration> {
        self.established().map(|(connection, _)| connection.rtt())
    }

    /// Returns the mean size of the packets that the connection has received, if connected.
    pub(crate) fn mean_packet_bytes(&self) -> Option<u64> {
        let (connection, _) = self.established()?;
        let received = connection.stats().udp_rx;
        received.bytes.checked_div(received.datagrams)
    }

    /// Returns the established connection, or connects.
    pub(crate) async fn connection(self: &Arc<Self>) -> Result<quinn::Connection, LinkError> {
        self.is_used.store(true, Ordering::Relaxed);
        let attempts_seen = self.attempts.load(Ordering::Relaxed);
        if let Some(connection) = self.trusted() {
            return Ok(connection);
        }
        let mut failures = self.connecting.lock().await;
        if let Some(connection) = self.trusted() {
            return Ok(connection);
        }
        // If another caller's attempt failed while this call waited for the lock, return that error instead of trying again.
        if let Some(error) = failures.last.clone().filter(|_| self.attempts.load(Ordering::Relaxed) != attempts_seen) {
            return Err(error);
        }
        failures.check_last_connection();
        if let Some(not_before) = failures.not_before {
            tokio::time::sleep_until(not_before).await;
        }
        self.attempts.fetch_add(1, Ordering::Relaxed);
        match self.connect().await {
            Ok((connection, peer)) => {
                failures.last = None;
                failures.connected = Some(Instant::now());
                *self.established.lock() = Some((connection.clone(), peer));
                let attempt = self.attempts.load(Ordering::Relaxed);
                tokio::spawn(close_when_idle(Arc::downgrade(self), attempt, self.shared.unused_timeout));
                Ok(connection)
            }
            Err(error) => {
                failures.record(Instant::now());
                failures.last = Some(error.clone());
                Err(error)
            }
        }
    }

    /// Runs a call while watching the connection. If the peer stops responding, opens a new connection as soon as the network
    /// works again. The old connection could take as long to recover as the outage lasted, because QUIC backs off
    /// exponentially.
    ///
    /// Calls that are safe to retry then fail on the old connection. Other calls stay on it, because the peer may already have
    /// executed them.
    pub(crate) async fn watching<T>(
        &self,
        connection: &quinn::Connection,
        call: impl Future<Output = Result<T, LinkError>>,
    ) -> Result<T, LinkError> {
        let is_silent = || self.silence.lock().check(connection);
        // Record the connection's frame counters before the call sends anything, so that later checks notice the call's frames.
        is_silent();
        let watch = async {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                if is_silent() {
                    self.replace(connection).await;
                }
            }
        };
        tokio::select! { biased; result = call => result, () = watch => unreachable!("the watch loop never ends") }
    }

    /// Makes one attempt to replace a connection whose peer has stopped responding. Does nothing if another call is connecting.
    async fn replace(&self, silent: &quinn::Connection) {
        let Ok(mut failures) = self.connecting.try_lock() else { return };
        let is_same = |established: &(quinn::Connection, Peer)| established.0.stable_id() == silent.stable_id();
        if !self.established().as_ref().is_some_and(is_same) {
            return;
        }
        let received = silent.stats().udp_rx.datagrams;
        let Ok(Ok((connection, peer))) = tokio::time::timeout(REPLACE_TIMEOUT, self.connect()).await else { return };
        if silent.stats().udp_rx.datagrams != received && silent.close_reason().is_none() {
            // Discard the new connection: the old connection has recovered, and calls in flight are still using it.
            return connection.close(CLOSE_DONE, b"not needed");
        }
        failures.connected = Some(Instant::now());
        *self.established.lock() = Some((connection, peer));
        if self.may_repeat {
            silent.close(CLOSE_DONE, b"silent for too long");
        }
    }

    fn established(&self) -> Option<(quinn::Connection, Peer)> {
        let mut established = self.established.lock();
        established.take_if(|(connection, _)| connection.close_reason().is_some());
        established.clone()
    }

    /// Returns the established connection, unless its peer is no longer trusted: a different node may have taken the address.
    fn trusted(&self) -> Option<quinn::Connection> {
        let (connection, peer) = self.established()?;
        if self.shared.trust.check(&peer, clock::wall()).is_ok() {
            return Some(connection);
        }
        connection.close(CLOSE_NOT_TRUSTED, b"no longer trusted");
        None
    }

    async fn connect(&self) -> Result<(quinn::Connection, Peer), LinkError> {
        let unreachable = |why: String| LinkError::Unreachable { address: self.address, why };
        let sockets = &self.shared.sockets[self.socket];
        let endpoint = if self.address.is_ipv6() { sockets.v6.as_ref() } else { Some(&sockets.v4) };
        let endpoint = endpoint.ok_or_else(|| unreachable("IPv6 is not available on this host".to_owned()))?;
        // The server name is ignored: certificates identify nodes and are compared in full.
        let connecting = endpoint.connect_with(self.config.clone(), self.address, "farfork");
        let connecting = connecting.map_err(|error| unreachable(error.to_string()))?;
        let connection = match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
            Ok(Ok(connection)) => connection,
            Ok(Err(error)) => return Err(lost(self.address, &error)),
            Err(_) => return Err(unreachable(format!("connection timed out after {CONNECT_TIMEOUT:?}"))),
        };
        let not_trusted = |source| LinkError::NotTrusted { address: self.address, source };
        let peer = peer_certificate(&connection).map(|shown| shown.peer().clone());
        let peer = peer.ok_or_else(|| not_trusted(NotTrusted::Handshake { why: "no certificate".to_owned() }))?;
        if let Some(expected) = self.expected.filter(|expected| *expected != peer.node) {
            connection.close(CLOSE_NOT_TRUSTED, b"another node was expected");
            return Err(not_trusted(NotTrusted::OtherNode { expected, actual: peer.node }));
        }
        Ok((connection, peer))
    }
}

/// Lets go of the connection of this attempt, or of its replacement, once it is unused. QUIC closes it after its last request.
async fn close_when_idle(lane: Weak<Lane>, attempt: u64, timeout: Duration) {
    loop {
        tokio::time::sleep(timeout).await;
        let Some(lane) = lane.upgrade().filter(|lane| lane.attempts.load(Ordering::Relaxed) == attempt) else { return };
        if !lane.is_used.swap(false, Ordering::Relaxed) && Arc::strong_count(&lane.streams) == 1 {
            *lane.established.lock() = None;
            return;
        }
    }
}

impl Failures {
    /// Updates the back-off after a lost connection. A short-lived connection counts as a failure, because a server that does
    /// not trust this node closes it right after the handshake. A long-lived connection resets the back-off.
    fn check_last_connection(&mut self) {
        match self.connected.take() {
            Some(connected) if connected.elapsed() < BACK_OFF_MAX => self.record(connected),
            Some(_) => (self.consecutive, self.not_before) = (0, None),
            None => {}
        }
    }

    fn record(&mut self, at: Instant) {
        let pause = BACK_OFF.saturating_mul(1 << self.consecutive.min(16)).min(BACK_OFF_MAX);
        self.consecutive += 1;
        self.not_before = Some(at + pause);
    }
}

/// Returns the reason why the connection was lost, if that is the cause of a stream's `error`.
#[must_use]
pub fn why_lost(address: SocketAddr, error: &(dyn Error + 'static)) -> Option<LinkError> {
    let mut next = Some(error);
    while let Some(error) = next {
        let io = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
        let inner = io.map_or(error, |inner| inner as &(dyn Error + 'static));
        let by_reading = match inner.downcast_ref::<ReadError>() {
            Some(ReadError::ConnectionLost(lost)) => Some(lost),
            _ => None,
        };
        let by_writing = match inner.downcast_ref::<WriteError>() {
            Some(WriteError::ConnectionLost(lost)) => Some(lost),
            _ => None,
        };
        if let Some(error) = by_reading.or(by_writing) {
            return Some(lost(address, error));
        }
        next = inner.source();
    }
    None
}

/// Converts a connection error into the error of a call.
pub(crate) fn lost(address: SocketAddr, error: &ConnectionError) -> LinkError {
    let handshake = |why: String| LinkError::NotTrusted { address, source: NotTrusted::Handshake { why } };
    let dates = |by| LinkError::NotTrusted { address, source: NotTrusted::Dates { by } };
    match error {
        ConnectionError::TransportError(error) if u64::from(error.code) == NO_APPLICATION_PROTOCOL => {
            LinkError::OtherProtocol { address }
        }
        ConnectionError::ConnectionClosed(close) if u64::from(close.error_code) == NO_APPLICATION_PROTOCOL => {
            LinkError::OtherProtocol { address }
        }
        ConnectionError::TransportError(error) if u64::from(error.code) == CERTIFICATE_EXPIRED => dates("this host"),
        ConnectionError::ConnectionClosed(close) if u64::from(close.error_code) == CERTIFICATE_EXPIRED => {
            dates("the other host")
        }
        ConnectionError::TransportError(error) if CRYPTO_ERRORS.contains(&u64::from(error.code)) => {
            handshake(error.to_string())
        }
        ConnectionError::ConnectionClosed(close) if CRYPTO_ERRORS.contains(&u64::from(close.error_code)) => {
            handshake(format!("rejected by the peer ({})", close.error_code))
        }
        ConnectionError::ApplicationClosed(close) if close.error_code == CLOSE_NOT_TRUSTED => {
            handshake("rejected by the peer".to_owned())
        }
        ConnectionError::ApplicationClosed(close) if close.error_code == CLOSE_BUSY => {
            LinkError::Refused(Refusal::new(RefusalCode::Busy, "too many connections"))
        }
        other => LinkError::Unreachable { address, why: other.to_string() },
    }
}
