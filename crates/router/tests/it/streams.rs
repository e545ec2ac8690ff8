//! TCP connections, in virtual time.

use std::io::ErrorKind;
use std::time::Duration;

use router::protocol::{FlowId, FlowKey, FromRouter, Protocol, Refusal};
use router::testing::wire::{self, ACK, FIN, RST, SYN, Segment};
use router::testing::{Rig, settings};
use smoltcp::socket::tcp::State;

use crate::support::{LINK, PORT, Raw, SERVER, Session, from, only, packets, pattern, segments, syn, unreachable_code};

const KEY: FlowKey = FlowKey { guest_port: PORT, protocol: Protocol::Tcp, destination: SERVER };

#[test]
fn bytes_arrive_whole_in_both_directions() {
    let mut session = Session::new();
    for len in [1, 1460, 1461, 1_000_003] {
        let data = pattern(len);
        session.peer.borrow_mut().written.clear();
        session.provide(&data);
        assert!(session.upload(&data).is_empty());
        assert!(session.written() == data && session.download() == data, "{len} bytes");
    }
}

#[test]
fn guest_that_has_closed_its_half_reads_a_long_response_without_stalls() {
    let mut session = Session::new();
    session.close();
    assert!(session.peer.borrow().is_finished);

    let data = pattern(500_000);
    session.provide(&data);
    session.provide(&[]);
    assert!(session.download() == data);
    assert_eq!(session.socket().state(), State::TimeWait);
    assert!(session.is_closed());
}

#[test]
fn guest_can_send_after_the_socket_has_closed_its_half() {
    let mut session = Session::new();
    session.provide(&[]);
    assert_eq!(session.socket().state(), State::CloseWait);

    let data = pattern(200_000);
    session.upload(&data);
    assert!(!session.peer.borrow().is_finished);
    session.close();
    assert!(session.written() == data && session.peer.borrow().is_finished && session.is_closed());
    assert_eq!(session.seen_flags & RST, 0);
}

#[test]
fn slow_guest_stops_the_reads_and_loses_nothing() {
    let mut session = Session::new();
    let data = pattern(1 << 20);
    session.provide(&data);
    session.wait(600);
    assert!(session.peer.borrow().readable[0].as_ref().unwrap().len() > 600_000);
    assert!(session.download() == data);
}

#[test]
fn slow_socket_closes_the_window_and_loses_nothing() {
    let mut session = Session::new();
    let data = pattern(1 << 20);
    session.change(|peer| peer.room_bytes = Some(1000));
    let mut rest = session.upload(&data);
    session.wait(600);
    assert!(rest.len() > 600_000);

    for _ in 0..30 {
        session.change(|peer| peer.room_bytes = Some(50_001));
        rest = session.upload(rest);
    }
    assert!(session.written() == data);
}

#[test]
fn last_data_waits_for_a_blocked_socket_past_time_wait() {
    let mut rig = Rig::new([settings()]);
    let mut raw = Raw::connect(&mut rig, PORT);
    raw.peer.borrow_mut().room_bytes = Some(0);
    raw.provide(&mut rig, &[]);
    raw.next.ack = only(segments(&mut rig)).end();
    raw.send(&mut rig, ACK | FIN, b"last");
    assert_eq!(only(segments(&mut rig)).ack, raw.next.seq);

    // Neither a late acknowledgement nor a new connection from the port may discard the data.
    rig.tick(Duration::from_secs(100));
    raw.send(&mut rig, ACK, &[]);
    rig.send(LINK, &syn(PORT));
    rig.take(LINK);
    assert!(!raw.peer.borrow().is_finished && rig.opens().is_empty());

    raw.peer.borrow_mut().room_bytes = None;
    rig.router.wake(raw.flow);
    rig.take(LINK);
    let peer = raw.peer.borrow();
    assert_eq!(peer.written.concat(), b"last");
    assert!(peer.is_finished && peer.is_dropped);
}

