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
//! | [`service`], [`follow`] | operations on jobs and tasks; streams of progress and results |
//! | [`outputs`], [`calls`] | outputs and payloads on this node's disk, and between nodes |
//! | `labels` | which nodes can run a job |
//! | [`tasks`] | the tasks placed on this node: forks, runs and kills them |
//! | [`perform`] | runs a task through the agent in its child |
//! | [`collect`] | fetches kept files and OOM kills from a task's child |
//! | [`keeper`] | stores outputs on this node and on a second node, in batches |
//! | [`results`] | finds outputs, on whichever node they are |
//! | [`payloads`] | replicates, fetches and caches payloads |
//! | [`backup`] | reads and restores the results of finished jobs |
//! | [`stopped`] | the rules for tasks that were stopped with their job |
#![forbid(unsafe_code)]

pub mod backup;
pub mod calls;
pub mod collect;
mod error;
pub mod follow;
#[cfg(feature = "testing")]
pub mod fuzzing;
pub mod keeper;
mod labels;
pub mod outputs;
pub mod payload;
pub mod payloads;
pub mod perform;
pub mod results;
pub mod service;
pub mod stopped;
pub mod tasks;
mod uploads;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use control::State;
use control::state::Work;
use membership::Membership;
use membership::background::supervise;
use node::Host;
use storage::volumes::LocalVolumes;
use tenants::accounts::Accounts;
use tokio::time::Instant;
use types::Digest;

use crate::outputs::{Store, blocking};
use crate::payloads::Payloads;
use crate::results::Results;
use crate::tasks::Tasks;

/// Interval at which the jobs are checked for removed payloads, and at which the store is scanned for unused ones.
const PAYLOAD_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const PAYLOAD_SCAN_INTERVAL: Duration = Duration::from_mins(1);
/// Timeout for a request to another node.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The services with which a node runs tasks and stores their outputs.
#[derive(Clone)]
pub struct JobRunner {
    /// The tasks placed on this node.
    pub tasks: Arc<Tasks>,
    /// Outputs and payloads on this node's disk.
    pub store: Arc<Store>,
    /// Access to the payloads of jobs, on any node.
    pub payloads: Payloads,
    /// Access to the outputs of tasks, on any node.
    pub results: Results,
}

impl JobRunner {
    /// Starts the background tasks. Must be called within a Tokio runtime.
    #[must_use]
    pub fn begin(
        store: Arc<Store>,
        host: &Arc<Host>,
        member: &Arc<Membership>,
        (volumes, quotas): (&Arc<LocalVolumes>, &Arc<Accounts>),
    ) -> Self {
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
        supervise("payloads", &(Arc::clone(&store), Arc::clone(member)), |(store, member)| clear_payloads(store, member));
        supervise("outputs of stopped tasks", &(Arc::clone(&store), Arc::clone(member)), stopped::recorder::run);
        Self { tasks, store, payloads, results }
    }

    /// Returns whether this node has, or is about to store, outputs of stopped tasks that are still to be added to the catalog.
    #[must_use]
    pub fn has_unrecorded_outputs(&self, state: &State) -> bool {
        self.tasks.observed().keys().any(|(job, task)| stopped::of(state, *job, *task).is_some())
            || !self.store.unchecked_jobs().is_empty()
    }
}

/// Deletes the payloads of removed jobs, until the runtime shuts down.
async fn clear_payloads(store: Arc<Store>, member: Arc<Membership>) {
    let mut before = BTreeSet::<Digest>::new();
    let mut scanned: Option<Instant> = None;
    loop {
        tokio::time::sleep(PAYLOAD_CHECK_INTERVAL).await;
        let state = member.consensus.stale();
        // The replica of a node that was repaired has no jobs until it has caught up.
        if !member.is_registered(&state) {
            continue;
        }
        let stored =
            state.jobs.values().filter_map(|job| if let Work::Kept(digest) = job.spec.work { Some(digest) } else { None });
        let listed: BTreeSet<Digest> = stored.collect();
        drop(state);
        before.difference(&listed).for_each(|digest| store.release_payload(*digest, Instant::now().into_std()));
        before.clone_from(&listed);
        if scanned.is_some_and(|at| at.elapsed() < PAYLOAD_SCAN_INTERVAL) {
            continue;
        }
        let now = Instant::now();
        scanned = Some(now);
        let store = Arc::clone(&store);
        match blocking(move || store.clear_payloads(&listed, now.into_std())).await {
            Ok(removed) => removed.iter().for_each(|digest| tracing::info!(%digest, "deleted a payload that no job refers to")),
            Err(error) => tracing::warn!(%error, remedy = error.remedy(), "cannot delete the payloads of removed jobs"),
        }
    }
}
