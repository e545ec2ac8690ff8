//! Receive offloads: verifies the checksums of TCP segments for the guest, and merges consecutive segments into one packet. A
//! guest's cost is mostly per packet, not per byte (docs/decisions/0056-receive-offloads-in-the-worker.md).
//!
//! Only plain data segments over IPv4 qualify. Every other frame, valid or not, reaches the guest unchanged.

use std::ops::Range;

use super::HEADER;

/// Offsets in a frame of the IPv4 header, which must have no options, and of the TCP header.
const IP: usize = 14;
const TCP: usize = IP + 20;
const IP_LENGTH: usize = IP + 2;
const IP_CHECKSUM: usize = IP + 10;
const ADDRESSES: Range<usize> = IP + 12..TCP;
const SEQUENCE: usize = TCP + 4;
const FLAGS: usize = TCP + 13;
const TCP_CHECKSUM: usize = TCP + 16;
const OPTIONS: usize = TCP + 20;
/// The header fields that must be equal in merged segments, besides the TCP options. These are all but the IP length and ID,
/// the sequence number, the TCP flags and the checksums.
const COMMON_FIELDS: [Range<usize>; 5] =
    [0..IP_LENGTH, IP + 6..IP_CHECKSUM, IP + 12..SEQUENCE, SEQUENCE + 4..FLAGS, FLAGS + 1..TCP_CHECKSUM];
const PACKET_MAX: usize = HEADER + IP + u16::MAX as usize;

const PROTOCOL_TCP: u8 = 6;
const DONT_FRAGMENT: u16 = 0x4000;
const ACK: u8 = 0x10;
const PSH: u8 = 0x08;

/// Values in the virtio header (virtio 1.2, section 5.1.6).
const NEEDS_CHECKSUM: u8 = 1;
const DATA_VALID: u8 = 2;
const GSO_TCPV4: u8 = 1;

/// A TCP segment with data, whose checksums are right.
#[derive(Clone, Copy, Debug)]
pub(super) struct Segment {
    headers_len: usize,
    data_len: usize,
    sequence: u32,
}

impl Segment {
    pub(super) fn parse(frame: &[u8]) -> Option<Self> {
        let fixed = frame.first_chunk::<OPTIONS>()?;
        let headers_len = TCP + usize::from(fixed[TCP + 12] >> 4) * 4;
        let is_plain = fixed[12..=IP] == [0x08, 0x00, 0x45]
            && usize::from(word(frame, IP_LENGTH)) == frame.len() - IP
            && word(frame, IP + 6) == DONT_FRAGMENT
            && fixed[IP + 9] == PROTOCOL_TCP
            && fixed[FLAGS] & !PSH == ACK
            && (OPTIONS..frame.len()).contains(&headers_len);
        let is_valid = || fold(sum(&frame[IP..TCP])) == u16::MAX && fold(pseudo_header(frame) + sum(&frame[TCP..])) == u16::MAX;
        let sequence = u32::from(word(frame, SEQUENCE)) << 16 | u32::from(word(frame, SEQUENCE + 2));
        (is_plain && is_valid()).then(|| Self { headers_len, data_len: frame.len() - headers_len, sequence })
    }
}

/// A packet for the guest: the virtio header, then one frame or several merged segments.
#[derive(Debug)]
pub(super) struct Packet {
    bytes: Vec<u8>,
    /// The first segment, while more can be appended.
    first: Option<Segment>,
}

