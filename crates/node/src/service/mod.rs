//! The operations of a node: fork, freeze, kill and so on. Each validates the request, calls the engine, and records the
//! result. Operations block; [`calls`](super::calls) runs them to completion even if the client disconnects.
//!
//! | file | operations |
//! |---|---|
//! | [`images`], [`template`] | images in memory and in the store; names that point at them |
//! | `replacement` | names in the store that pass to another image |
//! | `retention` | how long the images of branches stay in memory |
//! | [`damage`] | saved images whose files are corrupt |
//! | [`machines`], [`children`] | existing machines; forking children of an image |
//! | [`fork`], [`remote`] | fork, here and for other nodes |
//! | `captures` | freezing the machines of a group at one instant |
//! | `links` | the guest network, and private networks |
//! | `history` | histories, and one machine taking over the ID of another |
//! | [`memory`] | the limit on the memory of machines and images |
//! | [`pause`] | saving machines to disk: pause and snapshot |
//! | `reboot`, `sleep` | the steps of a reboot; pauses of idle machines |
//! | `survival` | freezes for the saves of protected machines, and their leases |
//! | `transition` | a pause, resume, move, rollback or adoption in progress |
//! | [`volumes`] | mounting volumes in new machines, and flushing them before a pause or a kill |
//! | `attachments` | attaching volumes to running machines, and detaching them |
//! | `variables` | keeping a machine's variables from the forks of its snapshots |
//! | `tenants` | resources, usage and events of tenants |
//! | `interception` | making guests trust the CA of their secrets |
//! | [`cluster`] | queries from the cluster layer |

mod admission;
mod attachments;
mod captures;
pub mod children;
pub mod cluster;
mod console;
pub mod damage;
pub mod fork;
mod history;
pub mod idle;
mod images;
mod interception;
mod links;
pub mod machines;
pub mod memory;
mod old_agents;
mod parallel;
pub mod pause;
mod reboot;
pub mod remote;
mod replacement;
mod retention;
mod sleep;
mod survival;
pub mod template;
mod tenants;
#[cfg(all(test, feature = "testing"))]
mod tests;
mod transition;
mod variables;
pub mod volumes;

use std::sync::Arc;
use std::time::Instant;

use super::engine::{Engine, PoolFacts};
use super::error::NodeError;
use super::metrics;
use super::network::Network;
use super::registry::{Counts, Registry};
pub use api::rules::COUNT_MAX;
pub use captures::{Capture, Interruption};
pub use fork::{EncodedPatch, ForkFrom, ForkReport, ForkSpec, UNSTARTED_BYTES, remote_fork_timeout};
pub use history::Successor;
pub use images::{Building, HeldImage, HostImages, ImageView, Images};
pub use machines::{Killed, MachineView, Machines};
pub use memory::MemoryUse;
use parallel::in_parallel;
pub use remote::Offer;
pub use survival::Frozen;
pub use template::TemplateView;
pub use transition::Transition;

/// A node's operations, backed by an engine and optionally a network.
pub struct Service {
    engine: Arc<dyn Engine>,
    network: Option<Network>,
    images: Images,
    machines: Arc<Machines>,
}

/// The result of a batch call: the items that succeeded, and those that failed with their errors.
pub type Outcome<D, I> = (Vec<D>, Vec<(I, NodeError)>);

impl Service {
    /// Starts the service on an engine. Without a network, operations that involve other nodes are rejected.
    #[must_use]
    pub fn start(engine: Arc<dyn Engine>, network: Option<Network>) -> Arc<Self> {
        let registry = Arc::new(Registry::default());
        let images = Images::new(Arc::clone(&engine), Arc::clone(&registry));
        let machines = Machines::start(Arc::clone(&engine), registry);
        Arc::new(Self { engine, network, images, machines })
    }

    /// Returns the operations on this node's images and templates.
    #[must_use]
    pub fn images(&self) -> &Images {
        &self.images
    }

    /// Returns the operations on this node's machines.
    #[must_use]
    pub fn machines(&self) -> &Machines {
        &self.machines
    }

    /// Returns the number of pre-built worker processes (shells) in the pool, for each machine class.
    #[must_use]
    pub fn pool(&self) -> Vec<PoolFacts> {
        self.engine.pool()
    }

    /// Returns the gateway, if this node filters its guests' traffic and gives them internet access.
    #[must_use]
    pub fn gateway(&self) -> Option<&network::Gateway> {
        self.engine.gateway()
    }

    /// Returns the numbers of machines and images.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.machines.registry.counts()
    }

    /// Kills the machines whose lifetimes have expired at `now`, or queues them for a pause. The reaper does this with the
    /// host's clock, and a simulation with its own.
    pub fn expire_lifetimes(&self, now: Instant) {
        self.machines.end_overdue(now);
    }

    /// Kills every machine. Call this once, after all other operations have finished.
    pub fn stop(&self) {
        self.machines.stop();
        self.engine.stop();
    }
}

/// Returns the outcome of a batch, and counts its failures.
///
/// # Errors
/// The first error, if every item has failed.
pub fn batch_outcome<D, I>(done: Vec<D>, failures: Vec<(I, NodeError)>) -> Result<Outcome<D, I>, NodeError> {
    match failures.first() {
        Some((_, first)) if done.is_empty() => Err(first.clone()),
        _ => {
            failures.iter().for_each(|(_, error)| metrics::failed(error.code()));
            Ok((done, failures))
        }
    }
}

/// Checks that a count is from 1 to [`COUNT_MAX`].
///
/// # Errors
/// [`NodeError::Count`] if it is out of range.
pub fn check_count(asked: u64) -> Result<(), NodeError> {
    if (1..=COUNT_MAX).contains(&asked) { Ok(()) } else { Err(NodeError::Count { asked, max: COUNT_MAX }) }
}
