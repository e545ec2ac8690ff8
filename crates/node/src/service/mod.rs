//! The operations of a node, which the code calls verbs: fork, freeze, kill and so on. Each checks the request, has the engine
//! do it, and records the result. They block; [`calls`](super::calls) runs them to their end even if the client has gone.
//!
//! | file | verbs |
//! |---|---|
//! | [`images`], [`template`] | images in memory and in the store; names that point at them |
//! | [`damage`] | saved images whose files are damaged |
//! | [`machines`], [`children`] | existing machines; forking children of an image |
//! | [`fork`], [`remote`] | fork, here and for other nodes |
//! | [`memory`] | the limit on the memory of machines and images |
//! | [`pause`] | machines that go to the disk: paused ones, and snapshots |
//! | [`cluster`] | further requests of a cluster |

pub mod children;
pub mod cluster;
pub mod damage;
pub mod fork;
pub mod images;
pub mod machines;
pub mod memory;
pub mod pause;
mod paused_file;
pub mod remote;
pub mod template;
#[cfg(all(test, feature = "testing"))]
mod tests;

use std::sync::Arc;

use super::engine::{Engine, PoolFacts};
use super::error::NodeError;
use super::metrics;
use super::network::Network;
use super::registry::{Counts, Registry};
pub use cluster::expected_dirty;
pub use fork::{ForkFrom, ForkOrder, ForkReport, ForkedChild, elsewhere_deadline};
pub use images::{Building, HeldImage, HostImages, ImageView, Images};
pub use machines::{Killed, MachineView, Machines};
pub use memory::MemoryUse;
pub use remote::Offer;
pub use template::TemplateView;

/// The most children, and the most ids, in one call.
pub const COUNT_MAX: u64 = 10_000;

/// A node's operations, on an engine, and on other nodes if there is a network.
pub struct Service {
    engine: Arc<dyn Engine>,
    network: Option<Network>,
    images: Images,
    machines: Arc<Machines>,
}

/// The outcome of a call for several items: those that were done, and those that failed, with their errors.
pub type Outcome<D, I> = (Vec<D>, Vec<(I, NodeError)>);

impl Service {
    /// Takes the engine over, and starts listening for machines that end. Without a network everything that concerns other
    /// nodes is refused.
    #[must_use]
    pub fn start(engine: Arc<dyn Engine>, network: Option<Network>) -> Arc<Self> {
        let registry = Arc::new(Registry::default());
        let images = Images::new(Arc::clone(&engine), Arc::clone(&registry));
        let machines = Machines::start(Arc::clone(&engine), registry);
        Arc::new(Self { engine, network, images, machines })
    }

    /// Images and templates that are here.
    #[must_use]
    pub fn images(&self) -> &Images {
        &self.images
    }

    /// Machines that are here, and those that have ended.
    #[must_use]
    pub fn machines(&self) -> &Machines {
        &self.machines
    }

    /// The pool's shells, by class.
    #[must_use]
    pub fn pool(&self) -> Vec<PoolFacts> {
        self.engine.pool()
    }

    /// How many machines and images there are.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.machines.registry.counts()
    }

    /// Ends every machine. To be called once, when no other verb runs any more.
    pub fn stop(&self) {
        self.machines.stop();
        self.engine.stop();
    }
}

/// What was done and what failed; the first error, if nothing was done.
fn first_if_none<D, I>(done: Vec<D>, failures: Vec<(I, NodeError)>) -> Result<Outcome<D, I>, NodeError> {
    match failures.first() {
        Some((_, first)) if done.is_empty() => Err(first.clone()),
        _ => {
            failures.iter().for_each(|(_, error)| metrics::failed(error.code()));
            Ok((done, failures))
        }
    }
}

/// Calls a function when it is dropped, also during a panic.
struct OnDrop<F: Fn()>(F);

impl<F: Fn()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

/// Checks that a count is from 1 to [`COUNT_MAX`].
///
/// # Errors
/// [`NodeError::Count`].
pub fn check_count(asked: u64) -> Result<(), NodeError> {
    if (1..=COUNT_MAX).contains(&asked) { Ok(()) } else { Err(NodeError::Count { asked, max: COUNT_MAX }) }
}

/// `work` on each item, on as many threads as there are processors; the results are in the order of the items.
fn in_parallel<I: Sync, T: Send>(items: &[I], work: impl Fn(&I) -> T + Sync) -> Vec<T> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(items.len()).max(1);
    let share = items.len().div_ceil(threads).max(1);
    let work = &work;
    std::thread::scope(|scope| {
        let shares: Vec<_> =
            items.chunks(share).map(|share| scope.spawn(move || share.iter().map(work).collect::<Vec<T>>())).collect();
        shares.into_iter().flat_map(|share| share.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    })
}
