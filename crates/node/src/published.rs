//! Published ports: host ports that are forwarded to a machine's ports through its agent. The machine needs no
//! network.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use api::wire::PublishedPort;
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;
use types::MachineId;

use crate::engine::Engine;
use crate::error::NodeError;
use agent::client::Guest;

/// Maximum number of concurrent connections to all published ports of a machine; further connections wait. It is below the
/// agent's limit of 64 streams, to leave some for `exec`.
const CONNECTIONS_MAX: usize = 48;

/// A port to publish, as `[ADDRESS:]HOST_PORT:PORT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ports {
    host: SocketAddr,
    guest: u16,
}

/// A published port. Dropping it closes the listener.
#[derive(Debug)]
pub struct Published {
    ports: Ports,
    _task: AbortOnDropHandle<()>,
}

impl FromStr for Ports {
    type Err = NodeError;

    fn from_str(text: &str) -> Result<Self, NodeError> {
        let ports = text.rsplit_once(':').and_then(|(host, guest)| {
            let host = host.parse().map(|port| (Ipv4Addr::LOCALHOST, port).into()).or_else(|_| host.parse()).ok()?;
            Some(Self { host, guest: guest.parse().ok().filter(|port| *port != 0)? })
        });
        let why = "expected [ADDRESS:]HOST_PORT:PORT".to_owned();
        ports.ok_or_else(|| NodeError::Publish { given: text.chars().take(64).collect(), why })
    }
}

impl Published {
    /// Starts listening on one of a machine's `port_count` ports. Must be called within a Tokio runtime.
    pub(crate) fn open(
        ports: Ports,
        port_count: usize,
        engine: Arc<dyn Engine>,
        machine: MachineId,
    ) -> Result<Self, NodeError> {
        let bind = || -> io::Result<_> {
            let listener = std::net::TcpListener::bind(ports.host)?;
            listener.set_nonblocking(true)?;
            Ok((listener.local_addr()?, TcpListener::from_std(listener)?))
        };
        let failed = |error: io::Error| NodeError::Publish { given: ports.host.to_string(), why: error.to_string() };
        let (host, listener) = bind().map_err(failed)?;
        let task = tokio::spawn(listen(listener, engine, machine, ports.guest, CONNECTIONS_MAX / port_count));
        Ok(Self { ports: Ports { host, ..ports }, _task: AbortOnDropHandle::new(task) })
    }

    /// Returns the ports, with the one that the host has chosen.
    #[must_use]
    pub fn ports(&self) -> Ports {
        self.ports
    }

    /// Returns the API representation.
    #[must_use]
    pub fn view(&self) -> PublishedPort {
        PublishedPort { address: self.ports.host.to_string(), port: self.ports.guest }
    }
}

async fn listen(listener: TcpListener, engine: Arc<dyn Engine>, machine: MachineId, port: u16, at_once: usize) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < at_once => match accepted {
                Ok((stream, _)) => drop(connections.spawn(forward(stream, Arc::clone(&engine), machine, port))),
                // Most likely out of file descriptors; wait for connections to close.
                Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            },
            Some(passed) = connections.join_next() => {
                if let Ok(Err(error)) = passed {
                    tracing::debug!(%machine, port, %error, "connection to a published port failed");
                }
            }
        }
    }
}

async fn forward(mut client: TcpStream, engine: Arc<dyn Engine>, machine: MachineId, port: u16) -> io::Result<()> {
    client.set_nodelay(true)?;
    let stream = tokio::task::spawn_blocking(move || engine.connect(machine)).await?.map_err(io::Error::other)?;
    stream.set_nonblocking(true)?;
    let guest = Guest::handshake(UnixStream::from_std(stream)?).await.map_err(io::Error::other)?;
    let mut server = guest.dial(port).await.map_err(io::Error::other)?;
    tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_bind_to_localhost_by_default() {
        for (text, host) in [("8080:80", "127.0.0.1:8080"), ("0.0.0.0:0:80", "0.0.0.0:0"), ("[::1]:1:80", "[::1]:1")] {
            assert_eq!(text.parse(), Ok(Ports { host: host.parse().unwrap(), guest: 80 }));
        }
        for bad in ["", "80", "80:", ":80", "80:0", "65536:80", "host:1:2", "80:80/udp"] {
            assert!(bad.parse::<Ports>().is_err(), "{bad}");
        }
    }
}
