//! Finds out whether an address belongs to this host.

use std::io;
use std::net::Ipv4Addr;

use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};

// Constants from linux/netlink.h and linux/rtnetlink.h.
const NLMSG_ERROR: u16 = 2;
const NLM_F_REQUEST: u16 = 1;
const RTM_GETROUTE: u16 = 26;
const RTA_DST: u16 = 1;
const RTN_UNICAST: u8 = 1;
const AF_INET: u8 = 2;
const HEADER_BYTES: usize = 16;
/// Offset of `rtm_type` in a response.
const ROUTE_TYPE: usize = HEADER_BYTES + 7;

/// Returns whether packets to an address are delivered to this host: if it is its own, a broadcast or a multicast address. So is
/// one for which that cannot be determined, so that the policy fails closed.
pub(crate) fn is_own(address: Ipv4Addr) -> bool {
    address.is_loopback() || address.is_unspecified() || is_routed_here(address).unwrap_or(true)
}

/// Asks the kernel for its route, so that addresses count which were added since the node has started.
fn is_routed_here(address: Ipv4Addr) -> io::Result<bool> {
    let route = [AF_INET, 32, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    let body = [&route[..], &8_u16.to_ne_bytes(), &RTA_DST.to_ne_bytes(), &address.octets()].concat();
    let len = u32::try_from(HEADER_BYTES + body.len()).expect("a constant");
    let request = [&len.to_ne_bytes()[..], &RTM_GETROUTE.to_ne_bytes(), &NLM_F_REQUEST.to_ne_bytes(), &[0; 8], &body].concat();

    // The kernel responds during `send`.
    let socket = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
    rustix::net::send(&socket, &request, SendFlags::empty())?;
    let mut response = [0; ROUTE_TYPE + 1];
    rustix::net::recv(&socket, &mut response, RecvFlags::DONTWAIT)?;

    if u16::from_ne_bytes([response[4], response[5]]) != NLMSG_ERROR {
        return Ok(response[ROUTE_TYPE] != RTN_UNICAST);
    }
    let code = response[HEADER_BYTES..].first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
    match Errno::from_raw_os_error(-code) {
        // A proxy may still reach an address to which the host has no route.
        Errno::NETUNREACH | Errno::HOSTUNREACH => Ok(false),
        error => Err(error.into()),
    }
}
