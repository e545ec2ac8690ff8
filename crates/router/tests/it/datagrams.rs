//! UDP, ping, ARP, and the packets that the router drops.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddrV4};

use router::addresses::{GATEWAY, GUEST};
use router::dns;
use router::protocol::{Protocol, Refusal};
use router::testing::wire::{self, PAYLOAD};
use router::testing::{Rig, settings};

use crate::support::{LINK, PORT, SERVER, from, only, packets, pattern, syn, unreachable_code};

#[test]
fn datagrams_of_every_size_pass_in_both_directions() {
    for len in [0, 1, 1472, 1473, 65_507] {
        let mut rig = Rig::new([settings()]);
        let data = pattern(len);
        let fragments = wire::fragments(&wire::udp(from(PORT), SERVER, &data));
        for fragment in &fragments {
            rig.send(LINK, fragment);
        }
        let (flow, _) = only(rig.opens());
        let peer = rig.accept(flow);
        for fragment in &fragments {
            rig.send(LINK, fragment);
        }
        assert!(peer.borrow().written == [data.clone(), data.clone()], "{len} bytes");

        peer.borrow_mut().readable.push_back(Ok(data.clone()));
        assert!(only(packets(&mut rig))[26..] == wire::udp(SERVER, from(PORT), &data)[26..], "{len} bytes");
    }
}

#[test]
fn datagram_with_a_missing_fragment_is_dropped() {
    let mut rig = Rig::new([settings()]);
    let fragments = wire::fragments(&wire::udp(from(PORT), SERVER, &pattern(4000)));
    rig.send(LINK, &fragments[0]);
    rig.send(LINK, &fragments[2]);
    assert!(rig.opens().is_empty());
}

#[test]
fn closed_udp_port_is_reported_with_the_ports_of_the_flow() {
    let mut rig = Rig::new([settings()]);
    let datagram = wire::udp(from(PORT), SERVER, b"x");
    rig.send(LINK, &datagram);
    let (flow, _) = only(rig.opens());
    let peer = rig.accept(flow);

    peer.borrow_mut().readable.push_back(Err(ErrorKind::ConnectionRefused));
    peer.borrow_mut().write_error = Some(ErrorKind::ConnectionRefused);
    rig.send(LINK, &datagram);
    let errors = packets(&mut rig);
    assert_eq!(errors.len(), 2);
    for error in errors {
        assert_eq!(unreachable_code(&error), 3);
        assert_eq!(error[PAYLOAD + 20..PAYLOAD + 32], datagram[26..38]);
    }
}

#[test]
fn denied_datagrams_are_refused_at_once() {
    let deny = |port| {
        let mut rig = Rig::new([settings()]);
        rig.send(LINK, &wire::udp(from(PORT), SocketAddrV4::new(*SERVER.ip(), port), &wire::query("a.test", dns::A)));
        let (flow, _) = only(rig.opens());
        rig.router.opened(flow, Err(Refusal::Denied));
        only(packets(&mut rig))
    };
    assert_eq!(unreachable_code(&deny(7)), 13);
    assert_eq!(deny(dns::PORT)[PAYLOAD + 8 + 3] & 15, dns::NXDOMAIN);
}

#[test]
fn ping_replies_carry_the_identifier_of_the_guest() {
    let mut rig = Rig::new([settings()]);
    let body = b"ID\0\x01data";
    rig.send(LINK, &wire::icmp(GUEST, GATEWAY, 8, 0, body));
    assert_eq!(only(packets(&mut rig))[26..], wire::icmp(GATEWAY, GUEST, 0, 0, body)[26..]);

    let request = wire::icmp(GUEST, *SERVER.ip(), 8, 0, body);
    rig.send(LINK, &request);
    let (flow, key) = only(rig.opens());
    let peer = rig.accept(flow);
    assert_eq!(key.protocol, Protocol::Ping);
    assert_eq!(peer.borrow().written, [&request[PAYLOAD..]]);

    peer.borrow_mut().readable.push_back(Ok(b"\0\0\0\0XY\0\x01data".to_vec()));
    assert_eq!(only(packets(&mut rig))[26..], wire::icmp(*SERVER.ip(), GUEST, 0, 0, body)[26..]);
}

#[test]
fn arp_is_answered_except_for_probes_and_announcements() {
    let mut rig = Rig::new([settings()]);
    rig.send(LINK, &wire::arp(1, Ipv4Addr::UNSPECIFIED, GUEST));
    rig.send(LINK, &wire::arp(1, GUEST, GUEST));
    rig.send(LINK, &wire::arp(1, GUEST, GATEWAY));

    let reply = only(packets(&mut rig));
    assert_eq!((reply[21], &reply[22..28]), (2, &reply[6..12]));
    assert_eq!([&reply[28..32], &reply[38..42]], [GATEWAY.octets(), GUEST.octets()]);
}

#[test]
fn spoofed_broadcast_and_malformed_packets_are_dropped() {
    let mut without_header = syn(PORT);
    without_header[14] = 0x40;
    without_header[16..18].fill(0);

    let mut rig = Rig::new([settings()]);
    for frame in [
        wire::udp(SocketAddrV4::new(GATEWAY, PORT), SERVER, b"x"),
        wire::udp(from(PORT), SocketAddrV4::new(Ipv4Addr::BROADCAST, 7), b"x"),
        wire::udp(from(PORT), SocketAddrV4::new(Ipv4Addr::new(224, 0, 0, 1), 7), b"x"),
        syn(PORT)[..40].to_vec(),
        without_header,
    ] {
        rig.send(LINK, &frame);
        assert!(rig.opens().is_empty() && rig.take(LINK).is_empty(), "{frame:?}");
    }
}
