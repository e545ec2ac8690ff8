//! Private networks.

use std::net::{Ipv4Addr, SocketAddrV4};

use router::addresses::PRIVATE_GATEWAY;
use router::dns::{A, AAAA, PTR};
use router::protocol::{Exit, LinkId};
use router::testing::wire::{self, ACK, PAYLOAD, RST, SYN, Segment};
use router::testing::{Rig, member, settings};

use crate::support::{LINK, PORT, SERVER, only, packets, segments, unreachable_code};

fn address(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 240, 0, last)
}

/// Links 0 to 3 have the addresses 2 to 5. Link 4 is another tenant's twin of link 1, and link 5 is on no network.
fn rig() -> Rig {
    Rig::new([
        member(address(2), Exit::Sockets, "one", &["front", "back"], &["app"]),
        member(address(3), Exit::None, "one", &["back"], &["db", "store"]),
        member(address(4), Exit::None, "one", &["back"], &["cache", "store"]),
        member(address(5), Exit::Sockets, "one", &["front"], &["web"]),
        member(address(3), Exit::Sockets, "two", &["back"], &["db", "secret"]),
        settings(),
    ])
}

/// Sends a packet, and returns the links that receive it unchanged.
fn receivers(rig: &mut Rig, link: u32, from: Ipv4Addr, to: Ipv4Addr) -> Vec<u32> {
    let frame = wire::udp(SocketAddrV4::new(from, PORT), SocketAddrV4::new(to, 7), b"x");
    rig.send(LinkId(link), &frame);
    (0..7).filter(|link| rig.take(LinkId(*link)).iter().any(|received| received[12..] == frame[12..])).collect()
}

/// Returns the data of the records that link 0 gets from the router, or `None` if the query goes to the node.
fn resolve(rig: &mut Rig, name: &str, kind: u16) -> Option<Vec<Vec<u8>>> {
    let query = wire::query(name, kind);
    rig.send(LINK, &wire::udp(SocketAddrV4::new(address(2), PORT), SocketAddrV4::new(*SERVER.ip(), 53), &query));
    let response = packets(rig).pop()?;

    let mut records = Vec::new();
    let mut rest = &response[PAYLOAD + 8 + query.len()..];
    for _ in 0..wire::word(&response, PAYLOAD + 8 + 6) {
        let (record, after) = rest.split_at(12 + usize::from(wire::word(rest, 10)));
        records.push(record[12..].to_vec());
        rest = after;
    }
    assert!(rest.is_empty());
    Some(records)
}

#[test]
fn packets_reach_only_members_of_a_shared_network() {
    let mut rig = rig();
    assert_eq!(receivers(&mut rig, 0, address(2), address(3)), [1]);
    assert_eq!(receivers(&mut rig, 0, address(2), address(5)), [3]);
    assert_eq!(receivers(&mut rig, 1, address(3), address(2)), [0]);

    assert!(receivers(&mut rig, 3, address(5), address(3)).is_empty(), "another network");
    assert!(receivers(&mut rig, 4, address(3), address(2)).is_empty(), "another tenant");
    assert!(receivers(&mut rig, 1, address(4), address(2)).is_empty(), "a spoofed source");
    assert!(rig.opens().is_empty());
    assert!(receivers(&mut rig, 5, settings().address, address(2)).is_empty(), "no member");
}

#[test]
fn absent_member_is_unreachable() {
    let mut rig = rig();
    rig.router.detach(LinkId(1));
    rig.send(LINK, &wire::ip(address(2), address(3), wire::UDP, &[0; 8]));
    assert_eq!(unreachable_code(&only(packets(&mut rig))), 1);
    assert_eq!(resolve(&mut rig, "db", A), None);
    assert_eq!(resolve(&mut rig, "store", A).unwrap(), [address(4).octets()]);
}

#[test]
fn link_joins_and_leaves_networks() {
    let mut rig = rig();
    let networks = |networks: &[&str]| member(address(2), Exit::Sockets, "one", networks, &["app"]).networks;

    rig.router.set_networks(LINK, networks(&["front"]));
    assert_eq!(resolve(&mut rig, "db", A), None);
    assert!(receivers(&mut rig, 1, address(3), address(2)).is_empty());
    assert_eq!(receivers(&mut rig, 3, address(5), address(2)), [0]);

    rig.router.set_networks(LINK, Vec::new());
    rig.opens();
    assert!(receivers(&mut rig, 0, address(2), address(5)).is_empty());
    assert!(rig.opens().is_empty(), "a private address is not sought outside");

    rig.router.set_networks(LINK, networks(&["back"]));
    assert_eq!(receivers(&mut rig, 1, address(3), address(2)), [0]);
}

