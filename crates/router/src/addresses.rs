//! The addresses that guests see. Guests and their images keep them, so they must not change.

use std::net::Ipv4Addr;

/// The address of every guest that is on no private network. It is the same on all nodes, so that a branch can still send on its
/// parent's connections, and gets a reset.
pub const GUEST: Ipv4Addr = Ipv4Addr::new(10, 241, 0, 2);
/// The gateway of [`GUEST`].
pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 241, 0, 1);
/// The gateway of the members of private networks, whose addresses share its prefix.
pub const PRIVATE_GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 240, 0, 1);
/// The address of the node's DNS server, as the agent writes it into a guest.
pub const NAME_SERVER: Ipv4Addr = Ipv4Addr::new(169, 254, 0, 53);
/// The prefix length of private addresses.
pub const PRIVATE_PREFIX: u8 = 16;

/// The MAC address of a guest's card, until the guest sends from another.
pub(crate) const GUEST_MAC: [u8; 6] = *b"\x02farfk";
/// The router's MAC address.
pub(crate) const ROUTER_MAC: [u8; 6] = *b"\x02route";

/// Returns whether an address is in the range of private networks.
#[must_use]
pub fn is_private(address: Ipv4Addr) -> bool {
    (address.to_bits() ^ PRIVATE_GATEWAY.to_bits()) >> (32 - PRIVATE_PREFIX) == 0
}
