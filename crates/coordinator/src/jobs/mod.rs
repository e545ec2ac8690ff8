//! A node's part in jobs: it runs their tasks and stores their outputs.
//!
//! ```text
//! the state ──▶ reconciler ──start, end──▶ Tasks ──fork──▶ Service          Results ──▶ client
//!     ▲                                 │ perform: the guest's agent      ▲
//!     └──── Report: ended, kept ◀── Keeper ──▶ outputs::Store, here and on another node
//! ```
//!
//! | file | contents |
//! |---|---|
//! | [`payload`] | a job's command, inputs and files |
//! | [`placeholders`] | `{index}`, `{input}` and `{input.NAME}` |
//! | [`labels`] | which nodes can run a job |
//! | [`tasks`] | the tasks placed on this node: forks, runs and kills them |
//! | [`perform`] | runs a task through the agent in its child |
//! | [`collect`] | fetches kept files and OOM kills from a task's child |
//! | [`keeper`] | stores outputs on this node and on a second node, in batches |
//! | [`results`] | finds outputs, on whichever node they are |
//! | [`payloads`] | replicates, fetches and caches payloads |
//! | [`stopped`] | the rules for tasks that were stopped with their job |

pub mod collect;
#[cfg(feature = "testing")]
pub mod fuzzing;
pub mod keeper;
pub mod labels;
pub mod payload;
pub mod payloads;
pub mod perform;
pub mod placeholders;
pub mod results;
pub mod stopped;
pub mod tasks;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use control::state::Work;
use node::Host;

use crate::member::Membership;
use crate::outputs::{Store, StoreError, blocking};
use crate::quotas::Quotas;
use crate::volumes::Volumes;
use payloads::Payloads;
use results::Results;
use tasks::Tasks;

/// Interval at which the store is scanned for outputs and payloads of removed jobs, in order to delete them.
const CLEAR_INTERVAL: Duration = Duration::from_mins(1);
/// Timeout for a request to another node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The services with which a node runs tasks and stores their outputs.
#[derive(Clone)]
pub struct Jobs {
    /// The tasks placed on this node.
    pub tasks: Arc<Tasks>,
    /// Outputs and payloads on this node's disk.
    pub store: Arc<Store>,
    /// Access to the payloads of jobs, on any node.
    pub payloads: Payloads,
    /// Access to the outputs of tasks, on any node.
    pub results: Results,
}

impl Jobs {
    /// Opens the store in this directory, and starts the background tasks. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// Fails if the store cannot be opened or created.
    pub fn begin(
        directory: &Path,
        host: &Arc<Host>,
        member: &Arc<Membership>,
        (volumes, quotas): (&Arc<Volumes>, &Arc<Quotas>),
    ) -> Result<Self, StoreError> {
        let store = Arc::new(Store::open(directory)?);
        let payloads = Payloads::new(Arc::clone(&store), Arc::clone(member));
        let tasks = Tasks::new(
            Arc::clone(host),
            Arc::clone(member),
            Arc::clone(&store),
            payloads.clone(),
            Arc::clone(volumes),
            Arc::clone(quotas),
        );
        let results = Results::new(Arc::clone(&store), Arc::clone(member), Arc::clone(&tasks));
        tokio::spawn(clear(Arc::clone(&store), Arc::clone(member)));
        Ok(Self { tasks, store, payloads, results })
    }
}

/// Deletes outputs and payloads of removed jobs, until the runtime shuts down.
async fn clear(store: Arc<Store>, member: Arc<Membership>) {
    loop {
        tokio::time::sleep(CLEAR_INTERVAL).await;
        let state = member.consensus.stale();
        // The replica of a node that was repaired has no jobs until it has caught up.
        if !member.is_registered(&state) {
            continue;
        }
        let jobs: BTreeSet<_> = state.jobs.keys().copied().collect();
        let payloads: BTreeSet<_> = state
            .jobs
            .values()
            .filter_map(|job| match job.spec.work {
                Work::Kept(digest) => Some(digest),
                Work::Here(_) => None,
            })
            .collect();
        let store = Arc::clone(&store);
        match blocking(move || store.clear(&jobs, &payloads, Instant::now())).await {
            Ok(0) => {}
            Ok(gone) => tracing::info!(gone, "deleted outputs and payloads of removed jobs"),
            Err(error) => tracing::warn!(%error, remedy = error.remedy(), "cannot delete outputs and payloads of removed jobs"),
        }
    }
}
