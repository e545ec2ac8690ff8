//! Builds and checks frames, independently of the router's own code and of smoltcp.

use std::net::{Ipv4Addr, SocketAddrV4};

use crate::addresses::{GUEST_MAC, ROUTER_MAC};
use crate::frames::{ARP, ETHERNET_HEADER, IPV4, MTU};

/// The protocol number of ICMP.
pub const ICMP: u8 = 1;
/// The protocol number of TCP.
pub const TCP: u8 = 6;
/// The protocol number of UDP.
pub const UDP: u8 = 17;
/// The TCP flag FIN.
pub const FIN: u8 = 1;
/// The TCP flag SYN.
pub const SYN: u8 = 2;
/// The TCP flag RST.
pub const RST: u8 = 4;
/// The TCP flag ACK.
pub const ACK: u8 = 16;
/// The offset of an IP packet's payload in its frame.
pub const PAYLOAD: usize = ETHERNET_HEADER + 20;

/// A TCP segment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Segment {
    /// The flags.
    pub flags: u8,
    /// The sequence number.
    pub seq: u32,
    /// The acknowledgement number.
    pub ack: u32,
    /// The window, without scaling.
    pub window: u16,
    /// The options, in whole words.
    pub options: Vec<u8>,
    /// The payload.
    pub data: Vec<u8>,
}

impl Segment {
    /// Returns the segment in a well-formed frame, if that has one.
    #[must_use]
    pub fn parse(frame: &[u8]) -> Option<Self> {
        if frame[12..14] != IPV4 || frame[23] != TCP {
            return None;
        }

        let bytes = &frame[PAYLOAD..];
        let number = |at: usize| u32::from(word(bytes, at)) << 16 | u32::from(word(bytes, at + 2));
        let (header, data) = bytes.split_at(usize::from(bytes[12] >> 4) * 4);
        let options = header[20..].to_vec();
        Some(Self { flags: bytes[13], seq: number(4), ack: number(8), window: word(bytes, 14), options, data: data.to_vec() })
    }

    /// Returns the sequence number that follows this segment.
    #[must_use]
    pub fn end(&self) -> u32 {
        self.seq.wrapping_add(u32::from(length(self.data.len())) + (self.flags & (SYN | FIN)).count_ones())
    }

    /// Builds a frame with this segment.
    #[must_use]
    pub fn frame(&self, from: SocketAddrV4, to: SocketAddrV4) -> Vec<u8> {
        let mut bytes = [from.port(), to.port()].map(u16::to_be_bytes).concat();
        bytes.extend([self.seq, self.ack].map(u32::to_be_bytes).concat());
        bytes.extend((length(20 + self.options.len()) << 10 | u16::from(self.flags)).to_be_bytes());
        bytes.extend([self.window, 0, 0].map(u16::to_be_bytes).concat());
        bytes.extend(&self.options);
        bytes.extend(&self.data);
        with_checksum(ip(*from.ip(), *to.ip(), TCP, &bytes), 16)
    }
}

/// Builds a frame from a guest to the router.
#[must_use]
pub fn frame(ethertype: [u8; 2], payload: &[u8]) -> Vec<u8> {
    [&ROUTER_MAC[..], &GUEST_MAC, &ethertype, payload].concat()
}

/// Builds a batch of one frame.
#[must_use]
pub fn batch(frame: &[u8]) -> Vec<u8> {
    [&length(frame.len()).to_le_bytes(), frame].concat()
}

/// Builds a frame with an IP packet.
#[must_use]
pub fn ip(from: Ipv4Addr, to: Ipv4Addr, protocol: u8, payload: &[u8]) -> Vec<u8> {
    let header = [0x45, 0, 0, 0, 0, 7, 0, 0, 64, protocol, 0, 0];
    with_header(frame(IPV4, &[&header[..], &from.octets(), &to.octets(), payload].concat()), 0)
}

/// Builds a frame with a UDP datagram.
#[must_use]
pub fn udp(from: SocketAddrV4, to: SocketAddrV4, data: &[u8]) -> Vec<u8> {
    let header = [from.port(), to.port(), length(8 + data.len()), 0].map(u16::to_be_bytes).concat();
    with_checksum(ip(*from.ip(), *to.ip(), UDP, &[&header, data].concat()), 6)
}

/// Builds a frame with an ICMP message. `body` follows the checksum.
#[must_use]
pub fn icmp(from: Ipv4Addr, to: Ipv4Addr, kind: u8, code: u8, body: &[u8]) -> Vec<u8> {
    with_checksum(ip(from, to, ICMP, &[&[kind, code, 0, 0], body].concat()), 2)
}

