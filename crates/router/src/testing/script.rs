//! The fuzz target: interprets its input as the actions of guests, their sockets and the node.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::rc::Rc;
use std::time::Duration;

use super::wire::{self, ACK, FIN, RST, SYN, Segment};
use super::{Peer, Rig, member};
use crate::addresses::PRIVATE_GATEWAY;
use crate::dns;
use crate::frames::IPV4;
use crate::protocol::{Exit, FlowId, FlowKey, LinkId, Refusal};

/// The link with sockets. The router builds every frame that it gets.
const MAIN: LinkId = LinkId(0);
/// A member of the same network, with a tap.
const TAPPED: LinkId = LinkId(1);
/// Another tenant's link, with the network name and address of [`TAPPED`].
const STRANGER: LinkId = LinkId(2);

const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 240, 0, 2);
const NEIGHBOUR: Ipv4Addr = Ipv4Addr::new(10, 240, 0, 3);
const SERVER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const TAP_GUEST: Ipv4Addr = Ipv4Addr::new(10, 200, 0, 2);
const TAP_HOST: Ipv4Addr = Ipv4Addr::new(10, 200, 0, 1);
const STEPS_MAX: usize = 400;

/// Runs a script.
///
/// # Panics
/// If the router panics, does not become idle, builds an invalid frame, sends anything to another tenant, or keeps a socket of a
/// detached link.
pub fn fuzz(bytes: &[u8]) {
    let rig = Rig::new([
        member(ADDRESS, Exit::Sockets, "one", &["net"], &["main"]),
        member(NEIGHBOUR, Exit::Tap { guest: TAP_GUEST, host: TAP_HOST }, "one", &["net"], &["db"]),
        member(NEIGHBOUR, Exit::None, "two", &["net"], &["db"]),
    ]);
    let mut script = Script { input: bytes, rig, flows: Vec::new(), peers: Vec::new(), next: BTreeMap::new() };
    for _ in 0..STEPS_MAX {
        if script.input.is_empty() {
            break;
        }
        script.step();
    }

    script.rig.router.detach(MAIN);
    assert_eq!(script.rig.router.flow_count(), 0);
    assert!(script.peers.iter().all(|(_, peer)| peer.borrow().is_dropped));
}

/// Returns the seeds of the corpus: file name and input.
#[must_use]
pub fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    // The arguments are port, flags, offsets of the two sequence numbers, window, length and options.
    let segment = |flags: u8, len: u8| vec![0, 0, flags, 0, 0, 200, len, 0];
    let established =
        [segment(SYN, 0), vec![4, 0], segment(ACK, 0), segment(ACK, 20), vec![6, 0, 90], segment(ACK, 0)].concat();
    let socket_ends = vec![6, 0, 0];
    let raw = wire::udp(SocketAddrV4::new(ADDRESS, 1), SocketAddrV4::new(SERVER, 53), &wire::query("db", dns::A));
    let raw = [&[u8::try_from(raw.len()).expect("a short frame")], raw.as_slice()].concat();

    vec![
        ("guest-closes", [established.clone(), segment(ACK | FIN, 0), socket_ends.clone(), segment(ACK, 0)].concat()),
        ("socket-closes", [established.clone(), socket_ends, segment(ACK, 0), segment(ACK | FIN, 1), vec![8, 200]].concat()),
        ("socket-fails", [established, vec![7, 0, 0, 8, 100], segment(RST, 0)].concat()),
        ("datagrams", vec![9, 0, 0, 90, 4, 0, 6, 0, 90, 10, 1, 0, 11, 0, 0, 9, 12, 1, 2, 5, 0, 1]),
        ("raw", [&[13, 0], raw.as_slice(), &[14], &raw].concat()),
    ]
}

struct Script<'a> {
    input: &'a [u8],
    rig: Rig,
    flows: Vec<(FlowId, FlowKey)>,
    peers: Vec<(FlowId, Rc<RefCell<Peer>>)>,
    /// The sequence numbers that the router expects next, by the guest's port.
    next: BTreeMap<u16, Segment>,
}

