//! The translation between a member and its tap. Each result is compared with a frame that is built anew with the other address.

use std::net::{Ipv4Addr, SocketAddrV4};

use router::addresses::PRIVATE_GATEWAY;
use router::protocol::Exit;
use router::testing::wire::{self, PAYLOAD, Segment};
use router::testing::{Rig, member};

use crate::support::{LINK, PORT, SERVER, only, pattern};

const PRIVATE: Ipv4Addr = Ipv4Addr::new(10, 240, 0, 2);
const ON_TAP: Ipv4Addr = Ipv4Addr::new(172, 30, 1, 6);
const HOST: Ipv4Addr = Ipv4Addr::new(172, 30, 1, 5);

fn rig() -> Rig {
    Rig::new([member(PRIVATE, Exit::Tap { guest: ON_TAP, host: HOST }, "one", &["net"], &["app"])])
}

/// Checks both directions for the frames that `build` makes from a source and a destination.
fn check(build: impl Fn(SocketAddrV4, SocketAddrV4) -> Vec<u8>) {
    let private = SocketAddrV4::new(PRIVATE, PORT);
    let on_tap = SocketAddrV4::new(ON_TAP, PORT);
    let mut rig = rig();

    for frame in wire::fragments(&build(private, SERVER)) {
        rig.send(LINK, &frame);
    }
    assert_eq!(rig.tapped, wire::fragments(&build(on_tap, SERVER)));

    for mut frame in wire::fragments(&build(SERVER, on_tap)) {
        rig.router.receive_from_tap(LINK, &mut frame);
    }
    assert_eq!(rig.take(LINK), wire::fragments(&build(SERVER, private)));
}

#[test]
fn tcp_and_udp_have_valid_checksums_also_in_fragments() {
    for len in [0, 1, 999, 5000] {
        check(|from, to| Segment { flags: wire::ACK, data: pattern(len), ..Segment::default() }.frame(from, to));
        check(|from, to| wire::udp(from, to, &pattern(len)));
    }
}

#[test]
fn udp_without_a_checksum_gets_none() {
    check(|from, to| {
        let mut frame = wire::udp(from, to, b"x");
        frame[PAYLOAD + 6..PAYLOAD + 8].fill(0);
        frame
    });
}

#[test]
fn icmp_errors_quote_the_translated_packet() {
    for quoted_bytes in [28, 60] {
        check(|from, to| {
            let cause = wire::udp(to, from, &pattern(100));
            wire::icmp(*from.ip(), *to.ip(), 3, 3, &[&[0; 4], &cause[14..14 + quoted_bytes]].concat())
        });
    }
    check(|from, to| wire::icmp(*from.ip(), *to.ip(), 8, 0, &pattern(60)));
}

#[test]
fn host_answers_arp_for_the_gateway() {
    let mut rig = rig();
    rig.send(LINK, &wire::arp(1, PRIVATE, PRIVATE_GATEWAY));
    assert_eq!(rig.tapped, [wire::arp(1, ON_TAP, HOST)]);

    rig.router.receive_from_tap(LINK, &mut wire::arp(2, HOST, ON_TAP));
    assert_eq!(only(rig.take(LINK)), wire::arp(2, PRIVATE_GATEWAY, PRIVATE));
}

#[test]
fn spoofed_and_private_packets_do_not_reach_the_tap() {
    let mut rig = rig();
    rig.send(LINK, &wire::ip(ON_TAP, *SERVER.ip(), wire::UDP, &[0; 8]));
    rig.send(LINK, &wire::ip(PRIVATE, Ipv4Addr::new(10, 240, 0, 9), wire::UDP, &[0; 8]));
    assert!(rig.tapped.is_empty());
}
