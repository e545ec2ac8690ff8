//! Finds the current address of a member. openraft keeps a replication stream's first address even after the membership has
//! changed, and without a quorum the log cannot record new addresses at all.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use types::NodeId;

use super::network::{Lane, Transport, TransportError};
use super::{Member, StateMachine};

/// Sends each request to the address at which its member was discovered, or else to the one that it has last registered.
pub(super) struct Router {
    transport: Arc<dyn Transport>,
    machine: StateMachine,
    /// Each with the address that was registered then. An entry lapses when that changes, or a request to it fails.
    discovered: Mutex<BTreeMap<NodeId, (SocketAddr, Option<String>)>>,
}

impl Router {
    pub(super) fn new(transport: Arc<dyn Transport>, machine: StateMachine) -> Arc<Self> {
        Arc::new(Self { transport, machine, discovered: Mutex::default() })
    }

    pub(super) fn add(&self, node: NodeId, address: SocketAddr) {
        self.discovered.lock().insert(node, (address, self.registered(Member(node))));
    }

    /// Returns the members whose addresses were discovered.
    pub(super) fn discovered(&self) -> Vec<(Member, String)> {
        self.discovered.lock().iter().map(|(node, (address, _))| (Member(*node), address.to_string())).collect()
    }

    /// Returns the address that a member has registered, as far as this replica knows.
    pub(super) fn registered(&self, member: Member) -> Option<String> {
        self.machine.state().nodes.get(&member.0).map(|node| node.facts.address.to_string())
    }

    /// Like [`Transport::ask`]. A discovered address takes precedence over `address`.
    pub(super) async fn ask(
        &self,
        to: Option<Member>,
        address: &str,
        lane: Lane,
        request: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, TransportError> {
        self.discovered
            .lock()
            .retain(|node, (_, registered)| to != Some(Member(*node)) || *registered == self.registered(Member(*node)));
        let discovered = to.and_then(|member| Some(self.discovered.lock().get(&member.0)?.0));
        let Some(found) = discovered else { return self.transport.ask(to, address, lane, request, timeout).await };
        let response = self.transport.ask(to, &found.to_string(), lane, request, timeout).await;
        response.inspect_err(|_| self.discovered.lock().retain(|node, (other, _)| (Some(Member(*node)), *other) != (to, found)))
    }
}
