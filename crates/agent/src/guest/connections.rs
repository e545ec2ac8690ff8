//! Resets the TCP connections that a fork, a move or a resume has cut off, so that no program waits for them. Uses sock_diag(7),
//! and needs a kernel with `CONFIG_INET_DIAG_DESTROY`.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

use crate::protocol::Address;

// Constants from linux/netlink.h, linux/sock_diag.h and linux/inet_diag.h.
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
const NLM_F_REQUEST: u16 = 0x1;
const NLM_F_ACK: u16 = 0x4;
const NLM_F_DUMP: u16 = 0x300;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const IPPROTO_TCP: u8 = 6;
const HEADER_BYTES: usize = 16;
/// Size of `struct inet_diag_sockid`, and the offsets of its addresses.
const ID_BYTES: usize = 48;
const LOCAL: usize = 4;
const PEER: usize = 20;
/// The states in which a program may wait: ESTABLISHED, SYN_SENT, FIN_WAIT1, FIN_WAIT2, CLOSE_WAIT, LAST_ACK and CLOSING.
const STATES: u32 = 1 << 1 | 1 << 2 | 1 << 4 | 1 << 5 | 1 << 8 | 1 << 9 | 1 << 11;

type SocketId = [u8; ID_BYTES];

/// A change of the machine's network.
pub(super) struct Change<'a> {
    pub(super) old: &'a Address,
    /// `None` if the machine has no network any more. Its interface then keeps the old address.
    pub(super) new: Option<&'a Address>,
    /// Whether the members of its private networks know this machine: it is resumed, or they are copied with it.
    pub(super) keeps_members: bool,
}

impl Change<'_> {
    fn cuts_off(&self, local: Ipv4Addr, peer: Ipv4Addr) -> bool {
        let own = Ipv4Addr::from(self.old.address);
        let keeps_address = self.new.is_none_or(|new| new.address == self.old.address);
        let is_in_subnet = (peer.to_bits() ^ own.to_bits()).leading_zeros() >= self.old.prefix.into();
        let is_member = is_in_subnet && self.old.gateway != Some(peer.octets());

        let survives = keeps_address && (peer == own || self.keeps_members && is_member);
        local == own && !survives
    }
}

/// Resets the connections that a change has cut off. Their programs get `ECONNABORTED`.
pub(super) fn reset(change: &Change<'_>) -> io::Result<()> {
    let socket =
        rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, Some(netlink::SOCK_DIAG))?;

    // An IPv6 socket may have an IPv4 connection, as those of Java do.
    for family in [AF_INET, AF_INET6] {
        for id in exchange(&socket, SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, family, &[0; ID_BYTES])? {
            let ends = address_at(&id, LOCAL, family).zip(address_at(&id, PEER, family));
            if !ends.is_some_and(|(local, peer)| change.cuts_off(local, peer)) {
                continue;
            }
            match exchange(&socket, SOCK_DESTROY, NLM_F_ACK, family, &id) {
                // The connection has been closed meanwhile.
                Ok(_) | Err(Errno::NOENT) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(())
}

fn address_at(id: &SocketId, at: usize, family: u8) -> Option<Ipv4Addr> {
    match family {
        AF_INET => Some(Ipv4Addr::from(*id[at..].first_chunk::<4>()?)),
        _ => Ipv6Addr::from(*id[at..].first_chunk::<16>()?).to_ipv4_mapped(),
    }
}

/// Sends a `struct inet_diag_req_v2`, and returns the sockets that the response lists.
fn exchange(socket: &OwnedFd, kind: u16, flags: u16, family: u8, id: &SocketId) -> Result<Vec<SocketId>, Errno> {
    let body = [&[family, IPPROTO_TCP, 0, 0], &STATES.to_ne_bytes()[..], id].concat();
    let len = u32::try_from(HEADER_BYTES + body.len()).expect("a constant");
    let request =
        [&len.to_ne_bytes()[..], &kind.to_ne_bytes(), &(NLM_F_REQUEST | flags).to_ne_bytes(), &[0; 8], &body].concat();
    rustix::net::send(socket, &request, SendFlags::empty())?;

    let mut ids = Vec::new();
    let mut buffer = [0; 8 << 10];
    loop {
        let (len, _) = rustix::io::retry_on_intr(|| rustix::net::recv(socket, &mut buffer, RecvFlags::empty()))?;
        let mut messages = &buffer[..len];
        while let Some((header, body)) = messages.split_first_chunk::<HEADER_BYTES>() {
            if let NLMSG_ERROR | NLMSG_DONE = u16::from_ne_bytes([header[4], header[5]]) {
                return match body.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code)) {
                    0 => Ok(ids),
                    code => Err(Errno::from_raw_os_error(-code)),
                };
            }

            // The ID follows four bytes of `struct inet_diag_msg`.
            ids.extend(body.get(4..).and_then(<[u8]>::first_chunk::<ID_BYTES>));
            let len = u32::from_ne_bytes([header[0], header[1], header[2], header[3]]) as usize;
            messages = messages.get(len.max(HEADER_BYTES).next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_connections_that_cannot_continue_are_cut_off() {
        let member = Address { address: [10, 240, 7, 7], prefix: 16, gateway: Some([10, 240, 0, 1]) };
        let other = Address { address: [10, 241, 0, 2], prefix: 30, gateway: Some([10, 241, 0, 1]) };

        // The peers are the machine itself, another member, the gateway and a host outside.
        let peers = [[10, 240, 7, 7], [10, 240, 9, 9], [10, 240, 0, 1], [203, 0, 113, 1]];
        for (new, keeps_members, expected) in [
            (Some(&member), true, [false, false, true, true]),
            (Some(&member), false, [false, true, true, true]),
            (None, false, [false, true, true, true]),
            (Some(&other), true, [true; 4]),
        ] {
            let change = Change { old: &member, new, keeps_members };
            assert_eq!(
                peers.map(|peer| change.cuts_off(member.address.into(), peer.into())),
                expected,
                "{new:?} {keeps_members}"
            );
            assert!(!change.cuts_off(Ipv4Addr::LOCALHOST, Ipv4Addr::LOCALHOST));
        }
    }
}