#[test]
fn data_that_a_guest_drops_with_a_closed_window_is_sent_again() {
    let mut rig = Rig::new([settings()]);
    let mut raw = Raw::connect(&mut rig, PORT);
    raw.provide(&mut rig, &pattern(1000));
    let sent = segments(&mut rig);

    raw.next.ack = sent[0].end();
    for window in [0, 10_000] {
        raw.next.window = window;
        raw.send(&mut rig, ACK, &[]);
    }
    assert_eq!(only(segments(&mut rig)).data, sent[1].data);
}

#[test]
fn syn_is_answered_only_after_the_node_has_connected() {
    let mut rig = Rig::new([settings()]);
    for _ in 0..3 {
        rig.send(LINK, &syn(PORT));
        rig.tick(Duration::from_secs(1));
        assert!(rig.take(LINK).is_empty());
    }

    let (flow, key) = only(rig.opens());
    assert_eq!(key, KEY);
    rig.accept(flow);
    assert_eq!(only(segments(&mut rig)).flags, SYN | ACK);
}

#[test]
fn refusals_look_like_those_of_a_host() {
    let refuse = |refusal| {
        let mut rig = Rig::new([settings()]);
        rig.send(LINK, &syn(PORT));
        let (flow, _) = only(rig.opens());
        rig.router.opened(flow, Err(refusal));
        assert_eq!(rig.router.flow_count(), 0);
        packets(&mut rig)
    };

    for refusal in [Refusal::Denied, Refusal::Refused] {
        let reset = Segment::parse(&only(refuse(refusal))).unwrap();
        assert_eq!((reset.flags, reset.ack), (RST | ACK, 101));
    }
    assert_eq!(unreachable_code(&only(refuse(Refusal::Unreachable))), 1);
    assert!(refuse(Refusal::TimedOut).is_empty());
}

#[test]
fn failed_socket_delivers_its_data_and_then_a_reset() {
    // A failed write consumes the socket's error, so the next read looks like an orderly end.
    for end in [Err(ErrorKind::ConnectionReset), Ok(Vec::new())] {
        let mut session = Session::new();
        let data = pattern(400_000);
        let fails_on_write = end.is_ok();
        session.change(|peer| peer.readable.extend([Ok(data.clone()), end]));
        if fails_on_write {
            session.change(|peer| peer.write_error = Some(ErrorKind::ConnectionReset));
            session.upload(b"request");
        }

        assert!(session.download() == data);
        assert_eq!(session.seen_flags & (FIN | RST), RST);
        assert!(session.socket().state() == State::Closed && session.is_closed());
    }
}

#[test]
fn failed_socket_does_not_wait_for_a_guest_that_never_reads() {
    let mut session = Session::new();
    session.change(|peer| peer.readable.extend([Ok(pattern(100_000)), Err(ErrorKind::ConnectionReset)]));
    assert!(!session.is_closed());
    session.wait(6);
    assert!(session.is_closed());
    assert_eq!(session.seen_flags & (FIN | RST), RST);
}

#[test]
fn reset_or_exit_of_a_guest_drops_the_socket_unfinished() {
    for exits in [false, true] {
        let mut session = Session::new();
        if exits {
            session.rig.router.detach(LINK);
        } else {
            session.socket().abort();
        }
        session.settle();

        assert!(session.is_closed() && !session.peer.borrow().is_finished);
        let expected = if exits { FromRouter::Detached(LINK) } else { FromRouter::Closed(session.flow) };
        assert_eq!(*session.rig.router.requests(), [expected]);
    }
}

#[test]
fn half_closed_connection_that_the_guest_has_forgotten_is_closed() {
    let mut session = Session::new();
    session.close();
    session.wait(200);
    assert!(!session.is_closed());

    session.guest.forget(PORT);
    session.wait(61);
    assert!(session.is_closed());
}

#[test]
fn reused_port_replaces_the_old_connection() {
    let mut rig = Rig::new([settings()]);
    let old = Raw::connect(&mut rig, PORT);
    let mut new = Raw::connect(&mut rig, PORT);
    assert!(old.flow != new.flow && old.peer.borrow().is_dropped);

    rig.router.reset(old.flow, KEY);
    new.send(&mut rig, ACK, b"new");
    assert_eq!(only(segments(&mut rig)).flags, ACK);
    assert_eq!(new.peer.borrow().written.concat(), b"new");
}

