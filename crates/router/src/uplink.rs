//! Translates the frames between a member of private networks and its tap. The guest has only its private address, while the host
//! and its firewall know it by the address of the tap.

use std::net::Ipv4Addr;

use smoltcp::wire::{Icmpv4Message, Icmpv4Packet, IpProtocol, Ipv4Packet, checksum};

use crate::frames::{ARP, ETHERNET_HEADER, IPV4};
use crate::packets::{ARP_SENDER, ARP_TARGET, DATAGRAM_HEADER, IP_HEADER};

const SOURCE: usize = 12;
const DESTINATION: usize = 16;
const IP_CHECKSUM: usize = 10;
const TCP_CHECKSUM: usize = 16;
const UDP_CHECKSUM: usize = 6;

/// An address, and the one that replaces it.
#[derive(Clone, Copy)]
pub(crate) struct Mapping {
    pub(crate) from: Ipv4Addr,
    pub(crate) to: Ipv4Addr,
}

/// Replaces the guest's address in a frame. The gateway's is replaced only in ARP, so the guest sees the host's real address.
pub(crate) fn translate(frame: &mut [u8], guest: Mapping, gateway: Mapping) {
    let Some((header, packet)) = frame.split_at_mut_checked(ETHERNET_HEADER) else { return };
    if header.ends_with(&ARP) {
        translate_arp(packet, [guest, gateway]);
    } else if header.ends_with(&IPV4) {
        translate_ip(packet, guest);
        translate_quoted(packet, guest);
    }
}

fn translate_arp(packet: &mut [u8], mappings: [Mapping; 2]) {
    for field in [ARP_SENDER, ARP_TARGET] {
        let Some(address) = packet.get_mut(field) else { return };
        if let Some(mapping) = mappings.iter().find(|mapping| *address == mapping.from.octets()) {
            address.copy_from_slice(&mapping.to.octets());
        }
    }
}

/// Translates an IP packet, which may be truncated.
fn translate_ip(packet: &mut [u8], mapping: Mapping) {
    if packet.len() < IP_HEADER {
        return;
    }
    let header = Ipv4Packet::new_unchecked(&*packet);
    let payload = usize::from(header.header_len()).max(IP_HEADER);
    let protocol = (header.frag_offset() == 0).then(|| header.next_header());

    for field in [SOURCE, DESTINATION] {
        if packet[field..field + 4] != mapping.from.octets() {
            continue;
        }
        packet[field..field + 4].copy_from_slice(&mapping.to.octets());
        adjust_checksum(packet, IP_CHECKSUM, mapping);

        // A UDP checksum of zero means that there is none.
        let udp_checksum = packet.get(payload + UDP_CHECKSUM..payload + DATAGRAM_HEADER);
        match protocol {
            Some(IpProtocol::Tcp) => adjust_checksum(packet, payload + TCP_CHECKSUM, mapping),
            Some(IpProtocol::Udp) if udp_checksum != Some(&[0, 0]) => adjust_checksum(packet, payload + UDP_CHECKSUM, mapping),
            _ => {}
        }
    }
}

/// Translates the packet that an ICMP error quotes, by which the receiver finds its socket.
fn translate_quoted(bytes: &mut [u8], mapping: Mapping) {
    let Ok(mut packet) = Ipv4Packet::new_checked(bytes) else { return };
    if packet.next_header() != IpProtocol::Icmp || packet.more_frags() || packet.frag_offset() != 0 {
        return;
    }

    let message = packet.payload_mut();
    let is_error =
        |kind| matches!(kind, Icmpv4Message::DstUnreachable | Icmpv4Message::TimeExceeded | Icmpv4Message::ParamProblem);
    if message.len() > DATAGRAM_HEADER && is_error(message[0].into()) {
        translate_ip(&mut message[DATAGRAM_HEADER..], mapping);
        Icmpv4Packet::new_unchecked(message).fill_checksum();
    }
}

/// Updates a checksum for a replaced address (RFC 1624).
fn adjust_checksum(packet: &mut [u8], at: usize, mapping: Mapping) {
    let Some(field) = packet.get_mut(at..).and_then(<[u8]>::first_chunk_mut::<2>) else { return };
    let removed = !checksum::data(&mapping.from.octets());
    let added = checksum::data(&mapping.to.octets());
    let adjusted = !checksum::combine(&[!u16::from_be_bytes(*field), removed, added]);

    // Both values stand for zero, and UDP reserves one of them.
    *field = if adjusted == 0 { u16::MAX } else { adjusted }.to_be_bytes();
}
