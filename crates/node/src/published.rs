//! Published ports: host ports that are forwarded to a machine's ports through its agent. The machine needs no
//! network.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::str::FromStr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use agent::client::ports;
use agent::tunnel::Reach;
use api::wire::PublishedPort;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::net::{TcpListener, UnixStream};
use tokio_util::io::InspectWriter;
use tokio_util::task::AbortOnDropHandle;
use types::MachineId;

use crate::engine::Engine;
use crate::error::NodeError;
use crate::peers::Stream;
use crate::uses::Uses;

/// Any reason why a connection to a published port has failed. It is only logged.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;
/// Opens a stream to the agent of a machine that may be asleep, or on another node.
pub type Detour = Box<dyn Fn() -> BoxFuture<'static, Result<Box<dyn Stream>, Failure>> + Send + Sync>;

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
    shared: Arc<Shared>,
    _task: AbortOnDropHandle<()>,
}

/// The state of all ports of one machine.
#[derive(Default, derive_more::Debug)]
struct Shared {
    /// Bytes that the guest has been sent.
    input_bytes: AtomicU64,
    uses: Arc<Uses>,
    #[debug(skip)]
    detour: OnceLock<Detour>,
}

/// The ports that stay open while their machines are asleep or reboot. A machine that starts on this node gets its own back.
#[derive(Debug, Default)]
pub struct WaitingPorts(Mutex<BTreeMap<MachineId, Arc<[Published]>>>);

impl WaitingPorts {
    /// Keeps the ports of a machine open. Their connections take the detour from now on.
    pub fn keep(&self, id: MachineId, ports: Arc<[Published]>, detour: Detour) {
        if let Some(first) = ports.first() {
            first.shared.detour.get_or_init(|| detour);
            self.0.lock().insert(id, ports);
        }
    }

    /// Lists the machines that have waiting ports.
    #[must_use]
    pub fn machines(&self) -> Vec<MachineId> {
        self.0.lock().keys().copied().collect()
    }

    /// Closes the ports of a machine, unless it has them back.
    pub fn close(&self, id: MachineId) {
        self.0.lock().remove(&id);
    }

    pub(crate) fn get(&self, id: MachineId) -> Option<Arc<[Published]>> {
        self.0.lock().get(&id).cloned()
    }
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
        let shared = Arc::<Shared>::default();
        let of_streams = Arc::clone(&shared);

        let guest = ports::Ports::new(Reach::All, move || connect(Arc::clone(&engine), machine, Arc::clone(&of_streams)));
        all.iter().map(|ports| Self::open(*ports, &guest, Arc::clone(&shared))).collect()
    }

    fn open(ports: Ports, guest: &Arc<ports::Ports<Failure>>, shared: Arc<Shared>) -> Result<Self, NodeError> {
        let failed = |error: io::Error| NodeError::Publish { given: ports.host.to_string(), why: error.to_string() };
        let listener = ports.listen().map_err(failed)?;
        let host = listener.local_addr().map_err(failed)?;

        let report = |error: Failure| tracing::debug!(%error, "connection to a published port failed");
        let task = tokio::spawn(Arc::clone(guest).serve(listener, ports.guest, report));
        Ok(Self { ports: Ports { host, preferred: None, ..ports }, shared, _task: AbortOnDropHandle::new(task) })
    }

    /// Returns the ports, with the one that the host has chosen.
    #[must_use]
    pub fn ports(&self) -> Ports {
        self.ports
    }

    /// Returns the bytes that the guest has been sent for all ports of its machine.
    pub(crate) fn input_bytes(&self) -> u64 {
        self.shared.input_bytes.load(Ordering::Relaxed)
    }

    /// See [`Uses::completed`]. The result covers all ports of the machine.
    pub(crate) fn completed_uses(&self) -> Option<u64> {
        self.shared.uses.completed()
    }

    /// Returns the API representation.
    #[must_use]
    pub fn view(&self) -> PublishedPort {
        PublishedPort { address: self.ports.host.to_string(), port: self.ports.guest }
    }
}

async fn connect(engine: Arc<dyn Engine>, machine: MachineId, shared: Arc<Shared>) -> Result<impl ports::Stream, Failure> {
    // The use comes first. A machine that falls asleep has its detour before the last check of its uses.
    let in_use = shared.uses.begin();
    let stream: Box<dyn Stream> = match shared.detour.get() {
        Some(detour) => detour().await?,
        None => {
            let stream = tokio::task::spawn_blocking(move || engine.connect(machine)).await??;
            stream.set_nonblocking(true)?;
            Box::new(UnixStream::from_std(stream)?)
        }
    };

    let count = move |bytes: &[u8]| {
        let _until_closed = &in_use;
        shared.input_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
    };
    Ok(InspectWriter::new(stream, count))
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
