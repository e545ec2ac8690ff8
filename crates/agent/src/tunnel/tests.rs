//! Each scenario runs on the loopback interface, and again through a tunnel. Client and server must see the same.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::io::DuplexStream;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use super::*;
use crate::client::ports::listen;

/// More than all buffers on the way hold.
const LARGE: usize = 24 << 20;
const DESTINATION: Destination = Destination { port: 80, reach: Reach::All };

struct Stage {
    listener: TcpListener,
    tunnel: Option<Arc<Tunnel>>,
    guest: Option<JoinHandle<io::Result<()>>>,
}

impl Stage {
    fn direct() -> Self {
        Self { listener: listen((Ipv4Addr::LOCALHOST, 0).into()).unwrap(), tunnel: None, guest: None }
    }

    fn tunneled() -> Self {
        let stage = Self::direct();
        let address = stage.listener.local_addr().unwrap();
        let (near, far) = tokio::io::duplex(64 << 10);
        let guest = tokio::spawn(Tunnel::serve(far, move |channel, _| drop(tokio::spawn(relay_to(address, channel)))));
        Self { tunnel: Some(Tunnel::start(near)), guest: Some(guest), ..stage }
    }

    /// Returns the client's and the server's end of a new connection.
    async fn connect(&self) -> (TcpStream, TcpStream) {
        let client = TcpStream::connect(self.listener.local_addr().unwrap()).await.unwrap();
        let accepted = self.listener.accept().await.unwrap().0;
        let Some(tunnel) = &self.tunnel else { return (client, accepted) };

        tokio::spawn(tunnel.open(DESTINATION).await.unwrap().relay(accepted));
        (client, self.listener.accept().await.unwrap().0)
    }
}

async fn relay_to(address: SocketAddr, channel: Channel) -> io::Result<()> {
    let server = TcpStream::connect(address).await?;
    channel.confirm();
    channel.relay(server).await
}

/// Reads to the end. Returns the number of bytes, and the error if the end was not orderly.
async fn drain(socket: &mut TcpStream) -> (usize, Option<ErrorKind>) {
    let mut bytes = Vec::new();
    let error = socket.read_to_end(&mut bytes).await.err();
    assert!(bytes == pattern(bytes.len()));
    (bytes.len(), error.map(|error| error.kind()))
}

fn pattern(len: usize) -> Vec<u8> {
    let mut bytes = (0..251).collect::<Vec<u8>>().repeat(len / 251 + 1);
    bytes.truncate(len);
    bytes
}

fn reset(socket: TcpStream) {
    socket.set_zero_linger().unwrap();
}

/// Runs a scenario with and without a tunnel, and with each end in each role.
async fn in_all_ways(scenario: impl AsyncFn(TcpStream, TcpStream)) {
    for (name, stage) in [("direct", Stage::direct()), ("tunneled", Stage::tunneled())] {
        for is_swapped in [false, true] {
            println!("{name}, swapped: {is_swapped}");
            let (client, server) = stage.connect().await;
            let running = if is_swapped { scenario(server, client) } else { scenario(client, server) };
            tokio::time::timeout(Duration::from_secs(60), running).await.unwrap();
        }
    }
}

#[tokio::test]
async fn after_a_half_close_the_other_direction_carries_everything() {
    in_all_ways(async |mut one, mut other| {
        one.write_all(&pattern(2)).await.unwrap();
        one.shutdown().await.unwrap();
        assert_eq!(drain(&mut other).await, (2, None));

        let sending = async move { other.write_all(&pattern(LARGE)).await.unwrap() };
        assert_eq!(tokio::join!(drain(&mut one), sending).0, (LARGE, None));
    })
    .await;
}

#[tokio::test]
async fn a_reset_arrives_as_a_reset_after_the_earlier_data() {
    in_all_ways(async |mut one, mut other| {
        one.write_all(&pattern(100)).await.unwrap();
        reset(one);
        assert_eq!(drain(&mut other).await, (100, Some(ErrorKind::ConnectionReset)));
    })
    .await;
}

#[tokio::test]
async fn a_writer_fails_once_its_reader_has_closed() {
    for unread in [0, 100_000] {
        in_all_ways(async |mut one, mut other| {
            one.write_all(&pattern(unread)).await.unwrap();
            drop(one);
            assert!(other.write_all(&pattern(LARGE)).await.is_err());
        })
        .await;
    }
}

#[tokio::test]
async fn a_blocked_writer_fails_at_a_reset() {
    in_all_ways(async |one, mut other| {
        let resetting = async move {
            tokio::time::sleep(Duration::from_millis(100)).await;
            reset(one);
        };
        let bytes = pattern(LARGE);
        assert!(tokio::join!(other.write_all(&bytes), resetting).0.is_err());
    })
    .await;
}

#[tokio::test]
async fn a_stalled_connection_holds_up_no_other() {
    let stage = Stage::tunneled();
    let (mut stalled, _not_reading) = stage.connect().await;
    let bytes = pattern(LARGE);
    assert!(tokio::time::timeout(Duration::from_millis(300), stalled.write_all(&bytes)).await.is_err());

    let (mut client, mut server) = stage.connect().await;
    let sending = async move { client.write_all(&bytes).await.unwrap() };
    assert_eq!(tokio::join!(drain(&mut server), sending).0, (LARGE, None));
}

#[tokio::test]
async fn the_end_of_the_tunnel_resets_only_incomplete_connections() {
    let mut stage = Stage::tunneled();
    let (mut complete, mut server) = stage.connect().await;
    let (mut incomplete, mut other_server) = stage.connect().await;
    server.write_all(&pattern(5)).await.unwrap();
    server.shutdown().await.unwrap();
    other_server.write_all(&pattern(5)).await.unwrap();
    assert_eq!(drain(&mut complete).await, (5, None));
    incomplete.readable().await.unwrap();

    stage.guest.take().unwrap().abort();

    assert_eq!(drain(&mut incomplete).await, (5, Some(ErrorKind::ConnectionReset)));
    assert_eq!(drain(&mut complete).await, (0, None));
    assert!(stage.tunnel.unwrap().open(DESTINATION).await.is_none());
}

async fn send_event(stream: &mut DuplexStream, event: Event) {
    stream.write_all(&encode(&Frame { id: 1, event }).unwrap()).await.unwrap();
}

#[tokio::test]
async fn a_guest_that_breaks_a_rule_loses_its_tunnel() {
    for event in [Event::Data(vec![0; 9 << 10]), Event::Open(DESTINATION)] {
        let (near, mut far) = tokio::io::duplex(64 << 10);
        let tunnel = Tunnel::start(near);
        let accepting = async {
            far.read_u8().await.unwrap();
            send_event(&mut far, Event::Opened).await;
        };
        let channel = tokio::join!(tunnel.open(DESTINATION), accepting).0.unwrap();

        send_event(&mut far, event).await;

        channel.closed().await;
        assert!(tunnel.is_closed());
        assert_eq!(channel.receive().await.unwrap_err().kind(), ErrorKind::ConnectionReset);
    }
}
