//! Helpers for the relay and network tests.

use std::net::{SocketAddr, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use chaos::relay::{Config, Counters, Direction, Relay, Tally};

/// Timeout that is far longer than any of these tests takes.
pub(crate) const DEADLINE: Duration = Duration::from_secs(30);
/// How long a test listens to conclude that nothing arrives.
pub(crate) const SILENCE: Duration = Duration::from_millis(200);

/// Binds a socket with a read timeout of `DEADLINE`.
pub(crate) fn socket(address: impl Into<SocketAddr>) -> UdpSocket {
    let socket = UdpSocket::bind(address.into()).unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    socket
}

/// Receives a datagram, and returns it with its sender's address.
pub(crate) fn receive(socket: &UdpSocket) -> (Vec<u8>, SocketAddr) {
    let mut room = vec![0; 1 << 16];
    let (length, from) = socket.recv_from(&mut room).expect("timed out waiting for a datagram");
    room.truncate(length);
    (room, from)
}

/// Whether nothing arrives within `SILENCE`.
pub(crate) fn is_silent(socket: &UdpSocket) -> bool {
    socket.set_read_timeout(Some(SILENCE)).unwrap();
    let received = socket.recv_from(&mut [0; 1]);
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    received.is_err()
}

/// One client, a relay and a server, all on the loopback.
pub(crate) struct Line {
    pub(crate) client: UdpSocket,
    pub(crate) server: UdpSocket,
    pub(crate) relay: Relay,
}

impl Line {
    /// Starts a relay without impairments, except for those that `change` sets.
    pub(crate) fn new(change: impl FnOnce(&mut Config)) -> Self {
        let server = loopback();
        let mut config = Config::to(server.local_addr().unwrap());
        change(&mut config);
        let relay = Relay::start(config).unwrap();
        let client = loopback();
        client.connect(relay.address()).unwrap();
        Self { client, server, relay }
    }

    /// Waits until the relay has received `received` datagrams in this direction and has none still queued. Returns that
    /// direction's counters.
    pub(crate) fn settled(&self, direction: Direction, received: u64) -> Tally {
        wait_for(|| {
            let counters = self.relay.counters();
            let tally = *counters.of(direction);
            (tally.received == received && tally.in_flight() == 0).then_some(tally)
        })
    }

    /// Sends `count` numbered datagrams from the client, and returns those that reached the server, in order of arrival.
    pub(crate) fn send_numbered(&self, count: u64) -> (Vec<Vec<u8>>, Tally) {
        let mut came = Vec::new();
        let tally = |came: &mut Vec<_>| {
            // Drain the server's socket continuously: the relay cannot count what the kernel's bounded buffers drop.
            self.server.set_nonblocking(true).unwrap();
            let mut room = [0; 2048];
            came.extend(std::iter::from_fn(|| self.server.recv(&mut room).ok().map(|length| room[..length].to_vec())));
            self.server.set_nonblocking(false).unwrap();
            self.relay.counters().to_upstream
        };
        for number in 0..count {
            self.client.send(&numbered(number)).unwrap();
            if number % 16 == 15 {
                wait_for(|| (tally(&mut came).received > number).then_some(()));
            }
        }
        let tally = wait_for(|| Some(tally(&mut came)).filter(|tally| tally.received == count && tally.in_flight() == 0));
        while (came.len() as u64) < tally.delivered {
            came.push(receive(&self.server).0);
        }
        (came, tally)
    }
}

/// Returns a datagram filled with its number.
pub(crate) fn numbered(number: u64) -> Vec<u8> {
    number.to_be_bytes().repeat(8)
}

pub(crate) fn loopback() -> UdpSocket {
    socket((std::net::Ipv4Addr::LOCALHOST, 0))
}

/// Polls until the closure returns a value.
pub(crate) fn wait_for<T>(mut ask: impl FnMut() -> Option<T>) -> T {
    let begin = Instant::now();
    loop {
        if let Some(answer) = ask() {
            return answer;
        }
        assert!(begin.elapsed() < DEADLINE, "timed out waiting for a condition");
        thread::sleep(Duration::from_micros(100));
    }
}

/// Asserts that every received datagram is counted under exactly one outcome.
pub(crate) fn assert_balanced(counters: &Counters) {
    for tally in [counters.to_upstream, counters.to_client] {
        let ended = tally.delivered + tally.blocked + tally.lost + tally.overflowed + tally.refused;
        assert_eq!(tally.received + tally.duplicated, ended, "{tally:?}");
    }
}