/// Builds an ARP request (operation 1) or reply (2).
#[must_use]
pub fn arp(operation: u8, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    frame(ARP, &[&[0, 1, 8, 0, 6, 4, 0, operation][..], &GUEST_MAC, &sender.octets(), &[0; 6], &target.octets()].concat())
}

/// Builds a DNS query.
#[must_use]
pub fn query(name: &str, kind: u16) -> Vec<u8> {
    let mut bytes = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.').chain([""]) {
        bytes.push(u8::try_from(label.len()).expect("a short label"));
        bytes.extend(label.as_bytes());
    }
    bytes.extend([kind, 1].map(u16::to_be_bytes).concat());
    bytes
}

/// Divides the IP packet of a frame into fragments that fit the MTU.
#[must_use]
pub fn fragments(frame: &[u8]) -> Vec<Vec<u8>> {
    let (header, payload) = frame.split_at(PAYLOAD);
    let fragment = |(index, piece): (usize, &[u8])| {
        let offset = index * (MTU - 20);
        let has_more = offset + piece.len() < payload.len();
        with_header([header, piece].concat(), u16::from(has_more) << 13 | length(offset / 8))
    };
    payload.chunks(MTU - 20).enumerate().map(fragment).collect()
}

/// Returns the frames with fragments joined.
///
/// # Panics
/// If a frame exceeds the MTU, a length or checksum is wrong, or fragments are out of order.
#[must_use]
pub fn verified(frames: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let mut whole: Vec<Vec<u8>> = Vec::new();
    for frame in frames {
        assert!(frame.len() <= ETHERNET_HEADER + MTU, "a frame of {} bytes", frame.len());
        if frame[12..14] == ARP {
            whole.push(frame.clone());
            continue;
        }
        assert_eq!(usize::from(word(frame, 16)), frame.len() - ETHERNET_HEADER, "the IP length");
        assert_eq!(sum(&frame[ETHERNET_HEADER..PAYLOAD]), u16::MAX, "the IP checksum");

        let offset = usize::from(word(frame, 20) & 0x1fff) * 8;
        if offset == 0 {
            whole.push(frame[..PAYLOAD].to_vec());
        }
        let packet = whole.last_mut().expect("a first fragment");
        assert_eq!((packet.len() - PAYLOAD, word(packet, 18)), (offset, word(frame, 18)), "the fragment's offset and ID");
        packet.extend(&frame[PAYLOAD..]);

        if word(frame, 20) & 0x2000 == 0 {
            assert_eq!(payload_sum(packet), u16::MAX, "the checksum of protocol {}", packet[23]);
        }
    }
    whole
}

/// Returns the big-endian number at an offset.
#[must_use]
pub fn word(bytes: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([bytes[at], bytes[at + 1]])
}

fn with_header(mut frame: Vec<u8>, fragment_field: u16) -> Vec<u8> {
    let len = length(frame.len() - ETHERNET_HEADER);
    frame[16..18].copy_from_slice(&len.to_be_bytes());
    frame[20..22].copy_from_slice(&fragment_field.to_be_bytes());
    frame[24..26].fill(0);

    let checksum = !sum(&frame[ETHERNET_HEADER..PAYLOAD]);
    frame[24..26].copy_from_slice(&checksum.to_be_bytes());
    frame
}

fn with_checksum(mut frame: Vec<u8>, at: usize) -> Vec<u8> {
    let checksum = !payload_sum(&frame);
    frame[PAYLOAD + at..][..2].copy_from_slice(&checksum.to_be_bytes());
    frame
}

fn payload_sum(frame: &[u8]) -> u16 {
    let payload = &frame[PAYLOAD..];
    match frame[23] {
        ICMP => sum(payload),
        protocol => sum(&[&frame[26..PAYLOAD], &[0, protocol], &length(payload.len()).to_be_bytes(), payload].concat()),
    }
}

/// The one's complement sum of RFC 1071.
fn sum(bytes: &[u8]) -> u16 {
    let total: u64 = bytes.chunks(2).map(|pair| u64::from(pair[0]) << 8 | u64::from(*pair.get(1).unwrap_or(&0))).sum();
    total.checked_sub(1).map_or(0, |total| u16::try_from(total % 0xffff + 1).expect("a remainder"))
}

fn length(len: usize) -> u16 {
    u16::try_from(len).expect("a length within a packet")
}
