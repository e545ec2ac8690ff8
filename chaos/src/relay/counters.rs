//! Counters of a relay.

use std::time::Duration;

use serde::{Serialize, Serializer};

use super::impairment::Direction;

/// Totals since the relay started. They are read between batches, so they include every datagram forwarded so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Counters {
    /// From clients to the server.
    pub to_upstream: Tally,
    /// From the server to clients.
    pub to_client: Tally,
    /// Client addresses seen. A client that returns after its flow was evicted counts again.
    pub flows: u64,
    /// Flows evicted because there were too many. The flow that has been idle longest is evicted first.
    pub flows_evicted: u64,
    /// Datagrams that reached a flow's socket from an address other than the server's, or for which no flow could be created.
    /// No other counter includes them.
    pub strays: u64,
    /// CPU time of the relay's thread; in seconds in JSON.
    #[serde(rename = "processor_seconds", serialize_with = "as_seconds")]
    pub processor_time: Duration,
}

impl Counters {
    /// Returns the counters of one direction.
    #[must_use]
    pub fn of(&self, direction: Direction) -> &Tally {
        match direction {
            Direction::ToUpstream => &self.to_upstream,
            Direction::ToClient => &self.to_client,
        }
    }

    pub(super) fn of_mut(&mut self, direction: Direction) -> &mut Tally {
        match direction {
            Direction::ToUpstream => &mut self.to_upstream,
            Direction::ToClient => &mut self.to_client,
        }
    }
}

/// Datagram counters of one direction. Every received datagram and every duplicate ends up in one of `delivered`, `blocked`,
/// `lost`, `overflowed` and `refused`, or is still [in flight](Tally::in_flight).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Tally {
    /// Datagrams received.
    pub received: u64,
    /// Bytes received.
    pub received_bytes: u64,
    /// Datagrams forwarded.
    pub delivered: u64,
    /// Bytes forwarded.
    pub delivered_bytes: u64,
    /// Datagrams dropped because the direction was blocked.
    pub blocked: u64,
    /// Datagrams dropped at random.
    pub lost: u64,
    /// Duplicates created.
    pub duplicated: u64,
    /// Datagrams that were given an extra delay, so that later datagrams overtake them.
    pub reordered: u64,
    /// Datagrams with one bit flipped.
    pub corrupted: u64,
    /// Datagrams that did not fit into the rate limiter's queue or the relay's memory.
    pub overflowed: u64,
    /// Datagrams that the kernel did not accept, or whose flow was evicted while they were queued.
    pub refused: u64,
}

impl Tally {
    /// Returns the number of datagrams queued in the relay.
    #[must_use]
    pub fn in_flight(&self) -> u64 {
        let ended = self.delivered + self.blocked + self.lost + self.overflowed + self.refused;
        (self.received + self.duplicated).saturating_sub(ended)
    }
}

fn as_seconds<S: Serializer>(time: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(time.as_secs_f64())
}
