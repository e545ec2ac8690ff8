//! A guest's link to the network.

use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;

use agent::protocol::Address;
use router::addresses::{PRIVATE_GATEWAY, PRIVATE_PREFIX};
use router::protocol::{Attachment, LinkId};
use serde::{Deserialize, Serialize};
use vm::Framing;

/// The ID by which the policy knows a guest that has a way out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum GuestId {
    /// A guest with a tap, by its address there. The host's firewall keeps other guests from using that.
    Tap(Ipv4Addr),
    /// A guest whose flows the router relays. All such guests may have the same address.
    Routed(LinkId),
}

/// The addresses of a connected guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// `None` if the guest is only on internal networks.
    pub guest: Option<GuestId>,
    pub(crate) address: Ipv4Addr,
    pub(crate) prefix: u8,
    pub(crate) gateway: Ipv4Addr,
    /// `None` if the guest's card is connected to a tap.
    pub(crate) in_router: Option<LinkId>,
}

impl Link {
    /// Returns the configuration of the guest's interface.
    #[must_use]
    pub fn interface(self) -> Address {
        Address { address: self.address.octets(), prefix: self.prefix, gateway: Some(self.gateway.octets()) }
    }

    /// Returns the address at which the host reaches the guest, if it has a tap, or else that of its interface.
    #[must_use]
    pub fn address(self) -> Ipv4Addr {
        match self.guest {
            Some(GuestId::Tap(address)) => address,
            _ => self.address,
        }
    }
}

/// A new link, which exists until its descriptor and all copies of that are closed.
#[derive(Debug)]
pub struct Plug {
    /// The guest's addresses.
    pub link: Link,
    /// The descriptor for the guest's card.
    pub descriptor: OwnedFd,
    /// The format of its messages.
    pub framing: Framing,
}

/// A guest's place on private networks.
#[derive(Clone, Debug)]
pub struct Membership {
    /// The guest's address on all of them.
    pub address: Ipv4Addr,
    /// The networks, with the guest's names on each.
    pub networks: Vec<Attachment>,
}

/// Returns a random address for a member of private networks.
#[must_use]
pub fn random_private_address() -> Ipv4Addr {
    let subnets = 1 << (24 - PRIVATE_PREFIX);
    // Some programs take addresses that end in 0, 1 or 255 for those of a network, a gateway or a broadcast.
    let offset = fastrand::u32(..subnets) << 8 | fastrand::u32(2..255);
    Ipv4Addr::from_bits(PRIVATE_GATEWAY.to_bits() & !0xff | offset)
}
