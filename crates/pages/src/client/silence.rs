//! Detects a peer that has stopped acknowledging packets.

use std::time::Duration;

use quinn::Connection;
use tokio::time::Instant;

/// Time without an acknowledgement after which a peer counts as silent. A lower value opens needless connections to busy nodes;
/// a higher one makes children wait longer.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval between two checks for a silent peer while a call is in flight.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Detector for a silent peer. It stores the connection's counters as they were when data was last received. The state outlives
/// a call, because a call with a short timeout ends before the silence could be detected.
#[derive(Default)]
pub(crate) struct Silence {
    connection: usize,
    received: u64,
    ack_eliciting: u64,
    /// Start of the period in which frames were unacknowledged and nothing was received.
    since: Option<Instant>,
}

impl Silence {
    /// Samples the counters, and returns whether the peer has been silent for too long.
    pub(crate) fn check(&mut self, connection: &Connection) -> bool {
        let (received, ack_eliciting) = counts(connection);
        if self.connection != connection.stable_id() || received != self.received {
            *self = Self { connection: connection.stable_id(), received, ack_eliciting, since: None };
        } else if ack_eliciting != self.ack_eliciting {
            return self.since.get_or_insert_with(Instant::now).elapsed() >= SILENCE_TIMEOUT;
        }
        false
    }
}

/// Returns the number of datagrams received, and of frames sent that the peer must acknowledge. ACK frames are not counted:
/// after the last response this side sends only ACKs, and the peer need not reply to them.
fn counts(connection: &Connection) -> (u64, u64) {
    let stats = connection.stats();
    let sent = stats.frame_tx;
    let ack_eliciting = sent.stream + sent.ping + sent.stop_sending + sent.reset_stream + sent.max_data + sent.max_stream_data;
    (stats.udp_rx.datagrams, ack_eliciting)
}
