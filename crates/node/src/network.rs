//! A node's place in a network of nodes: its address, the nodes that it trusts, and how it sends them requests.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::address::NodeAddress;
use super::error::NodeError;
use super::guest::network::GuestNetwork;
use super::peers::Peers;
use super::trust::TrustStore;

/// The network options of a node's command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkSettings {
    /// Where it listens for other nodes (UDP). `None`: it does not; then others cannot read its images.
    pub listen: Option<SocketAddr>,
    /// The address at which others reach it. `None`: the one that it listens on.
    pub advertise: Option<NodeAddress>,
    /// The address range for guests that ask for a network. `None`: no guest can have one.
    pub guests: Option<GuestNetwork>,
    /// How the node lets guests out. `None`: that is left to the administrator.
    pub nat: Option<crate::nat::NatSettings>,
    /// How long a child waits for a page before it is ended; not zero.
    pub page_deadline: Duration,
    /// The most memory in bytes for images that are still being fetched from other nodes. `None`: as much as the host has.
    pub host_image_bytes: Option<u64>,
    /// Whether extents that no child has touched are fetched too, so that images become fully resident.
    pub streams: bool,
    /// Whether extents that children on other hosts touched first are prefetched (`replay`).
    pub replays: bool,
    /// Whether extents that no child waits for share the connection of those that one waits for.
    pub has_one_connection: bool,
}

/// The parts of a node that deal with other nodes.
pub struct Network {
    /// Where this node listens, with its real port. `None`: it does not.
    pub listening: Option<SocketAddr>,
    /// As in [`NetworkSettings`].
    pub advertise: Option<NodeAddress>,
    /// The nodes that it trusts.
    pub trust: TrustStore,
    /// Opens streams to them.
    pub peers: Arc<dyn Peers>,
}

impl Network {
    /// How others reach this node: at least one address.
    ///
    /// # Errors
    /// [`NodeError::NotListening`], [`NodeError::NotAdvertised`]: they cannot. [`NodeError::Address`]: the name has no address.
    pub fn advertised(&self) -> Result<Vec<SocketAddr>, NodeError> {
        let listening = self.listening.ok_or(NodeError::NotListening)?;
        match &self.advertise {
            Some(address) => Ok(address.resolve()?),
            None if listening.ip().is_unspecified() => Err(NodeError::NotAdvertised { listening }),
            None => Ok(vec![listening]),
        }
    }
}
