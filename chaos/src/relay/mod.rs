//! A UDP relay that impairs traffic in user space, for hosts where the kernel cannot do it.
//!
//! ```text
//!  client ──▶ ┌──────────┐  fate of datagram n: block, loss    ┌────────┐ ──▶ flow's own ──▶ server
//!  client ──▶ │ listen   │ ──▶ rate, with its queue ──────────▶│ waits  │     socket         (upstream)
//!  client ◀── │ (one)    │     delay, jitter, held back,       │ by due │ ◀── (one per
//!             └──────────┘     duplicate, one bit flipped      │ time   │     client)
//!                              ◀── the same the other way ──   └────────┘
//! ```
//!
//! Each client address is a *flow* with its own socket towards the server, so the server can tell clients apart. Random
//! decisions are reproducible: the fate of a flow's n-th datagram in one direction depends only on the seed, the flow's number
//! (in order of appearance), the direction and n (see [`Decider`]). Arrival times are not reproducible, and so neither are
//! drops from a full queue.
//!
//! QUIC works through the relay, and ECN marks are preserved. A relay stays in the network namespace in which it was started,
//! for example by [`Host::run_in`](crate::network::Host::run_in).

mod bucket;
mod carrier;
mod counters;
mod decider;
mod flows;
mod impairment;
mod socket;
mod waiting;

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use parking_lot::Mutex;
use thiserror::Error;

use carrier::{Carrier, Shared, lock};
pub use counters::{Counters, Tally};
pub use decider::{Decider, Fate};
pub use impairment::{Direction, Impairment, Probability, ProbabilityError, Rate};
use socket::Socket;

/// Maximum number of concurrent clients. A further client evicts the one that has been idle longest.
pub const FLOWS_MAX: usize = flows::FLOWS_MAX;

/// Configuration of a relay.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// Address to listen on. Port 0 picks a free port.
    pub listen: SocketAddr,
    /// Address of the server.
    pub upstream: SocketAddr,
    /// Random seed.
    pub seed: u64,
    /// Impairment of datagrams from clients.
    pub to_upstream: Impairment,
    /// Impairment of datagrams from the server.
    pub to_client: Impairment,
}

impl Config {
    /// Returns a configuration without impairments, on a free loopback port of `upstream`'s address family.
    #[must_use]
    pub fn to(upstream: SocketAddr) -> Self {
        let loopback: std::net::IpAddr = match upstream {
            SocketAddr::V4(_) => std::net::Ipv4Addr::LOCALHOST.into(),
            SocketAddr::V6(_) => std::net::Ipv6Addr::LOCALHOST.into(),
        };
        let (to_upstream, to_client) = (Impairment::default(), Impairment::default());
        Self { listen: (loopback, 0).into(), upstream, seed: 0, to_upstream, to_client }
    }
}

/// Error starting a relay.
#[derive(Debug, Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum RelayError {
    #[error("the relay cannot listen on {address}")]
    Listen { address: SocketAddr, source: io::Error },
    #[error("failed to start the relay's thread")]
    Start { source: io::Error },
}

impl RelayError {
    /// Returns a one-line suggestion for fixing the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Listen { .. } => "listen on an unused address of this host, or on port 0",
            Self::Start { .. } => "raise the limits on open files and threads (ulimit -n, ulimit -u)",
        }
    }
}

/// A running relay. Dropping it stops the relay.
#[derive(Debug)]
pub struct Relay {
    address: SocketAddr,
    shared: Arc<Mutex<Shared>>,
    stop: Arc<OwnedFd>,
    thread: Option<JoinHandle<()>>,
}

impl Relay {
    /// Starts a relay, in a thread of its own.
    ///
    /// # Errors
    /// [`RelayError`] if the address cannot be bound, or file descriptors or threads are exhausted.
    pub fn start(config: Config) -> Result<Self, RelayError> {
        let listen = |source| RelayError::Listen { address: config.listen, source };
        let start = |source| RelayError::Start { source };
        let listener = Socket::bind(config.listen).map_err(listen)?;
        let address = listener.address().map_err(listen)?;
        let Config { to_upstream, to_client, .. } = config;
        let shared = Arc::new(Mutex::new(Shared { to_upstream, to_client, counters: Counters::default() }));
        let carrier = Carrier::new(listener, config.upstream, config.seed, Arc::clone(&shared)).map_err(start)?;
        let stop = carrier.stop_handle();
        let thread = thread::Builder::new().name("relay".into()).spawn(move || carrier.run()).map_err(start)?;
        Ok(Self { address, shared, stop, thread: Some(thread) })
    }

    /// Returns the address that the relay listens on.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sets the impairment of one direction. Datagrams already in flight are not affected.
    pub fn set(&self, direction: Direction, impairment: Impairment) {
        let mut shared = lock(&self.shared);
        match direction {
            Direction::ToUpstream => shared.to_upstream = impairment,
            Direction::ToClient => shared.to_client = impairment,
        }
    }

    /// Returns a snapshot of the counters.
    #[must_use]
    pub fn counters(&self) -> Counters {
        lock(&self.shared).counters
    }

    /// Stops the relay and returns its counters. Queued datagrams are dropped.
    ///
    /// # Panics
    /// If the relay's thread has panicked.
    #[must_use]
    pub fn stop(mut self) -> Counters {
        if let Err(panic) = self.end() {
            std::panic::resume_unwind(panic);
        }
        self.counters()
    }

    fn end(&mut self) -> thread::Result<()> {
        let Some(thread) = self.thread.take() else { return Ok(()) };
        rustix::io::write(&self.stop, &1_u64.to_ne_bytes()).expect("the eventfd is written only once, so it cannot overflow");
        thread.join()
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        // The thread's panic has already been printed, and panicking here could hide a panic in progress.
        let _ = self.end();
    }
}