impl Packet {
    /// Starts a packet with a frame. `segment` is the result of parsing it, if the guest accepts offloads.
    pub(super) fn new(frame: &[u8], segment: Option<Segment>) -> Self {
        let mut header = [0; HEADER];
        header[0] = if segment.is_some() { DATA_VALID } else { 0 };
        Self { bytes: [&header, frame].concat(), first: segment }
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Appends a segment's data if it continues this packet. Returns whether it did.
    pub(super) fn append(&mut self, frame: &[u8], segment: Segment) -> bool {
        let Some(first) = self.first else { return false };
        let own = &self.bytes[HEADER..];
        let is_next = segment.sequence.wrapping_sub(first.sequence) as usize == own.len() - first.headers_len
            && segment.data_len <= first.data_len
            && self.bytes.len() + segment.data_len <= PACKET_MAX
            && COMMON_FIELDS.into_iter().all(|field| own[field.clone()] == frame[field])
            && own[OPTIONS..first.headers_len] == frame[OPTIONS..segment.headers_len];
        if !is_next {
            return false;
        }
        self.bytes.reserve_exact(PACKET_MAX - self.bytes.len());
        self.bytes.extend_from_slice(&frame[segment.headers_len..]);
        // A guest that forwards the packet splits it into equal parts again, so only the last segment may be shorter.
        self.first = (segment.data_len == first.data_len).then_some(first);

        let (header, own) = self.bytes.split_at_mut(HEADER);
        own[FLAGS] |= frame[FLAGS];
        set_word(own, IP_LENGTH, short(own.len() - IP));
        set_word(own, IP_CHECKSUM, 0);
        set_word(own, IP_CHECKSUM, !fold(sum(&own[IP..TCP])));
        // With `NEEDS_CHECKSUM` the field holds only the pseudo header's sum. The guest completes it if it forwards the packet.
        set_word(own, TCP_CHECKSUM, fold(pseudo_header(own)));
        header[..2].copy_from_slice(&[NEEDS_CHECKSUM, GSO_TCPV4]);
        for (field, value) in header[2..].chunks_mut(2).zip([first.headers_len, first.data_len, TCP, TCP_CHECKSUM - TCP]) {
            field.copy_from_slice(&short(value).to_le_bytes());
        }
        true
    }

    /// Returns the packet, with the number of the guest's buffers that it will fill in its header.
    pub(super) fn into_bytes(mut self, buffers: u16) -> Vec<u8> {
        self.bytes[HEADER - 2..HEADER].copy_from_slice(&buffers.to_le_bytes());
        self.bytes
    }
}

fn short(len: usize) -> u16 {
    u16::try_from(len).expect("a length within an IPv4 packet")
}

fn word(bytes: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([bytes[at], bytes[at + 1]])
}

fn set_word(bytes: &mut [u8], at: usize, value: u16) {
    bytes[at..at + 2].copy_from_slice(&value.to_be_bytes());
}

/// Adds up big-endian words for the Internet checksum (RFC 1071).
fn sum(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks::<4>();
    let mut last = [0; 4];
    last[..rest.len()].copy_from_slice(rest);
    words.iter().chain([&last]).map(|word| u64::from(u32::from_be_bytes(*word))).sum()
}

fn pseudo_header(frame: &[u8]) -> u64 {
    sum(&frame[ADDRESSES]) + u64::from(PROTOCOL_TCP) + (frame.len() - TCP) as u64
}

fn fold(mut sum: u64) -> u16 {
    loop {
        match u16::try_from(sum) {
            Ok(folded) => return folded,
            Err(_) => sum = (sum >> 16) + (sum & 0xFFFF),
        }
    }
}

/// Frames and checks for tests and fuzzing.
#[cfg(any(test, feature = "testing"))]
pub(crate) mod testing {
    use super::*;

    /// Returns a valid segment with 12 bytes of TCP options.
    pub(crate) fn segment(sequence: u32, data: &[u8]) -> Vec<u8> {
        let mut frame = [&[1; OPTIONS + 12][..], data].concat();
        frame[12..=IP].copy_from_slice(&[0x08, 0x00, 0x45]);
        set_word(&mut frame, IP + 6, DONT_FRAGMENT);
        (frame[IP + 9], frame[TCP + 12], frame[FLAGS]) = (PROTOCOL_TCP, 8 << 4, ACK);
        frame[SEQUENCE..SEQUENCE + 4].copy_from_slice(&sequence.to_be_bytes());
        seal(&mut frame);
        frame
    }

    /// Sets the length and the checksums of a frame.
    pub(super) fn seal(frame: &mut [u8]) {
        set_word(frame, IP_LENGTH, short(frame.len() - IP));
        set_word(frame, IP_CHECKSUM, 0);
        set_word(frame, TCP_CHECKSUM, 0);
        set_word(frame, IP_CHECKSUM, !fold(sum(&frame[IP..TCP])));
        set_word(frame, TCP_CHECKSUM, !fold(pseudo_header(frame) + sum(&frame[TCP..])));
    }

