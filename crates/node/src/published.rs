//! Published ports: host ports that are forwarded to a machine's ports through its agent. The machine needs no
//! network.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use agent::client::ports;
use agent::tunnel::Reach;
use api::wire::PublishedPort;
use tokio::net::{TcpListener, UnixStream};
use tokio_util::io::InspectWriter;
use tokio_util::task::AbortOnDropHandle;
use types::MachineId;

use crate::engine::Engine;
use crate::error::NodeError;

/// Any reason why a connection to a published port has failed. It is only logged.
type Failure = Box<dyn std::error::Error + Send + Sync>;

/// A port to publish, as `[ADDRESS:]HOST_PORT:PORT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ports {
    host: SocketAddr,
    guest: u16,
    /// The host port that is tried first if `host` leaves the choice to the node.
    preferred: Option<u16>,
}

/// A published port. Dropping it closes the listener.
#[derive(Debug)]
pub struct Published {
    ports: Ports,
    /// Bytes that the guest has been sent for all ports of its machine.
    input_bytes: Arc<AtomicU64>,
    _task: AbortOnDropHandle<()>,
}

impl FromStr for Ports {
    type Err = NodeError;

    fn from_str(text: &str) -> Result<Self, NodeError> {
        let ports = text.rsplit_once(':').and_then(|(host, guest)| {
            let host = host.parse().map(|port| (Ipv4Addr::LOCALHOST, port).into()).or_else(|_| host.parse()).ok()?;
            Some(Self { host, guest: guest.parse().ok().filter(|port| *port != 0)?, preferred: None })
        });
        let why = "expected [ADDRESS:]HOST_PORT:PORT".to_owned();
        ports.ok_or_else(|| NodeError::Publish { given: text.chars().take(64).collect(), why })
    }
}

impl Ports {
    /// Returns the port on the host.
    pub(crate) fn host_port(self) -> u16 {
        self.host.port()
    }

    /// Asks for the host port that the node has chosen earlier, if that is still free.
    pub(crate) fn prefer(&mut self, host_port: u16) {
        self.preferred = (self.host.port() == 0).then_some(host_port);
    }

    fn listen(self) -> io::Result<TcpListener> {
        let earlier = self.preferred.and_then(|port| ports::listen(SocketAddr::new(self.host.ip(), port)).ok());
        earlier.map_or_else(|| ports::listen(self.host), Ok)
    }
}

impl Published {
    /// Starts listening on all published ports of a machine. Must be called within a Tokio runtime, unless there are none.
    pub(crate) fn open_all(all: &[Ports], engine: &Arc<dyn Engine>, machine: MachineId) -> Result<Arc<[Self]>, NodeError> {
        let engine = Arc::clone(engine);
        let input_bytes = Arc::<AtomicU64>::default();
        let counter = Arc::clone(&input_bytes);

        let guest = ports::Ports::new(Reach::All, move || connect(Arc::clone(&engine), machine, Arc::clone(&counter)));
        all.iter().map(|ports| Self::open(*ports, &guest, Arc::clone(&input_bytes))).collect()
    }

    fn open(ports: Ports, guest: &Arc<ports::Ports<Failure>>, input_bytes: Arc<AtomicU64>) -> Result<Self, NodeError> {
        let failed = |error: io::Error| NodeError::Publish { given: ports.host.to_string(), why: error.to_string() };
        let listener = ports.listen().map_err(failed)?;
        let host = listener.local_addr().map_err(failed)?;

        let report = |error: Failure| tracing::debug!(%error, "connection to a published port failed");
        let task = tokio::spawn(Arc::clone(guest).serve(listener, ports.guest, report));
        Ok(Self { ports: Ports { host, preferred: None, ..ports }, input_bytes, _task: AbortOnDropHandle::new(task) })
    }

    /// Returns the ports, with the one that the host has chosen.
    #[must_use]
    pub fn ports(&self) -> Ports {
        self.ports
    }

    /// Returns the bytes that the guest has been sent for all ports of its machine.
    pub(crate) fn input_bytes(&self) -> u64 {
        self.input_bytes.load(Ordering::Relaxed)
    }

    /// Returns the API representation.
    #[must_use]
    pub fn view(&self) -> PublishedPort {
        PublishedPort { address: self.ports.host.to_string(), port: self.ports.guest }
    }
}

async fn connect(
    engine: Arc<dyn Engine>,
    machine: MachineId,
    input_bytes: Arc<AtomicU64>,
) -> Result<impl ports::Stream, Failure> {
    let stream = tokio::task::spawn_blocking(move || engine.connect(machine)).await??;
    stream.set_nonblocking(true)?;

    let count = move |bytes: &[u8]| _ = input_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
    Ok(InspectWriter::new(UnixStream::from_std(stream)?, count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn earlier_port_is_replaced_if_it_is_taken() {
        let mut ports: Ports = "0:80".parse().unwrap();
        let other = ports.listen().unwrap();
        let taken = other.local_addr().unwrap().port();

        ports.prefer(taken);
        assert_ne!(ports.listen().unwrap().local_addr().unwrap().port(), taken);
    }

    #[test]
    fn ports_bind_to_localhost_by_default() {
        for (text, host) in [("8080:80", "127.0.0.1:8080"), ("0.0.0.0:0:80", "0.0.0.0:0"), ("[::1]:1:80", "[::1]:1")] {
            assert_eq!(text.parse(), Ok(Ports { host: host.parse().unwrap(), guest: 80, preferred: None }));
        }
        for bad in ["", "80", "80:", ":80", "80:0", "65536:80", "host:1:2", "80:80/udp"] {
            assert!(bad.parse::<Ports>().is_err(), "{bad}");
        }
    }
}
