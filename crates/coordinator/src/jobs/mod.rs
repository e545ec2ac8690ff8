//! A node's side of jobs: it runs their tasks and keeps their outputs.
//!
//! ```text
//! the state ──▶ reconciler ──start, end──▶ Tasks ──fork──▶ Service          Results ──▶ who asks
//!     ▲                                 │ perform: the guest's agent      ▲
//!     └──── Report: ended, kept ◀── Keeper ──▶ outputs::Store, here and on another node
//! ```
//!
//! | file | holds |
//! |---|---|
//! | [`payload`] | what the tasks of a job do |
//! | [`placeholders`] | `{index}`, `{input}` and `{input.NAME}` |
//! | [`labels`] | which nodes can run a job |
//! | [`tasks`] | the tasks placed on this node: forks, runs and ends them |
//! | [`perform`] | the conversation with the agent in a task's child |
//! | [`collect`] | fetches kept files and OOM kills from a task's child |
//! | [`keeper`] | puts outputs on this node's disk and on another's, in batches |
//! | [`results`] | finds outputs and payloads, on whichever node they are |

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
use payloads::Payloads;
use results::Results;
use tasks::Tasks;

/// How often outputs and payloads of forgotten jobs are looked for.
const CLEAR_EVERY: Duration = Duration::from_mins(1);
/// How long another node may take to answer.
const ASK_WITHIN: Duration = Duration::from_secs(5);

/// A node's side of jobs.
#[derive(Clone)]
pub struct Jobs {
    /// The tasks placed on this node.
    pub tasks: Arc<Tasks>,
    /// Outputs and payloads on this node's disk.
    pub store: Arc<Store>,
    /// The payloads of jobs (what their tasks do), wherever they are kept.
    pub payloads: Payloads,
    /// Outputs, wherever they are kept.
    pub results: Results,
}

impl Jobs {
    /// Starts with what is in this directory. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// [`StoreError`] if nothing can be kept there.
    pub fn begin(directory: &Path, host: &Arc<Host>, member: &Arc<Membership>) -> Result<Self, StoreError> {
        let store = Arc::new(Store::open(directory)?);
        let payloads = Payloads::new(Arc::clone(&store), Arc::clone(member));
        let tasks = Tasks::new(Arc::clone(host), Arc::clone(member), Arc::clone(&store), payloads.clone());
        let results = Results::new(Arc::clone(&store), Arc::clone(member), Arc::clone(&tasks));
        tokio::spawn(clear(Arc::clone(&store), Arc::clone(member)));
        Ok(Self { tasks, store, payloads, results })
    }
}

/// Removes outputs and payloads of forgotten jobs, until the runtime ends.
async fn clear(store: Arc<Store>, member: Arc<Membership>) {
    loop {
        tokio::time::sleep(CLEAR_EVERY).await;
        let state = member.consensus.stale();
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
            Ok(gone) => tracing::info!(gone, "outputs and payloads of jobs that are forgotten are removed"),
            Err(error) => tracing::warn!(%error, remedy = error.remedy(), "outputs of forgotten jobs stay"),
        }
    }
}