#[test]
fn reset_from_the_node_reaches_both_sides() {
    let mut session = Session::new();
    session.rig.router.reset(session.flow, KEY);
    session.settle();
    assert!(session.socket().state() == State::Closed && session.is_closed());
}

#[test]
fn new_router_resets_a_connection_that_it_does_not_know() {
    let mut rig = Rig::new([settings()]);
    rig.router.reset(FlowId { link: LINK, serial: 9 }, KEY);
    assert_eq!(only(segments(&mut rig)).flags, SYN);

    let challenge = Segment { flags: ACK, seq: 5000, ack: 7000, ..Segment::default() };
    rig.send(LINK, &challenge.frame(from(PORT), SERVER));
    let reset = only(segments(&mut rig));
    assert_eq!((reset.flags, reset.seq), (RST, 7000));
    assert!(rig.opens().is_empty());
}

#[test]
fn only_consecutive_segments_of_one_connection_are_merged() {
    let mut rig = Rig::new([settings()]);
    let first = Raw::connect(&mut rig, PORT);
    let second = Raw::connect(&mut rig, PORT + 1);
    let part = |raw: &Raw, port, offset, flags, data: &[u8]| {
        let segment = Segment { flags, seq: raw.next.seq + offset, data: data.to_vec(), ..raw.next.clone() };
        wire::batch(&segment.frame(from(port), SERVER))
    };

    let batch = [
        part(&second, PORT + 1, 0, ACK, b"AB"),
        part(&first, PORT, 2, ACK, b"cd"),
        part(&first, PORT, 0, ACK, b"ab"),
        part(&first, PORT, 4, ACK, b"ef"),
        part(&first, PORT, 6, ACK, b"gh"),
        part(&first, PORT, 8, ACK | FIN, b"ij"),
    ];
    rig.send_batch(LINK, &batch.concat());
    rig.take(LINK);
    assert_eq!(first.peer.borrow().written.concat(), b"abcdefghij");
    assert_eq!(second.peer.borrow().written.concat(), b"AB");
    assert!(first.peer.borrow().is_finished);
}

#[test]
fn scaled_window_that_a_guest_has_seen_is_honoured_to_its_last_byte() {
    let mut rig = Rig::new([settings()]);
    let offer = Segment { flags: SYN, options: vec![3, 3, 0, 1], ..Segment::default() };
    rig.send(LINK, &offer.frame(from(PORT), SERVER));
    let (flow, _) = only(rig.opens());
    let peer = rig.accept(flow);
    peer.borrow_mut().room_bytes = Some(0);
    let response = only(segments(&mut rig));
    let shift = response.options.windows(3).find(|option| option[..2] == [3, 3]).unwrap()[2];

    // The lengths make the rounding move the end of the window back, after the guest has seen it.
    let send = |rig: &mut Rig, seq: u32, flags, len: u32| {
        let segment = Segment { flags, seq, ack: response.end(), data: vec![7; len as usize], ..Segment::default() };
        rig.send(LINK, &segment.frame(from(PORT), SERVER));
        only(segments(rig))
    };
    let mut seen = send(&mut rig, 1, ACK, 60_000);
    while u32::from(seen.window) << shift > 60_000 {
        seen = send(&mut rig, seen.ack, ACK, 60_000);
    }
    let end = seen.ack + (u32::from(seen.window) << shift);
    let next = send(&mut rig, seen.ack, ACK, 1).ack;
    assert_eq!(send(&mut rig, next, ACK | FIN, end - next).ack, end + 1);
}

#[test]
fn closed_window_after_an_acknowledged_fin_causes_no_endless_probes() {
    let mut rig = Rig::new([settings()]);
    let mut raw = Raw::connect(&mut rig, PORT);
    raw.provide(&mut rig, &pattern(1000));
    raw.provide(&mut rig, &[]);

    raw.next.window = 0;
    for segment in segments(&mut rig) {
        raw.next.ack = segment.end();
        raw.send(&mut rig, ACK, &[]);
    }
    rig.tick(Duration::from_secs(10));
    assert!(rig.take(LINK).len() <= 1);
}
