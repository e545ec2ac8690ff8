//! Parses a guest's IP packets, and builds all packets for it other than those of TCP connections.

use std::net::{Ipv4Addr, SocketAddrV4};

use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    Icmpv4DstUnreachable, Icmpv4Message, Icmpv4Packet, IpProtocol, Ipv4Packet, Ipv4Repr, TcpPacket, UdpPacket, checksum,
};

use crate::addresses::ROUTER_MAC;
use crate::frames::{ARP, IPV4, MTU, Output};
use crate::protocol::{FlowKey, Protocol};

pub(crate) const IP_HEADER: usize = 20;
pub(crate) const TCP_HEADER: usize = 20;
/// Size of a UDP header, and of an ICMP header.
pub(crate) const DATAGRAM_HEADER: usize = 8;
/// The start of an ARP request for an IPv4 address on Ethernet. The sender's and the target's addresses follow.
const ARP_REQUEST: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 1];
pub(crate) const ARP_SENDER: std::ops::Range<usize> = 14..18;
pub(crate) const ARP_TARGET: std::ops::Range<usize> = 24..28;
const HOP_LIMIT: u8 = 64;

/// Returns an IPv4 packet without the padding of its frame.
pub(crate) fn parse(bytes: &[u8]) -> Option<Ipv4Packet<&[u8]>> {
    let packet = Ipv4Packet::new_checked(bytes).ok().filter(|packet| packet.version() == 4)?;
    Some(Ipv4Packet::new_unchecked(&bytes[..packet.total_len().into()]))
}

pub(crate) fn is_fragment(packet: &Ipv4Packet<&[u8]>) -> bool {
    packet.more_frags() || packet.frag_offset() != 0
}

/// Returns the key of a whole packet's flow, or `None` if the router does not carry such packets.
pub(crate) fn key_of(packet: &Ipv4Packet<&[u8]>) -> Option<FlowKey> {
    let (protocol, guest_port, port) = match packet.next_header() {
        IpProtocol::Tcp => {
            let segment = TcpPacket::new_checked(packet.payload()).ok()?;
            (Protocol::Tcp, segment.src_port(), segment.dst_port())
        }
        IpProtocol::Udp => {
            let datagram = UdpPacket::new_checked(packet.payload()).ok()?;
            (Protocol::Udp, datagram.src_port(), datagram.dst_port())
        }
        IpProtocol::Icmp => {
            let message = Icmpv4Packet::new_checked(packet.payload()).ok()?;
            if message.msg_type() != Icmpv4Message::EchoRequest {
                return None;
            }
            (Protocol::Ping, message.echo_ident(), 0)
        }
        _ => return None,
    };
    Some(FlowKey { guest_port, protocol, destination: SocketAddrV4::new(packet.dst_addr(), port) })
}

/// Returns the bytes that a datagram socket takes for a packet that has a key: the payload of UDP, or the whole ICMP message.
pub(crate) fn datagram_of<'a>(packet: &Ipv4Packet<&'a [u8]>) -> &'a [u8] {
    match packet.next_header() {
        IpProtocol::Udp => UdpPacket::new_unchecked(packet.payload()).payload(),
        _ => packet.payload(),
    }
}

/// Builds an IP packet. The payload must fit into one.
pub(crate) fn ip(source: Ipv4Addr, destination: Ipv4Addr, protocol: IpProtocol, payload: &[u8]) -> Vec<u8> {
    let header = Ipv4Repr {
        src_addr: source,
        dst_addr: destination,
        next_header: protocol,
        payload_len: payload.len(),
        hop_limit: HOP_LIMIT,
    };
    let mut bytes = [&[0; IP_HEADER], payload].concat();
    header.emit(&mut Ipv4Packet::new_unchecked(&mut bytes), &ChecksumCapabilities::default());
    bytes
}

/// Builds a UDP packet. Returns `None` if the payload is too large.
pub(crate) fn udp(source: SocketAddrV4, destination: SocketAddrV4, payload: &[u8]) -> Option<Vec<u8>> {
    u16::try_from(IP_HEADER + DATAGRAM_HEADER + payload.len()).ok()?;

    let mut datagram = UdpPacket::new_unchecked([&[0; DATAGRAM_HEADER], payload].concat());
    datagram.set_src_port(source.port());
    datagram.set_dst_port(destination.port());
    datagram.set_len(u16::try_from(DATAGRAM_HEADER + payload.len()).ok()?);
    datagram.fill_checksum(&(*source.ip()).into(), &(*destination.ip()).into());
    Some(ip(*source.ip(), *destination.ip(), IpProtocol::Udp, &datagram.into_inner()))
}

/// Builds the reply to a ping, with the sequence number and the data of an ICMP echo message.
pub(crate) fn echo_reply(key: FlowKey, guest: Ipv4Addr, message: &[u8]) -> Option<Vec<u8>> {
    u16::try_from(IP_HEADER + message.len()).ok()?;

    let mut reply = Icmpv4Packet::new_checked(message.to_vec()).ok()?;
    reply.set_msg_type(Icmpv4Message::EchoReply);
    // The host's kernel has replaced the identifier with that of its socket.
    reply.set_echo_ident(key.guest_port);
    reply.fill_checksum();
    Some(ip(*key.destination.ip(), guest, IpProtocol::Icmp, &reply.into_inner()))
}

