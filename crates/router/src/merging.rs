//! Merges the consecutive TCP segments of a batch, so that they are routed and processed once. That saves more than the copy costs.

use std::iter::Peekable;

use smoltcp::wire::{IpProtocol, Ipv4Packet, TcpPacket};

use crate::addresses::is_private;
use crate::frames::{ETHERNET_HEADER, IPV4};
use crate::packets;

/// The offset of the flags in a TCP header.
const FLAGS: usize = 13;
const PSH: u8 = 0x08;
const ACK: u8 = 0x10;

/// Returns the next frame, with the data of the segments that continue it. The checksums of a merged frame are stale, so it must
/// not leave the router. Segments for private networks are therefore not merged.
pub(crate) fn next_frame<'a: 'b, 'b>(
    frames: &mut Peekable<impl Iterator<Item = &'a [u8]>>,
    merged: &'b mut Vec<u8>,
) -> Option<&'b [u8]> {
    let frame = frames.next()?;
    let Some(first) = Segment::parse(frame) else { return Some(frame) };

    merged.clear();
    let mut data_bytes = first.data.len();
    while let Some(next) = frames.peek().and_then(|frame| Segment::parse(frame))
        && first.is_continued_by(&next, data_bytes)
        && let Ok(total_len) = u16::try_from(first.ip.as_ref().len() - first.data.len() + data_bytes + next.data.len())
    {
        if merged.is_empty() {
            merged.extend_from_slice(&frame[..ETHERNET_HEADER + first.ip.as_ref().len()]);
        }
        merged.extend_from_slice(next.data);
        Ipv4Packet::new_unchecked(&mut merged[ETHERNET_HEADER..]).set_total_len(total_len);
        data_bytes += next.data.len();
        frames.next();
    }
    Some(if merged.is_empty() { frame } else { merged })
}

/// A segment for the outside that has data, and no flags but ACK and PSH.
struct Segment<'a> {
    ip: Ipv4Packet<&'a [u8]>,
    tcp: TcpPacket<&'a [u8]>,
    data: &'a [u8],
}

impl<'a> Segment<'a> {
    fn parse(frame: &'a [u8]) -> Option<Self> {
        let (header, payload) = frame.split_first_chunk::<ETHERNET_HEADER>()?;
        let ip = packets::parse(payload).filter(|_| header.ends_with(&IPV4))?;
        if ip.next_header() != IpProtocol::Tcp || packets::is_fragment(&ip) || is_private(ip.dst_addr()) {
            return None;
        }

        let tcp = TcpPacket::new_checked(ip.payload()).ok()?;
        let data = tcp.payload();
        (ip.payload()[FLAGS] & !PSH == ACK && !data.is_empty()).then_some(Self { ip, tcp, data })
    }

    /// Whether `next` begins `offset` bytes after this segment's start, and tells the receiver nothing else.
    fn is_continued_by(&self, next: &Self, offset: usize) -> bool {
        self.ip.src_addr() == next.ip.src_addr()
            && self.ip.dst_addr() == next.ip.dst_addr()
            && self.tcp.src_port() == next.tcp.src_port()
            && self.tcp.dst_port() == next.tcp.dst_port()
            && self.tcp.seq_number() + offset == next.tcp.seq_number()
            && self.tcp.ack_number() == next.tcp.ack_number()
            && self.tcp.window_len() == next.tcp.window_len()
    }
}