    /// Merges frames, each of which follows its length (u16, little-endian). If the length is odd, the frame gets right
    /// checksums first. Every merged packet must be a valid segment with the data of its frames.
    pub(crate) fn fuzz(mut bytes: &[u8]) {
        let mut packets: Vec<(Packet, Vec<u8>)> = Vec::new();
        while let Some((len, rest)) = bytes.split_first_chunk::<2>() {
            let len = usize::from(u16::from_le_bytes(*len));
            let Some((frame, rest)) = rest.split_at_checked(len) else { break };
            let mut frame = frame.to_vec();
            bytes = rest;
            if len % 2 == 1 && len > OPTIONS {
                seal(&mut frame);
            }
            let Some(segment) = Segment::parse(&frame) else { continue };
            if !packets.last_mut().is_some_and(|(packet, _)| packet.append(&frame, segment)) {
                packets.push((Packet::new(&frame, Some(segment)), Vec::new()));
            }
            packets.last_mut().expect("there is a packet by now").1.extend(&frame[segment.headers_len..]);
        }
        for (Packet { mut bytes, .. }, data) in packets {
            let (header, frame) = bytes.split_at_mut(HEADER);
            if header[0] == NEEDS_CHECKSUM {
                set_word(frame, TCP_CHECKSUM, !fold(sum(&frame[TCP..])));
            }
            let merged = Segment::parse(frame).expect("a merged packet is valid");
            assert_eq!(frame[merged.headers_len..], data);
        }
    }

    /// Returns an input of [`fuzz`] with three consecutive segments.
    pub(crate) fn seed() -> Vec<u8> {
        let frames = [segment(u32::MAX - 4, b"abcde"), segment(0, b"fghij"), segment(5, b"k")];
        frames.iter().flat_map(|frame| [&short(frame.len()).to_le_bytes()[..], frame].concat()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::testing::{seal, segment};
    use super::*;

    fn packet(frame: &[u8]) -> Packet {
        Packet::new(frame, Segment::parse(frame))
    }

    fn append(packet: &mut Packet, frame: &[u8]) -> bool {
        Segment::parse(frame).is_some_and(|segment| packet.append(frame, segment))
    }

    #[test]
    fn the_checksum_matches_the_example_of_rfc_1071() {
        assert_eq!(fold(sum(&[0x00, 0x01, 0xF2, 0x03, 0xF4, 0xF5, 0xF6, 0xF7])), 0xDDF2);
        assert_eq!(fold(sum(&[0x00, 0x01, 0xF2])), 0xF201);
    }

    #[test]
    fn consecutive_segments_are_merged_until_a_short_one() {
        let mut merged = packet(&segment(u32::MAX - 3, b"abcd"));
        assert!(!append(&mut merged, &segment(1, b"gap")) && !append(&mut merged, &segment(0, b"longer")));
        assert!(append(&mut merged, &segment(0, b"efgh")) && append(&mut merged, &segment(4, b"i")));
        assert!(!append(&mut merged, &segment(5, b"j")));
        let bytes = merged.into_bytes(3);
        assert_eq!(bytes[..HEADER], [NEEDS_CHECKSUM, GSO_TCPV4, 66, 0, 4, 0, 34, 0, 16, 0, 3, 0]);
        assert_eq!(&bytes[HEADER + 66..], b"abcdefghi");
    }

    #[test]
    fn a_packet_stays_within_the_size_of_ipv4() {
        let mut merged = packet(&segment(0, &[7; 1448]));
        let count = (1..100).take_while(|index| append(&mut merged, &segment(index * 1448, &[7; 1448]))).count() + 1;
        assert_eq!(count, (65_535 - 52) / 1448);
    }

    #[test]
    fn a_damaged_segment_is_left_for_the_guest_to_reject() {
        let frame = segment(0, b"abcde");
        for at in IP..frame.len() {
            let mut damaged = frame.clone();
            damaged[at] ^= 0x10;
            assert_eq!(packet(&damaged).into_bytes(0), [&[0; HEADER][..], &damaged].concat(), "byte {at}");
        }
    }

    #[test]
    fn segments_with_any_other_header_field_are_not_merged() {
        // The IP ID and the urgent pointer mean nothing here, and `seal` overwrites the others.
        let is_free = |at| [IP_LENGTH, IP + 4, IP_CHECKSUM, TCP_CHECKSUM, TCP + 18].contains(&(at & !1));
        for at in 0..66 {
            let mut next = segment(4, b"efgh");
            next[at] ^= 1;
            seal(&mut next);
            assert_eq!(append(&mut packet(&segment(0, b"abcd")), &next), is_free(at), "byte {at}");
        }
    }
}