/// Builds a SYN for an established connection. The guest responds with its sequence numbers (RFC 5961, section 4), which a reset
/// needs.
pub(crate) fn tcp_probe(key: FlowKey, guest: Ipv4Addr) -> Vec<u8> {
    let mut segment = TcpPacket::new_unchecked([0; TCP_HEADER]);
    segment.set_src_port(key.destination.port());
    segment.set_dst_port(key.guest_port);
    segment.set_header_len(u8::try_from(TCP_HEADER).expect("a constant"));
    segment.set_syn(true);
    segment.fill_checksum(&(*key.destination.ip()).into(), &guest.into());
    ip(*key.destination.ip(), guest, IpProtocol::Tcp, &segment.into_inner())
}

/// Builds the bare acknowledgement that would follow a guest's segment. It has no TCP checksum.
pub(crate) fn duplicate_ack(packet: &Ipv4Packet<&[u8]>) -> Vec<u8> {
    let original = TcpPacket::new_unchecked(packet.payload());
    let mut segment = TcpPacket::new_unchecked(packet.payload()[..TCP_HEADER].to_vec());
    segment.set_seq_number(original.seq_number() + original.segment_len());
    segment.set_header_len(u8::try_from(TCP_HEADER).expect("a constant"));
    segment.clear_flags();
    segment.set_ack(true);
    ip(packet.src_addr(), packet.dst_addr(), IpProtocol::Tcp, &segment.into_inner())
}

/// Fills in the checksum of a TCP packet without IP options, whose checksum field is zero. It adds wider words than smoltcp does,
/// which is faster. The sum does not depend on the byte order (RFC 1071, section 2).
pub(crate) fn fill_tcp_checksum(packet: &mut [u8]) {
    let (header, segment) = packet.split_at_mut(IP_HEADER);
    let (words, rest) = segment.as_chunks::<4>();
    let sum: u64 = words.iter().map(|word| u64::from(u32::from_ne_bytes(*word))).sum();

    let len = u16::try_from(segment.len()).expect("at most the MTU");
    let addresses = checksum::data(&header[IP_HEADER - 8..]);
    let parts = [addresses, u8::from(IpProtocol::Tcp).into(), len, checksum::data(&sum.to_ne_bytes()), checksum::data(rest)];
    TcpPacket::new_unchecked(segment).set_checksum(!checksum::combine(&parts));
}

/// Tells a guest that its packet was not delivered. ICMP errors and later fragments get no response (RFC 1122, section 3.2.2).
pub(crate) fn send_unreachable(output: &mut Output, from: Ipv4Addr, code: Icmpv4DstUnreachable, packet: &Ipv4Packet<&[u8]>) {
    let is_ping = packet.payload().first() == Some(&Icmpv4Message::EchoRequest.into());
    if packet.frag_offset() != 0 || packet.next_header() == IpProtocol::Icmp && !is_ping {
        return;
    }

    let bytes = packet.as_ref();
    let quoted = &bytes[..bytes.len().min(usize::from(packet.header_len()) + DATAGRAM_HEADER)];
    let mut message = Icmpv4Packet::new_unchecked([&[0; DATAGRAM_HEADER], quoted].concat());
    message.set_msg_type(Icmpv4Message::DstUnreachable);
    message.set_msg_code(code.into());
    message.fill_checksum();
    output.push(IPV4, &ip(from, packet.src_addr(), IpProtocol::Icmp, &message.into_inner()));
}

/// Sends a packet that [`ip`] has built, in fragments if it exceeds the MTU.
pub(crate) fn send(output: &mut Output, packet: &[u8], fragment_id: u16) {
    if packet.len() <= MTU {
        return output.push(IPV4, packet);
    }

    let (header, payload) = packet.split_at(IP_HEADER);
    let mut offset = 0_usize;
    for piece in payload.chunks(MTU - IP_HEADER) {
        let mut fragment = Ipv4Packet::new_unchecked([header, piece].concat());
        fragment.set_total_len(u16::try_from(IP_HEADER + piece.len()).expect("at most the MTU"));
        fragment.set_ident(fragment_id);
        fragment.set_dont_frag(false);
        fragment.set_frag_offset(u16::try_from(offset).expect("an offset within a packet"));
        offset += piece.len();
        fragment.set_more_frags(offset < payload.len());
        fragment.fill_checksum();
        output.push(IPV4, &fragment.into_inner());
    }
}

/// Responds to an ARP request for any address other than the guest's own, since all packets pass through the router.
pub(crate) fn answer_arp(output: &mut Output, guest: Ipv4Addr, request: &[u8]) {
    let Some(target) = request.get(ARP_TARGET).filter(|_| request.starts_with(&ARP_REQUEST)) else { return };
    // A probe for duplicate addresses has no sender, and an announcement has its sender as the target.
    if target == guest.octets() || request[ARP_SENDER] == [0; 4] || request[ARP_SENDER] == *target {
        return;
    }

    let sender = &request[ARP_REQUEST.len()..ARP_SENDER.end];
    output.push(ARP, &[&ARP_REQUEST[..7], &[2], &ROUTER_MAC, target, sender].concat());
}
