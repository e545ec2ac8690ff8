//! Open connections that are kept for further requests.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::network::{Origin, Sender};

const CONNECTIONS_MAX: usize = 16;
/// An older connection is not reused: a NAT may have dropped it, which only a timeout would reveal.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(super) struct Pool {
    connections: Mutex<Vec<(Origin, Sender, Instant)>>,
}

impl Pool {
    /// Takes a connection whose last response has been read completely.
    pub(super) fn take(&self, to: &Origin) -> Option<Sender> {
        let mut connections = self.connections.lock();
        connections.retain(|(_, sender, since)| !sender.is_closed() && since.elapsed() < IDLE_TIMEOUT);
        let position = connections.iter().rposition(|(origin, sender, _)| origin == to && sender.is_ready())?;
        Some(connections.remove(position).1)
    }

    /// Keeps a connection, whose response may still be arriving.
    pub(super) fn put(&self, to: &Origin, sender: Sender) {
        let mut connections = self.connections.lock();
        if connections.len() < CONNECTIONS_MAX {
            connections.push((to.clone(), sender, Instant::now()));
        }
    }
}
