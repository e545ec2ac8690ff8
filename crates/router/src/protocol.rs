//! The messages between a node and its router. Both run the same executable, so the protocol has no version.
//!
//! ```text
//!  node                              router
//!  Attach + card [+ tap]   ──▶
//!  [SetNetworks]           ──▶
//!                          ◀──       Open               the guest has begun a flow
//!  Opened + socket         ──▶                          or Refused, which ends the flow
//!  [Reset]                 ──▶
//!                          ◀──       Closed
//!                          ◀──       Detached           the machine has exited; ends all its flows
//! ```

use std::net::{Ipv4Addr, SocketAddrV4};

use serde::{Deserialize, Serialize};

use crate::addresses::{NAME_SERVER, is_private};

/// The ID of the link to one guest. The node chooses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LinkId(pub u32);

/// The ID of a TCP connection, or of an exchange of datagrams. The router chooses its serial number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FlowId {
    /// The link of the flow's guest.
    pub link: LinkId,
    /// The number of the flow within its link.
    pub serial: u32,
}

/// The protocol of a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// ICMP echo requests and their replies.
    Ping,
}

/// The fields that assign a guest's packet to a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FlowKey {
    /// The guest's port, or the identifier of its pings.
    pub guest_port: u16,
    /// The protocol.
    pub protocol: Protocol,
    /// The address that the guest sends to. Its port is 0 for pings.
    pub destination: SocketAddrV4,
}

/// The settings of a link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkSettings {
    /// The guest's address. Packets from any other are dropped.
    pub address: Ipv4Addr,
    /// The guest's gateway.
    pub gateway: Ipv4Addr,
    /// The path of packets that are not for a private network.
    pub exit: Exit,
    /// The guest's private networks.
    pub networks: Vec<Attachment>,
}

impl LinkSettings {
    /// Whether a flow is a member's TCP connection to the node's DNS server. The node serves that whatever the link's exit, because
    /// resolvers repeat a query over TCP if a name has too many members for a datagram.
    #[must_use]
    pub fn is_name_stream(&self, key: FlowKey) -> bool {
        let is_to_name_server = key.destination == SocketAddrV4::new(NAME_SERVER, crate::dns::PORT);
        is_private(self.address) && key.protocol == Protocol::Tcp && is_to_name_server
    }
}

/// The path from a guest to the outside.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Exit {
    /// There is none: all packets are refused.
    None,
    /// The router asks the node for a socket for each flow.
    Sockets,
    /// Frames go to a tap, on which the host knows the guest by another address.
    Tap {
        /// The guest's address on the tap.
        guest: Ipv4Addr,
        /// The host's address on the tap.
        host: Ipv4Addr,
    },
}

/// A guest's membership of one private network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// The network's tenant.
    pub tenant: String,
    /// The network's name within its tenant.
    pub network: String,
    /// The DNS suffix of its members' names. The copy of a network keeps that of its original.
    pub domain: String,
    /// The guest's DNS names on this network, in lower case. Reverse lookups return the first.
    pub names: Vec<String>,
}

/// The reason why a flow has no socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The policy forbids the flow.
    Denied,
    /// The destination has refused it, or the node has no room for it.
    Refused,
    /// There is no route to the destination.
    Unreachable,
    /// The destination has not responded. The guest is not told, and may retry.
    TimedOut,
}

/// A message from the node. All descriptors must be non-blocking.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToRouter {
    /// Adds a link. Carries the socket to the guest's card, and then the tap, if the link has one.
    Attach(LinkId, LinkSettings),
    /// Accepts a flow. Carries its connected socket.
    Opened(FlowId),
    /// Refuses a flow.
    Refused(FlowId, Refusal),
    /// Ends a flow, and resets the guest's connection, even if an earlier router has accepted that.
    Reset(FlowId, FlowKey),
    /// Replaces a link's private networks. Its flows to the outside continue.
    SetNetworks(LinkId, Vec<Attachment>),
}

/// A message from the router.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromRouter {
    /// The first message: the router is in its jail, or cannot enter it for this reason.
    Started(Result<(), String>),
    /// Asks for a socket.
    Open(FlowId, FlowKey),
    /// A flow has ended.
    Closed(FlowId),
    /// The guest's card has been closed.
    Detached(LinkId),
}
