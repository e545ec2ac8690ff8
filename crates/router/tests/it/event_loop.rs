//! The event loop, with loopback sockets. The guest's clock stands still, so a missed wake-up ends in a timeout.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use router::addresses::{GATEWAY, GUEST};
use router::protocol::{FromRouter, LinkId};
use router::testing::{Card, Guest, Node, settings, wire};
use rustix::event::{PollFd, PollFlags};
use smoltcp::socket::tcp::State;

use crate::support::{LINK, PORT, SERVER, pattern, syn};

/// Returns an established connection, and the server's end of it.
fn connect(node: &Node) -> (Card, Guest, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let card = node.attach(LINK, settings());
    let mut guest = Guest::new(GUEST);
    guest.connect(PORT, SERVER, 1 << 20);
    card.send(&mut guest);

    node.accept(listener.local_addr().unwrap());
    card.receive(&mut guest);
    card.send(&mut guest);
    let (server, _) = listener.accept().unwrap();
    server.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    (card, guest, server)
}

/// Sends `data` through an echo server, closes the guest's half, and returns the echo.
fn echo(card: &Card, guest: &mut Guest, mut server: TcpStream, mut data: &[u8]) -> Vec<u8> {
    let server = thread::spawn(move || {
        // The sockets fill meanwhile, so the router must resume blocked writes.
        thread::sleep(Duration::from_millis(200));
        std::io::copy(&mut server.try_clone().unwrap(), &mut server).unwrap();
        server.shutdown(Shutdown::Write).unwrap();
    });

    let mut echoed = Vec::new();
    while guest.socket(PORT).is_active() {
        data = &data[guest.socket(PORT).send_slice(data).unwrap_or(0)..];
        if data.is_empty() {
            guest.socket(PORT).close();
        }
        card.send(guest);
        card.receive(guest);
        echoed.extend(guest.read(PORT));
    }
    card.send(guest);
    server.join().unwrap();
    echoed
}

#[test]
fn echo_arrives_whole_and_the_flow_is_closed() {
    let node = Node::start();
    let (card, mut guest, server) = connect(&node);
    let data = pattern(16 << 20);
    assert!(echo(&card, &mut guest, server, &data) == data);
    assert_eq!(guest.socket(PORT).state(), State::TimeWait);
    assert!(matches!(node.receive(), FromRouter::Closed(_)));
}

#[test]
fn reset_or_exit_of_a_guest_resets_the_server() {
    for exits in [false, true] {
        let node = Node::start();
        let (card, mut guest, mut server) = connect(&node);
        if exits {
            drop(card);
            assert_eq!(node.receive(), FromRouter::Detached(LINK));
        } else {
            guest.socket(PORT).abort();
            card.send(&mut guest);
            assert!(matches!(node.receive(), FromRouter::Closed(_)));
        }
        assert_eq!(server.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    }
}

#[test]
fn last_data_of_a_guest_that_exits_with_unread_frames_arrives() {
    let node = Node::start();
    let (card, mut guest, mut server) = connect(&node);
    server.write_all(b"unread").unwrap();
    rustix::event::poll(&mut [PollFd::new(&card.0, PollFlags::IN)], None).unwrap();

    // The router is still busy with these when the card is closed.
    let pings = wire::batch(&wire::icmp(GUEST, GATEWAY, 8, 0, &[0; 4])).repeat(1400);
    guest.socket(PORT).send_slice(b"last").unwrap();
    guest.socket(PORT).close();
    for _ in 0..3 {
        rustix::io::write(&card.0, &pings).unwrap();
    }
    card.send(&mut guest);
    drop(card);

    let mut last = [0; 4];
    server.read_exact(&mut last).unwrap();
    assert_eq!(&last, b"last");
}

#[test]
fn reset_of_a_server_follows_its_data() {
    let node = Node::start();
    let (card, mut guest, mut server) = connect(&node);
    server.write_all(b"partial").unwrap();
    rustix::net::sockopt::set_socket_linger(&server, Some(Duration::ZERO)).unwrap();
    drop(server);

    while guest.socket(PORT).state() == State::Established {
        card.receive(&mut guest);
        card.send(&mut guest);
    }
    assert_eq!(guest.socket(PORT).state(), State::Closed);
    assert_eq!(guest.read(PORT), b"partial");
}

#[test]
fn transfer_completes_while_a_neighbour_floods_and_never_reads() {
    const BATCHES_MAX: usize = 20_000;

    let node = Node::start();
    let (card, mut guest, server) = connect(&node);
    let neighbour = node.attach(LinkId(1), settings());
    let pings = wire::batch(&wire::icmp(GUEST, GATEWAY, 8, 0, &[0; 4])).repeat(1400);
    let is_done = AtomicBool::new(false);

    let data = pattern(1 << 20);
    thread::scope(|scope| {
        let flood = scope.spawn(|| {
            let mut count = 0;
            while count < BATCHES_MAX && !is_done.load(Ordering::Relaxed) {
                rustix::io::write(&neighbour.0, &pings).unwrap();
                count += 1;
            }
            count
        });
        assert!(echo(&card, &mut guest, server, &data) == data);
        is_done.store(true, Ordering::Relaxed);
        assert!(flood.join().unwrap() < BATCHES_MAX);
    });
}

#[test]
fn full_card_is_written_again_once_the_guest_reads() {
    let node = Node::start();
    let card = node.attach(LINK, settings());
    let pings = wire::batch(&wire::icmp(GUEST, GATEWAY, 8, 0, &[0; 996])).repeat(60);
    for _ in 0..7 {
        rustix::io::write(&card.0, &pings).unwrap();
    }

    // The request shows that the router has handled the pings, so only room in the card can wake it.
    rustix::io::write(&card.0, &wire::batch(&syn(PORT))).unwrap();
    assert!(matches!(node.receive(), FromRouter::Open(..)));
    let mut buffer = vec![0; 64 << 10];
    let mut received_bytes = 0;
    while received_bytes < 7 * pings.len() {
        received_bytes += rustix::io::read(&card.0, &mut buffer).unwrap();
    }
}
