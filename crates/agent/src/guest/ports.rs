//! Connects the host to TCP ports of the guest.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown};
use std::os::fd::AsFd;

use tokio::io::Interest;
use tokio::net::{TcpSocket, TcpStream, UnixStream};
use tokio::task::JoinSet;
use vsock::VsockStream;

use super::Guest;
use super::etc::HOSTNAME_ADDRESS;
use crate::protocol::{FrameError, FromAgent, send};
use crate::tunnel::{Channel, Destination, Reach, Tunnel};

/// Turns this connection into a [`Tunnel`]. One thread serves all its connections.
pub(super) fn serve(guest: &Guest, stream: &mut VsockStream) -> Result<(), FrameError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    send(stream, &FromAgent::Done)?;

    runtime.block_on(async {
        // Tokio has no type for vsock. That for Unix sockets only reads, writes and shuts down.
        let socket = std::os::unix::net::UnixStream::from(stream.as_fd().try_clone_to_owned()?);
        socket.set_nonblocking(true)?;

        let mut relays = JoinSet::new();
        let start_relay = |channel, destination| {
            while relays.try_join_next().is_some() {}
            let own = guest.address.lock().as_ref().map(|own| Ipv4Addr::from(own.address));
            relays.spawn(relay(channel, destination, own));
        };
        // Every end of the stream is ordinary: a branch, for one, loses it.
        // A resume resets vsock, which Linux signals as an error alone. That wakes no reader.
        let errors = UnixStream::from_std(socket.try_clone()?)?;
        tokio::select! {
            _ = Tunnel::serve(UnixStream::from_std(socket)?, start_relay) => {}
            _ = errors.ready(Interest::ERROR) => {}
        }
        let _ = stream.shutdown(Shutdown::Both);

        // Servers may not have read the last data yet.
        relays.join_all().await;
        Err(FrameError::HandedOver)
    })
}

/// Dropping the channel tells the host of any failure.
async fn relay(channel: Channel, destination: Destination, own: Option<Ipv4Addr>) {
    let server = tokio::select! {
        server = connect(destination, own) => server,
        () = channel.closed() => None,
    };

    if let Some(server) = server {
        channel.confirm();
        let _ = channel.relay(server).await;
    }
}

/// Tries each address that a server may have. Some listen only on IPv6, on the interface, or at the hostname's address.
async fn connect(destination: Destination, own: Option<Ipv4Addr>) -> Option<TcpStream> {
    let mut addresses: Vec<IpAddr> = match destination.reach {
        Reach::All => vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()],
        Reach::External => Vec::new(),
    };
    addresses.extend(own.into_iter().chain([HOSTNAME_ADDRESS]).map(IpAddr::from));

    for address in addresses {
        if let Ok(server) = connect_to(address, destination.port).await {
            return Some(server);
        }
    }
    None
}

async fn connect_to(address: IpAddr, port: u16) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // The kernel would choose 127.0.0.1 as the source.
    if address == HOSTNAME_ADDRESS {
        socket.bind((address, 0).into())?;
    }

    let server = socket.connect((address, port).into()).await?;
    // Without a server, a socket connects to itself if it happens to get that port.
    if server.local_addr()? == (address, port).into() { Err(io::ErrorKind::ConnectionRefused.into()) } else { Ok(server) }
}
