//! The limits on one guest, and the router's memory.

use std::net::Ipv4Addr;
use std::process::Command;
use std::time::Duration;

use router::addresses::GUEST;
use router::protocol::{Exit, FromRouter, LinkId};
use router::testing::wire::{self, ACK, FIN, RST};
use router::testing::{Guest, Rig, member, settings};

use crate::support::{LINK, PORT, Raw, SERVER, from, only, pattern, segments, syn};

const TICK: Duration = Duration::from_millis(200);
const IS_ALONE: &str = "FARFORK_TEST_ALONE";

#[test]
fn new_flows_are_limited_for_each_tick_and_connections_in_total() {
    let mut rig = Rig::new([settings(), settings()]);
    for _ in 0..2 {
        rig.tick(TICK);
        for port in 1..=2048 {
            rig.send(LINK, &syn(port));
        }
        assert_eq!(rig.opens().len(), 1024);
        assert!(rig.take(LINK).is_empty());
    }

    rig.tick(TICK);
    rig.send(LINK, &syn(PORT));
    assert_eq!(only(segments(&mut rig)).flags, RST | ACK);
    rig.send(LinkId(1), &syn(PORT));
    assert_eq!(only(rig.opens()).0.link, LinkId(1));
}

#[test]
fn further_datagram_flow_replaces_the_least_recently_used() {
    let mut rig = Rig::new([settings()]);
    for port in 1..=512 {
        rig.send(LINK, &wire::udp(from(port), SERVER, &[]));
    }
    let flows = rig.opens();
    rig.tick(TICK);

    for port in [1, 513] {
        rig.send(LINK, &wire::udp(from(port), SERVER, &[]));
    }
    assert_eq!(rig.router.requests()[0], FromRouter::Closed(flows[1].0));
    assert_eq!(rig.router.flow_count(), 512);
}

#[test]
fn unused_datagram_flow_expires() {
    let mut rig = Rig::new([settings()]);
    let datagram = wire::udp(from(PORT), SERVER, &[]);
    rig.send(LINK, &datagram);
    let (flow, _) = only(rig.opens());
    let peer = rig.accept(flow);

    for _ in 0..2 {
        rig.send(LINK, &datagram);
        rig.tick(Duration::from_secs(119));
    }
    assert!(!peer.borrow().is_dropped);
    rig.tick(Duration::from_secs(1));
    assert!(peer.borrow().is_dropped && rig.router.ticking().next().is_none());
}

#[test]
fn packets_that_wait_for_a_socket_are_bounded() {
    let mut rig = Rig::new([settings()]);
    let datagram = wire::udp(from(PORT), SERVER, &[0; 1400]);
    for _ in 0..3000 {
        rig.send(LINK, &datagram);
    }

    // A flow whose SYN cannot be kept would connect to its server only to reset it.
    rig.send(LINK, &syn(PORT));
    let (flow, _) = only(rig.opens());
    assert!((1400..1500).contains(&rig.accept(flow).borrow().written.len()));
    rig.send(LINK, &syn(PORT));
    assert_eq!(rig.opens().len(), 1);
}

#[test]
fn no_flow_is_opened_while_the_node_is_far_behind() {
    let mut rig = Rig::new([settings()]);
    rig.router.requests().resize(1 << 16, FromRouter::Detached(LinkId(9)));
    rig.send(LINK, &syn(PORT));
    assert!(rig.opens().is_empty());
    rig.send(LINK, &syn(PORT));
    assert_eq!(rig.opens().len(), 1);
}

#[test]
fn buffers_shrink_as_connections_are_added_and_grow_again() {
    let mut rig = Rig::new([settings()]);
    let data = vec![0; 300_000];
    let buffered_bytes = |rig: &mut Rig, port| {
        let mut raw = Raw::connect(rig, port);
        raw.next.window = 0;
        raw.send(rig, ACK, &[]);
        raw.provide(rig, &data);
        rig.take(LINK);
        let left = raw.peer.borrow_mut().readable.pop_front().unwrap().unwrap();
        data.len() - left.len()
    };

    let sizes: Vec<usize> = (1..=200).map(|port| buffered_bytes(&mut rig, port)).collect();
    assert_eq!([sizes[0], sizes[20], sizes[199]], [256_960, 64_240, 8760]);
    assert!(sizes.iter().sum::<usize>() < 13 << 20);

    rig.router.recover(LINK);
    rig.take(LINK);
    assert_eq!(buffered_bytes(&mut rig, 1), sizes[0]);
}

#[test]
fn queue_for_a_guest_that_does_not_read_is_bounded() {
    let addresses = [2, 3].map(|last| Ipv4Addr::new(10, 240, 0, last));
    let mut rig = Rig::new(addresses.map(|address| member(address, Exit::None, "one", &["net"], &[])));
    let frame = wire::ip(addresses[1], addresses[0], wire::UDP, &[0; 988]);
    for _ in 0..2000 {
        rig.send(LinkId(1), &frame);
    }
    assert_eq!(rig.take(LINK).len(), 512);
}

