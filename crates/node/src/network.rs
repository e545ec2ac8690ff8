//! A node's connection to other nodes: its address, its trust store, and the transport for requests.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::error::NodeError;
use super::peers::Peers;
use super::trust::TrustStore;
use api::NodeAddress;
use network::GuestSettings;

/// The network options of a node's command line.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "testing", derive(Default))]
pub struct NetworkSettings {
    /// UDP address to listen on for other nodes. With `None`, other nodes cannot read this node's images.
    pub listen: Option<SocketAddr>,
    /// The address that other nodes connect to. Defaults to the listen address.
    pub advertise: Option<NodeAddress>,
    /// The way in which guests are connected. With `None`, they have no network.
    pub guests: Option<GuestSettings>,
    /// Maximum time that a child waits for a page before it is killed. Must not be zero.
    pub page_deadline: Duration,
    /// Memory limit in bytes for images that are still being fetched. With `None`, only the host's memory limits them.
    pub host_image_bytes: Option<u64>,
    /// Whether extents that no child has touched are fetched too, so that images become fully resident.
    pub streams: bool,
    /// Whether to prefetch the extents that children on other hosts accessed first (called `replay` in metrics).
    pub replays: bool,
    /// Whether background transfers use the same connection as the transfers that serve page faults.
    pub has_one_connection: bool,
}

/// A node's addresses, trust store and transport for communicating with other nodes.
pub struct Network {
    /// The bound listen address, with the actual port, or `None` if the node does not listen.
    pub listening: Option<SocketAddr>,
    /// See [`NetworkSettings::advertise`].
    pub advertise: Option<NodeAddress>,
    /// The trusted nodes.
    pub trust: TrustStore,
    /// Opens streams to other nodes.
    pub peers: Arc<dyn Peers>,
}

impl Network {
    /// Returns the addresses at which other nodes reach this node; at least one.
    ///
    /// # Errors
    /// [`NodeError::NotListening`] or [`NodeError::NotAdvertised`] if the node is not reachable, or [`NodeError::Address`] if
    /// its advertised name does not resolve.
    pub fn advertised(&self) -> Result<Vec<SocketAddr>, NodeError> {
        let listening = self.listening.ok_or(NodeError::NotListening)?;
        match &self.advertise {
            Some(address) => Ok(address.resolve()?),
            None if listening.ip().is_unspecified() => Err(NodeError::NotAdvertised { listening }),
            None => Ok(vec![listening]),
        }
    }
}
