//! The router's core with sockets in memory and virtual time.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::time::Duration;

use super::{MemorySocket, Peer, wire};
use crate::addresses::{GATEWAY, GUEST, PRIVATE_GATEWAY};
use crate::protocol::{Attachment, Exit, FlowId, FlowKey, FromRouter, LinkId, LinkSettings};
use crate::{Router, frames};

/// A router that does not become idle within this many turns has a livelock.
const TURNS_MAX: usize = 10_000;

/// Returns the settings of a guest that is on no private network.
#[must_use]
pub fn settings() -> LinkSettings {
    LinkSettings { address: GUEST, gateway: GATEWAY, exit: Exit::Sockets, networks: Vec::new() }
}

/// Returns the settings of a member that has the same names on each of its networks.
#[must_use]
pub fn member(address: Ipv4Addr, exit: Exit, tenant: &str, networks: &[&str], names: &[&str]) -> LinkSettings {
    let attachment = |network: &&str| Attachment {
        tenant: tenant.to_owned(),
        network: (*network).to_owned(),
        domain: (*network).to_owned(),
        names: names.iter().map(|name| (*name).to_owned()).collect(),
    };
    LinkSettings { address, gateway: PRIVATE_GATEWAY, exit, networks: networks.iter().map(attachment).collect() }
}

/// A router, and everything that it has sent.
pub struct Rig {
    /// The router.
    pub router: Router<MemorySocket>,
    /// The frames for all taps.
    pub tapped: Vec<Vec<u8>>,
    received: BTreeMap<LinkId, Vec<Vec<u8>>>,
}

impl Rig {
    /// Creates a router with these links, which are numbered from 0.
    #[must_use]
    pub fn new(links: impl IntoIterator<Item = LinkSettings>) -> Self {
        let mut router = Router::new(1);
        for (id, settings) in (0..).zip(links) {
            router.attach(LinkId(id), settings);
        }
        Self { router, tapped: Vec::new(), received: BTreeMap::new() }
    }

    /// Sends a frame from a guest.
    pub fn send(&mut self, id: LinkId, frame: &[u8]) {
        self.send_batch(id, &wire::batch(frame));
    }

    /// Sends a batch from a guest.
    pub fn send_batch(&mut self, id: LinkId, batch: &[u8]) {
        self.router.receive(id, batch, &mut |frame| self.tapped.push(frame.to_vec()));
        self.router.schedule(id);
    }

    /// Runs the router until it is idle, and returns the frames that a guest has received since the last call.
    pub fn take(&mut self, id: LinkId) -> Vec<Vec<u8>> {
        for _ in 0..TURNS_MAX {
            let Some(turn) = self.router.next_turn() else { return self.received.remove(&id).unwrap_or_default() };
            let Some(output) = self.router.serve(turn) else { continue };
            while let Some(batch) = output.front() {
                assert!(batch.len() <= frames::BATCH_BYTES_MAX);
                self.received.entry(turn).or_default().extend(frames::split(batch).map(<[u8]>::to_vec));
                output.pop();
            }

            if self.router.has_work(turn) {
                self.router.schedule(turn);
            }
        }
        panic!("the router does not become idle");
    }

    /// Removes all messages for the node, and returns the requests for sockets among them.
    pub fn opens(&mut self) -> Vec<(FlowId, FlowKey)> {
        let open = |request| if let FromRouter::Open(flow, key) = request { Some((flow, key)) } else { None };
        self.router.requests().drain(..).filter_map(open).collect()
    }

    /// Gives a flow its socket.
    pub fn accept(&mut self, flow: FlowId) -> Rc<RefCell<Peer>> {
        let peer = Rc::default();
        self.router.opened(flow, Ok(MemorySocket(Rc::clone(&peer))));
        peer
    }

    /// Advances the clocks of the links that have timers.
    pub fn tick(&mut self, elapsed: Duration) {
        for id in self.router.ticking().collect::<Vec<_>>() {
            self.router.tick(id, elapsed);
        }
    }
}
