//! Counts a guest's outbound TCP and UDP traffic by destination, for its ledger of effects.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};

use serde::{Deserialize, Serialize};

/// Maximum number of destinations. Further ones are added up under 0.0.0.0:0.
pub const FLOWS_MAX: usize = 256;

const ETHERNET_HEADER: usize = 14;
const IPV4: [u8; 2] = [0x08, 0x00];
const TCP: u8 = 6;
const UDP: u8 = 17;
const SYN_AND_ACK: u8 = 0x12;

/// The traffic with one destination. Bytes are payload, including retransmissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flow {
    /// The destination.
    pub peer: SocketAddrV4,
    /// TCP if `true`, or else UDP.
    pub is_tcp: bool,
    /// Number of TCP connections that the destination has accepted.
    pub connections: u64,
    /// Bytes from the guest.
    pub sent_bytes: u64,
    /// Bytes to the guest.
    pub received_bytes: u64,
}

/// The flows of one network card.
#[derive(Debug, Default)]
pub(crate) struct Flows(BTreeMap<(SocketAddrV4, bool), Flow>);

struct Packet {
    source: SocketAddrV4,
    destination: SocketAddrV4,
    is_tcp: bool,
    is_accepting: bool,
    payload_bytes: u64,
}

impl Flows {
    /// Counts an Ethernet frame. A flow begins with a datagram from the guest, or when a peer accepts its connection, so refused
    /// and inbound connections do not count.
    pub(crate) fn count(&mut self, frame: &[u8], is_from_guest: bool) {
        let Some(Packet { source, destination, is_tcp, is_accepting, payload_bytes }) = parse(frame) else { return };
        let mut peer = if is_from_guest { destination } else { source };
        let begins = if is_tcp { is_accepting && !is_from_guest } else { is_from_guest };
        if !self.0.contains_key(&(peer, is_tcp)) && self.0.len() >= FLOWS_MAX {
            peer = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0);
        }
        if begins {
            self.0.entry((peer, is_tcp)).or_insert(Flow { peer, is_tcp, connections: 0, sent_bytes: 0, received_bytes: 0 });
        }
        if let Some(flow) = self.0.get_mut(&(peer, is_tcp)) {
            flow.connections += u64::from(begins && is_tcp);
            *if is_from_guest { &mut flow.sent_bytes } else { &mut flow.received_bytes } += payload_bytes;
        }
    }

    pub(crate) fn all(&self) -> Vec<Flow> {
        self.0.values().copied().collect()
    }
}

impl FromIterator<Flow> for Flows {
    fn from_iter<I: IntoIterator<Item = Flow>>(flows: I) -> Self {
        Self(flows.into_iter().map(|flow| ((flow.peer, flow.is_tcp), flow)).collect())
    }
}

/// Parses a TCP or UDP packet, or the first fragment of one.
fn parse(frame: &[u8]) -> Option<Packet> {
    let (ethernet, packet) = frame.split_at_checked(ETHERNET_HEADER)?;
    let number = |bytes: &[u8], at: usize| Some(u16::from_be_bytes(*bytes.get(at..)?.first_chunk()?));
    let fragment_offset = number(packet, 6)? & 0x1FFF;
    if !ethernet.ends_with(&IPV4) || fragment_offset != 0 {
        return None;
    }
    let segment = packet.get(usize::from(packet[0] & 0xF) * 4..usize::from(number(packet, 2)?))?;
    let (is_tcp, payload_bytes) = match *packet.get(9)? {
        TCP => (true, segment.len().checked_sub(usize::from(segment.get(12)? >> 4) * 4)?),
        UDP => (false, usize::from(number(segment, 4)?).checked_sub(8)?),
        _ => return None,
    };
    let address = |at: usize, port_at: usize| {
        Some(SocketAddrV4::new(Ipv4Addr::from(*packet.get(at..)?.first_chunk::<4>()?), number(segment, port_at)?))
    };
    let is_accepting = is_tcp && segment.get(13)? & SYN_AND_ACK == SYN_AND_ACK;
    Some(Packet {
        source: address(12, 0)?,
        destination: address(16, 2)?,
        is_tcp,
        is_accepting,
        payload_bytes: payload_bytes as u64,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts a segment between the guest and a port of 192.0.2.1.
    fn tcp(flows: &mut Flows, port: u16, is_from_guest: bool, flags: u8, payload: u8) {
        let mut ends = [([192, 0, 2, 1], port), ([10, 0, 0, 2], 50_000)];
        ends.rotate_left(is_from_guest.into());
        let [(from, from_port), (to, to_port)] = ends.map(|(address, port)| (address, port.to_be_bytes()));
        let ip = [0x45, 0, 0, 40 + payload, 0, 0, 0, 0, 64, TCP, 0, 0];
        let header = [0, 0, 0, 0, 0, 0, 0, 0, 0x50, flags, 0, 0, 0, 0, 0, 0];
        let frame = [&[0; 12][..], &IPV4, &ip, &from, &to, &from_port, &to_port, &header, &vec![0; payload.into()]].concat();
        (0..=frame.len()).for_each(|len| flows.count(&frame[..len], is_from_guest));
    }

    #[test]
    fn only_accepted_outbound_connections_count() {
        let mut flows = Flows::default();
        for (port, is_from_guest, flags, payload) in [
            (80, true, 2, 0),
            (80, false, 0x12, 0),
            (80, true, 0x10, 7),
            (80, false, 0x10, 9),
            (25, true, 2, 0),
            (25, false, 0x14, 0),
        ] {
            tcp(&mut flows, port, is_from_guest, flags, payload);
        }
        [(false, 2), (true, 0x12)]
            .into_iter()
            .for_each(|(is_from_guest, flags)| tcp(&mut flows, 40_000, is_from_guest, flags, 0));
        let peer = "192.0.2.1:80".parse().unwrap();
        assert_eq!(flows.all(), [Flow { peer, is_tcp: true, connections: 1, sent_bytes: 7, received_bytes: 9 }]);

        (1000..2000).for_each(|port| tcp(&mut flows, port, false, 0x12, 0));
        assert_eq!((flows.all().len(), flows.all().iter().map(|flow| flow.connections).sum()), (FLOWS_MAX + 1, 1001_u64));
    }
}
