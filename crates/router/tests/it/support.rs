//! Helpers that the tests share.

use std::cell::RefCell;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::rc::Rc;
use std::time::Duration;

use router::addresses::GUEST;
use router::protocol::{FlowId, LinkId};
use router::testing::wire::{self, ACK, PAYLOAD, SYN, Segment};
use router::testing::{Guest, Peer, Rig, settings};
use smoltcp::socket::tcp;

pub(crate) const LINK: LinkId = LinkId(0);
pub(crate) const PORT: u16 = 40_000;
/// A destination in a range for documentation. No test sends to it outside memory.
pub(crate) const SERVER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 1), 80);

pub(crate) fn from(port: u16) -> SocketAddrV4 {
    SocketAddrV4::new(GUEST, port)
}

pub(crate) fn pattern(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    fastrand::Rng::with_seed(len as u64).fill(&mut bytes);
    bytes
}

pub(crate) fn syn(port: u16) -> Vec<u8> {
    Segment { flags: SYN, seq: 100, window: u16::MAX, ..Segment::default() }.frame(from(port), SERVER)
}

/// Returns the only item.
#[track_caller]
pub(crate) fn only<T: std::fmt::Debug>(mut items: Vec<T>) -> T {
    assert_eq!(items.len(), 1, "{items:?}");
    items.remove(0)
}

/// Returns the packets that the guest has received, with their checksums verified.
pub(crate) fn packets(rig: &mut Rig) -> Vec<Vec<u8>> {
    wire::verified(&rig.take(LINK))
}

pub(crate) fn segments(rig: &mut Rig) -> Vec<Segment> {
    packets(rig).iter().map(|frame| Segment::parse(frame).expect("a TCP segment")).collect()
}

/// Returns the code of an ICMP "destination unreachable" message.
#[track_caller]
pub(crate) fn unreachable_code(frame: &[u8]) -> u8 {
    assert_eq!((frame[23], frame[PAYLOAD]), (wire::ICMP, 3));
    frame[PAYLOAD + 1]
}

/// A connection whose segments the test builds itself.
pub(crate) struct Raw {
    pub(crate) flow: FlowId,
    pub(crate) peer: Rc<RefCell<Peer>>,
    /// The guest's next bare acknowledgement.
    pub(crate) next: Segment,
    port: u16,
}

impl Raw {
    pub(crate) fn connect(rig: &mut Rig, port: u16) -> Self {
        rig.send(LINK, &syn(port));
        let (flow, _) = only(rig.opens());
        let peer = rig.accept(flow);
        let response = only(segments(rig));
        assert_eq!(response.flags, SYN | ACK);

        let next = Segment { flags: ACK, seq: response.ack, ack: response.end(), window: u16::MAX, ..Segment::default() };
        let mut raw = Self { flow, peer, next, port };
        raw.send(rig, ACK, &[]);
        raw
    }

    pub(crate) fn send(&mut self, rig: &mut Rig, flags: u8, data: &[u8]) {
        let segment = Segment { flags, data: data.to_vec(), ..self.next.clone() };
        self.next.seq = segment.end();
        rig.send(LINK, &segment.frame(from(self.port), SERVER));
    }

    pub(crate) fn provide(&self, rig: &mut Rig, data: &[u8]) {
        self.peer.borrow_mut().readable.push_back(Ok(data.to_vec()));
        rig.router.wake(self.flow);
    }
}

/// An established connection of a simulated guest. No time passes unless the test says so, so a stall is a failure.
pub(crate) struct Session {
    pub(crate) rig: Rig,
    pub(crate) guest: Guest,
    pub(crate) flow: FlowId,
    pub(crate) peer: Rc<RefCell<Peer>>,
    /// The union of the flags that the guest has received.
    pub(crate) seen_flags: u8,
}

impl Session {
    pub(crate) fn new() -> Self {
        let mut rig = Rig::new([settings()]);
        let mut guest = Guest::new(GUEST);
        guest.connect(PORT, SERVER, 60_000);
        rig.send_batch(LINK, &only(guest.transmit()));
        let (flow, _) = only(rig.opens());
        let peer = rig.accept(flow);

        let mut session = Self { rig, guest, flow, peer, seen_flags: 0 };
        session.settle();
        assert_eq!(session.socket().state(), tcp::State::Established);
        session
    }

    pub(crate) fn socket(&mut self) -> &mut tcp::Socket<'static> {
        self.guest.socket(PORT)
    }

    /// Exchanges frames until neither side has any.
    pub(crate) fn settle(&mut self) {
        loop {
            for frame in packets(&mut self.rig) {
                self.seen_flags |= Segment::parse(&frame).unwrap().flags;
                self.guest.receive(&frame);
            }

            let batches = self.guest.transmit();
            if batches.is_empty() {
                return;
            }
            for batch in batches {
                self.rig.send_batch(LINK, &batch);
            }
        }
    }

    pub(crate) fn wait(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.guest.now += Duration::from_secs(1);
            self.rig.tick(Duration::from_secs(1));
            self.settle();
        }
    }

    /// Changes the socket, and tells the router.
    pub(crate) fn change(&mut self, change: impl FnOnce(&mut Peer)) {
        change(&mut self.peer.borrow_mut());
        self.rig.router.wake(self.flow);
        self.settle();
    }

    /// Makes data readable on the socket. No data stands for the end of the stream.
    pub(crate) fn provide(&mut self, data: &[u8]) {
        self.change(|peer| peer.readable.push_back(Ok(data.to_vec())));
    }

    /// Sends as much as the guest can, and returns the rest.
    pub(crate) fn upload<'a>(&mut self, mut data: &'a [u8]) -> &'a [u8] {
        while let Ok(len @ 1..) = self.socket().send_slice(data) {
            data = &data[len..];
            self.settle();
        }
        data
    }

    /// Reads until the guest gets no more data.
    pub(crate) fn download(&mut self) -> Vec<u8> {
        let mut data = Vec::new();
        while self.socket().can_recv() {
            data.extend(self.guest.read(PORT));
            self.settle();
        }
        data
    }

    pub(crate) fn close(&mut self) {
        self.socket().close();
        self.settle();
    }

    pub(crate) fn written(&self) -> Vec<u8> {
        self.peer.borrow().written.concat()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.peer.borrow().is_dropped && self.rig.router.flow_count() == 0
    }
}