impl Script<'_> {
    fn step(&mut self) {
        let action = self.byte();
        match action % 16 {
            0..=3 => self.send_segment(),
            4 | 5 => self.act_as_node(action % 16 == 4),
            6 | 7 => self.act_as_socket(action % 16 == 6),
            8 => {
                let elapsed = Duration::from_millis(u64::from(self.byte()).pow(2) * 2);
                self.rig.tick(elapsed);
            }
            9..=12 => self.send_datagram(action % 16),
            13 => {
                let link = self.pick(&[MAIN, TAPPED]);
                let frame = self.bytes();
                self.send_unchecked(link, &frame);
            }
            14 => {
                let mut frame = self.bytes();
                self.rig.router.receive_from_tap(TAPPED, &mut frame);
            }
            _ => {
                let protocol = self.pick(&[wire::TCP, wire::UDP, wire::ICMP, 47]);
                let mut frame = wire::ip(ADDRESS, SERVER, protocol, &self.bytes());
                frame[20] = self.pick(&[0, 0, 0x20]);
                frame[21] = self.pick(&[0, 0, 1, 2]);
                self.rig.send(MAIN, &frame);
            }
        }

        self.flows.extend(self.rig.opens());
        // Some actions share a turn, as the frames of a batch do.
        if action < 192 {
            self.check_output();
        }
    }

    fn check_output(&mut self) {
        let frames = self.rig.take(MAIN);
        for frame in wire::verified(&frames) {
            let Some(segment) = Segment::parse(&frame) else { continue };
            let next = Segment { seq: segment.ack, ack: segment.end(), ..Segment::default() };
            self.next.insert(wire::word(&frame, wire::PAYLOAD + 2), next);
        }

        self.rig.take(TAPPED);
        assert!(self.rig.take(STRANGER).is_empty(), "another tenant has received a frame");
    }

    /// Sends a frame that may be invalid, unless the switch would pass it on to [`MAIN`] as it is.
    fn send_unchecked(&mut self, link: LinkId, frame: &[u8]) {
        if frame.get(12..14) != Some(&IPV4) || frame.get(30..34) != Some(&ADDRESS.octets()) {
            self.rig.send(link, frame);
        }
    }

    fn send_segment(&mut self) {
        let port = self.pick(&[1000, 1000, 1000, 1001]);
        let flags = match self.byte() {
            flags @ 0..32 => flags,
            other => [SYN, ACK, ACK, ACK, ACK, ACK, ACK | FIN][usize::from(other) % 7],
        };
        let next = self.next.get(&port).cloned().unwrap_or_default();
        let seq = next.seq.wrapping_add_signed(self.offset());
        let ack = next.ack.wrapping_add_signed(self.offset());
        let window = u16::from(self.byte().saturating_sub(64)).pow(2);
        let len = self.byte();
        let data = vec![len; if len < 128 { usize::from(len % 32) } else { usize::from(len - 128).pow(2) * 4 }];
        let options = match self.byte() {
            0..128 => Vec::new(),
            128..240 => vec![2, 4, self.byte(), self.byte(), 3, 3, self.byte(), 1, 4, 2, 1, 1],
            _ => (0..12).map(|_| self.byte()).collect(),
        };

        let segment = Segment { flags, seq, ack, window, options, data };
        let batch =
            |segment: &Segment| wire::batch(&segment.frame(SocketAddrV4::new(ADDRESS, port), SocketAddrV4::new(SERVER, 80)));
        let mut bytes = batch(&segment);
        // Some segments are continued in their batch.
        if len % 4 == 3 {
            bytes.extend(batch(&Segment { seq: segment.end(), ..segment }));
        }
        self.rig.send_batch(MAIN, &bytes);
    }

    fn send_datagram(&mut self, action: u8) {
        let to = self.pick(&[SERVER, PRIVATE_GATEWAY, NEIGHBOUR, Ipv4Addr::new(10, 240, 9, 9), Ipv4Addr::BROADCAST]);
        let from = SocketAddrV4::new(ADDRESS, self.pick(&[1000, 1001, 0]));
        let frame = match action {
            9 => wire::udp(from, SocketAddrV4::new(to, 7), &self.data()),
            10 => {
                let name = self.pick(&["db", "DB.net", "3.0.240.10.in-addr.arpa", "example.test"]);
                let kind = self.pick(&[dns::A, dns::PTR, dns::AAAA]);
                wire::udp(from, SocketAddrV4::new(to, dns::PORT), &wire::query(name, kind))
            }
            11 => wire::icmp(ADDRESS, to, 8, 0, &self.data()),
            _ => return self.rig.send(MAIN, &wire::arp(1, ADDRESS, to)),
        };
        for fragment in wire::fragments(&frame) {
            self.rig.send(MAIN, &fragment);
        }
    }

    fn act_as_node(&mut self, accepts: bool) {
        let age = usize::from(self.byte() % 4) % self.flows.len().max(1);
        let Some(&(flow, key)) = self.flows.iter().rev().nth(age) else { return };
        if accepts {
            return self.peers.push((flow, self.rig.accept(flow)));
        }

        match self.byte() % 6 {
            0 => self.rig.router.reset(flow, key),
            1 => self.rig.router.recover(MAIN),
            other => {
                let refusals = [Refusal::Denied, Refusal::Refused, Refusal::Unreachable, Refusal::TimedOut];
                self.rig.router.opened(flow, Err(refusals[usize::from(other - 2)]));
            }
        }
    }

    fn act_as_socket(&mut self, has_data: bool) {
        let age = usize::from(self.byte() % 4) % self.peers.len().max(1);
        let Some((flow, peer)) = self.peers.iter().rev().nth(age).cloned() else { return };
        let mut peer = peer.borrow_mut();
        if has_data {
            peer.readable.push_back(Ok(self.data()));
        } else {
            match self.byte() % 8 {
                0 => peer.readable.push_back(Err(ErrorKind::ConnectionReset)),
                1 => peer.readable.push_back(Err(ErrorKind::ConnectionRefused)),
                2 => peer.write_error = Some(ErrorKind::ConnectionRefused),
                3 | 4 => peer.room_bytes = None,
                _ => peer.room_bytes = Some(self.byte().into()),
            }
        }
        self.rig.router.wake(flow);
    }

    /// Returns the distance from an expected sequence number, which is mostly zero.
    fn offset(&mut self) -> i32 {
        match self.byte() {
            0..192 => 0,
            192..240 => self.byte().cast_signed().into(),
            240..250 => i32::from(self.byte().cast_signed()) * 512,
            _ => i32::MIN.wrapping_add(self.byte().cast_signed().into()),
        }
    }

    /// Returns up to 4,064 bytes, and often none.
    fn data(&mut self) -> Vec<u8> {
        vec![7; usize::from(self.byte().saturating_sub(32)) % 128 * 32]
    }

    fn bytes(&mut self) -> Vec<u8> {
        let len = usize::from(self.byte() % 128).min(self.input.len());
        self.input.split_off(..len).unwrap_or_default().to_vec()
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[usize::from(self.byte()) % choices.len()]
    }

    fn byte(&mut self) -> u8 {
        self.input.split_off_first().copied().unwrap_or(0)
    }
}
