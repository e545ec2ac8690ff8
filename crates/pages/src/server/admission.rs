//! Admission control: limits on handshakes, connections and unacknowledged response bytes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use types::NodeId;

use crate::endpoint::Limits;

/// Admission state shared by all connections of a server.
pub(crate) struct Admission {
    handshakes: Arc<Semaphore>,
    handshakes_max: usize,
    /// When at most this many handshake permits are free, clients must validate their address.
    handshakes_scarce: usize,
    connections: Arc<Connections>,
    /// The connections of Raft, which no other traffic can crowd out.
    reserved: Arc<Connections>,
    held_bytes: Arc<AtomicU64>,
}

struct Connections {
    max: usize,
    max_per_peer: usize,
    by_peer: Mutex<BTreeMap<NodeId, usize>>,
}

/// Decision on the first packet of a handshake.
pub(crate) enum Handshake {
    /// Accept, and hold the permit until the handshake completes.
    Accept(OwnedSemaphorePermit),
    /// Send a Retry packet, so that the client validates its address first.
    Retry,
    /// Drop the packet.
    Drop,
}

impl Admission {
    pub(crate) fn new(limits: &Limits) -> Self {
        let max = limits.handshakes as usize;
        let connections =
            |max| Arc::new(Connections { max, max_per_peer: limits.connections_per_peer as usize, by_peer: Mutex::default() });
        Self {
            handshakes: Arc::new(Semaphore::new(max)),
            handshakes_max: max,
            handshakes_scarce: max.saturating_sub(limits.handshakes_unproven as usize),
            connections: connections(limits.connections as usize),
            // Only members make these, so their number follows the cluster's size.
            reserved: connections(usize::MAX),
            held_bytes: Arc::default(),
        }
    }

    pub(crate) fn handshake(&self, is_validated: bool) -> Handshake {
        let free = self.handshakes.available_permits();
        if !is_validated && free <= self.handshakes_scarce && free < self.handshakes_max {
            return Handshake::Retry;
        }
        Arc::clone(&self.handshakes).try_acquire_owned().map_or(Handshake::Drop, Handshake::Accept)
    }

    /// Reserves a slot for a connection of this peer. Returns `None` if a limit is reached.
    pub(crate) fn connection(&self, peer: NodeId, is_reserved: bool) -> Option<Slot> {
        let connections = if is_reserved { &self.reserved } else { &self.connections };
        let mut by_peer = connections.by_peer.lock();
        let all: usize = by_peer.values().sum();
        let of_peer = by_peer.get(&peer).copied().unwrap_or_default();
        if all >= connections.max || of_peer >= connections.max_per_peer {
            return None;
        }
        by_peer.insert(peer, of_peer + 1);
        Some(Slot { connections: Arc::clone(connections), peer })
    }

    pub(crate) fn connections(&self) -> u64 {
        [&self.connections, &self.reserved].iter().map(|of| of.by_peer.lock().values().sum::<usize>() as u64).sum()
    }

    pub(crate) fn held_bytes(&self) -> u64 {
        self.held_bytes.load(Ordering::Relaxed)
    }

    /// Creates the response budget of a connection.
    pub(crate) fn budget(&self, limits: &Limits) -> Budget {
        let max = limits.response_bytes_per_connection;
        Budget { free: Arc::new(Semaphore::new(max as usize)), max, held_bytes: Arc::clone(&self.held_bytes) }
    }
}

/// A connection's slot within the limits. Dropping it frees the slot.
pub(crate) struct Slot {
    connections: Arc<Connections>,
    peer: NodeId,
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut by_peer = self.connections.by_peer.lock();
        if let Some(count) = by_peer.get_mut(&self.peer) {
            *count -= 1;
            if *count == 0 {
                by_peer.remove(&self.peer);
            }
        }
    }
}

/// A connection's budget for response bytes held in memory.
#[derive(Clone)]
pub(crate) struct Budget {
    free: Arc<Semaphore>,
    max: u32,
    held_bytes: Arc<AtomicU64>,
}

impl Budget {
    /// Waits until `bytes` of the budget are free, and reserves them. A request for more than the whole budget reserves the
    /// whole budget.
    pub(crate) async fn hold(&self, bytes: usize) -> Held {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(self.max);
        let permit = Arc::clone(&self.free).acquire_many_owned(bytes).await.expect("the semaphore is never closed");
        self.held_bytes.fetch_add(u64::from(bytes), Ordering::Relaxed);
        Held { _permit: permit, bytes, held_bytes: Arc::clone(&self.held_bytes) }
    }
}

/// The part of a budget that a response occupies until the peer has acknowledged it.
pub(crate) struct Held {
    _permit: OwnedSemaphorePermit,
    bytes: u32,
    held_bytes: Arc<AtomicU64>,
}

impl Drop for Held {
    fn drop(&mut self) {
        self.held_bytes.fetch_sub(u64::from(self.bytes), Ordering::Relaxed);
    }
}