#[test]
fn busy_guest_does_not_delay_its_neighbour_by_more_than_one_batch() {
    let mut rig = Rig::new([settings(), settings()]);
    for port in 1..=200 {
        rig.send(LINK, &wire::udp(from(port), SERVER, &[]));
    }
    rig.send(LinkId(1), &wire::udp(from(PORT), SERVER, &[]));
    for (flow, _) in rig.opens() {
        rig.accept(flow).borrow_mut().readable.resize(100, Ok(vec![0; 1400]));
    }

    for expected in [0, 1, 0, 1].map(LinkId) {
        assert_eq!(rig.router.next_turn(), Some(expected));
        let output = rig.router.serve(expected).unwrap();
        assert!(output.front().unwrap().len() > 60_000);
        output.pop();
        assert!(output.front().is_none());
        rig.router.schedule(expected);
    }
}

#[test]
fn thousand_connections_carry_data_at_once() {
    let mut rig = Rig::new([settings()]);
    let mut guest = Guest::new(GUEST);
    let exchange = |rig: &mut Rig, guest: &mut Guest| {
        for frame in rig.take(LINK) {
            guest.receive(&frame);
        }
        for batch in guest.transmit() {
            rig.send_batch(LINK, &batch);
        }
    };

    for port in 1..=1000 {
        guest.connect(port, SERVER, 16 << 10);
    }
    exchange(&mut rig, &mut guest);
    let peers: Vec<_> = rig.opens().into_iter().map(|(flow, key)| (flow, key.guest_port, rig.accept(flow))).collect();
    assert_eq!(peers.len(), 1000);
    exchange(&mut rig, &mut guest);

    let data = |port: u16| pattern(10_000 + usize::from(port));
    for (flow, port, peer) in &peers {
        peer.borrow_mut().readable.push_back(Ok(data(*port)));
        rig.router.wake(*flow);
        guest.socket(*port).send_slice(&data(*port)).unwrap();
    }
    for _ in 0..6 {
        exchange(&mut rig, &mut guest);
    }

    for (_, port, peer) in &peers {
        assert!(guest.read(*port) == data(*port) && peer.borrow().written.concat() == data(*port), "port {port}");
    }
}

#[test]
fn ten_thousand_closed_connections_leave_nothing() {
    if !is_alone("limits::ten_thousand_closed_connections_leave_nothing") {
        return;
    }

    let mut rig = Rig::new([settings()]);
    let mut before = 0;
    for port in 1..=10_100 {
        if port == 100 {
            before = resident_bytes();
        }
        rig.tick(TICK);
        let mut raw = Raw::connect(&mut rig, port);
        raw.send(&mut rig, if port % 2 == 0 { RST } else { ACK | FIN }, &[]);
        raw.provide(&mut rig, &[]);
        if let Some(last) = segments(&mut rig).pop() {
            raw.next.ack = last.end();
            raw.send(&mut rig, ACK, &[]);
        }
        assert!(rig.take(LINK).is_empty() && raw.peer.borrow().is_dropped);
    }

    rig.tick(TICK);
    assert!(rig.router.flow_count() == 0 && rig.router.ticking().next().is_none());
    let growth = resident_bytes().saturating_sub(before);
    assert!(growth < 512 << 10, "grew by {growth} bytes");
}

#[test]
fn idle_link_costs_less_than_64_kib() {
    if !is_alone("limits::idle_link_costs_less_than_64_kib") {
        return;
    }

    let mut rig = Rig::new([]);
    let before = resident_bytes();
    for id in (0..1000).map(LinkId) {
        rig.router.attach(id, settings());
        let mut guest = Guest::new(GUEST);
        guest.connect(PORT, SERVER, 128 << 10);
        rig.send_batch(id, &only(guest.transmit()));
        let (flow, _) = only(rig.opens());
        rig.accept(flow).borrow_mut().readable.extend([Ok(vec![7; 100_000]), Ok(Vec::new())]);

        while rig.router.flow_count() > 0 {
            let frames = rig.take(id);
            assert!(!frames.is_empty());
            for frame in frames {
                guest.receive(&frame);
            }
            if guest.socket(PORT).recv_queue() == 100_000 {
                guest.socket(PORT).close();
            }
            for batch in guest.transmit() {
                rig.send_batch(id, &batch);
            }
            rig.router.serve(id);
        }
        rig.take(id);
        assert_eq!(guest.socket(PORT).recv_queue(), 100_000);
    }

    let each = resident_bytes().saturating_sub(before) / 1000;
    println!("an idle link costs {each} bytes");
    assert!(each < 64 << 10);
}

/// Whether this process runs only the named test. Otherwise, runs it in another, because other tests would add to its memory.
fn is_alone(test: &str) -> bool {
    if std::env::var_os(IS_ALONE).is_some() {
        return true;
    }

    let mut command = Command::new(std::env::current_exe().unwrap());
    let output = command.args(["--exact", test, "--nocapture"]).env(IS_ALONE, "1").output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    println!("{printed}{}", String::from_utf8_lossy(&output.stderr));
    assert!(printed.contains("ok. 1 passed"));
    false
}

fn resident_bytes() -> usize {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
    statm.split(' ').nth(1).unwrap().parse::<usize>().unwrap() * rustix::param::page_size()
}