#[test]
fn copy_of_a_network_has_its_domain_and_only_its_own_members() {
    let copy = |last, name| {
        let mut settings = member(address(last), Exit::None, "one", &["back"], &[name]);
        settings.networks[0].network = "back@copy".to_owned();
        settings
    };
    let original = member(address(3), Exit::None, "one", &["back"], &["db"]);
    let mut rig = Rig::new([copy(2, "app"), original, copy(3, "db")]);

    assert_eq!(receivers(&mut rig, 0, address(2), address(3)), [2]);
    assert!(receivers(&mut rig, 1, address(3), address(2)).is_empty());
    assert_eq!(resolve(&mut rig, "db.back", A).unwrap(), [address(3).octets()]);
}

#[test]
fn members_resolve_by_name_alias_network_and_address() {
    let mut rig = rig();
    for (name, last) in [("db", 3), ("DB.Back", 3), ("web", 5), ("web.front", 5), ("app", 2)] {
        assert_eq!(resolve(&mut rig, name, A).unwrap(), [address(last).octets()], "{name}");
    }
    assert_eq!(resolve(&mut rig, "store", A).unwrap(), [address(3).octets(), address(4).octets()]);
    assert_eq!(resolve(&mut rig, "3.0.240.10.in-addr.arpa", PTR).unwrap(), [b"\x02db\0"]);
    assert!(resolve(&mut rig, "db", AAAA).unwrap().is_empty());
    assert!(rig.opens().is_empty());

    for name in ["secret", "db.front", "dbback", "example.test"] {
        assert_eq!(resolve(&mut rig, name, A), None, "{name}");
    }
    assert_eq!(rig.opens().len(), 1);
}

#[test]
fn each_member_with_a_name_comes_first_in_turn() {
    let replicas = (3..53).map(|last| member(address(last), Exit::None, "one", &["back"], &["web"]));
    let mut rig = Rig::new([member(address(2), Exit::None, "one", &["back"], &["app"])]);
    for (link, settings) in (1..).zip(replicas) {
        rig.router.attach(LinkId(link), settings);
    }

    for last in 3..53 {
        assert_eq!(resolve(&mut rig, "web", A).unwrap()[0], address(last).octets());
        assert!(resolve(&mut rig, "web", AAAA).unwrap().is_empty());
    }
}

#[test]
fn dns_over_tcp_goes_to_the_node_whatever_the_exit() {
    let tap = Exit::Tap { guest: Ipv4Addr::new(10, 200, 0, 2), host: Ipv4Addr::new(10, 200, 0, 1) };
    for exit in [Exit::None, Exit::Sockets, tap] {
        let mut rig = Rig::new([member(address(2), exit, "one", &["back"], &["app"])]);
        let server = SocketAddrV4::new(router::addresses::NAME_SERVER, 53);
        rig.send(LINK, &Segment { flags: SYN, ..Segment::default() }.frame(SocketAddrV4::new(address(2), PORT), server));

        assert_eq!(only(rig.opens()).1.destination, server, "{exit:?}");
        assert!(rig.tapped.is_empty(), "{exit:?}");
    }
}

#[test]
fn replacement_of_a_link_survives_the_exit_of_the_old_one() {
    let mut rig = rig();
    rig.router.attach(LinkId(6), member(address(3), Exit::None, "one", &["back"], &["db"]));
    rig.router.detach(LinkId(1));
    assert_eq!(receivers(&mut rig, 0, address(2), address(3)), [6]);
    assert_eq!(resolve(&mut rig, "db", A).unwrap(), [address(3).octets()]);
    assert_eq!(resolve(&mut rig, "store", A).unwrap(), [address(4).octets()]);
}

#[test]
fn internal_network_has_names_and_a_gateway_but_no_way_out() {
    let mut rig = Rig::new([member(address(2), Exit::None, "one", &["back"], &["app"])]);
    assert_eq!(resolve(&mut rig, "app", A).unwrap(), [address(2).octets()]);
    assert!(resolve(&mut rig, "example.test", A).unwrap().is_empty());

    rig.send(LINK, &wire::icmp(address(2), PRIVATE_GATEWAY, 8, 0, &[0; 4]));
    assert_eq!(only(packets(&mut rig))[PAYLOAD], 0);
    rig.send(LINK, &Segment { flags: SYN, ..Segment::default() }.frame(SocketAddrV4::new(address(2), PORT), SERVER));
    assert_eq!(only(segments(&mut rig)).flags, RST | ACK);
    assert!(rig.opens().is_empty() && rig.tapped.is_empty());
}

#[test]
fn consecutive_segments_reach_a_member_unmerged() {
    let mut rig = rig();
    let frames = [0, 1400].map(|seq| {
        let segment = Segment { flags: ACK, seq, data: vec![7; 1400], ..Segment::default() };
        segment.frame(SocketAddrV4::new(address(2), PORT), SocketAddrV4::new(address(3), 80))
    });
    rig.send_batch(LINK, &frames.map(|frame| wire::batch(&frame)).concat());
    assert_eq!(wire::verified(&rig.take(LinkId(1))).len(), 2);
}
