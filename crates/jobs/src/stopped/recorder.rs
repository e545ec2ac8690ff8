//! Adds the outputs of stopped tasks to the catalog, which then keeps their copies like those of other outputs. It works from
//! what is on disk, so it also finds those from before a crash, an upgrade or a restore.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use control::State;
use control::command::{CatalogStep, Command};
use control::state::{JobId, Output};
use membership::{Membership, OperationError};
use tokio::time::Instant;
use types::NodeId;

use crate::outputs::{Store, blocking};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before a node records its own outputs. The node with the copy goes first, because its log entry lists both holders.
const OWN_OUTPUT_DELAY: Duration = Duration::from_secs(2);
/// Maximum number of tasks in a log entry.
const ENTRY_TASKS_MAX: usize = 2000;

/// Runs until the runtime shuts down.
pub(crate) async fn run((store, member): (Arc<Store>, Arc<Membership>)) {
    let mut first_seen = BTreeMap::<JobId, (u64, Instant)>::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let unchecked = store.unchecked_jobs();
        first_seen.retain(|job, (version, _)| unchecked.get(job) == Some(version));
        if unchecked.is_empty() {
            continue;
        }
        // A copy can arrive before the entry that has stopped its job.
        let Some(state) = member.read().await.ok().filter(|state| member.is_registered(state)) else {
            continue;
        };
        for (job, version) in unchecked {
            let (_, since) = first_seen.entry(job).or_insert((version, Instant::now()));
            match record(&store, &member, &state, job, since.elapsed() >= OWN_OUTPUT_DELAY).await {
                Ok(true) => {
                    store.mark_checked(job, version);
                    first_seen.remove(&job);
                }
                Ok(false) => {}
                Err(error) => tracing::warn!(%job, %error, "cannot record the outputs of stopped tasks; will retry"),
            }
        }
    }
}

/// Records the stored outputs of a job that `state` lacks. Returns whether none is left.
async fn record(
    store: &Arc<Store>,
    member: &Membership,
    state: &State,
    id: JobId,
    with_own: bool,
) -> Result<bool, OperationError> {
    let Some(job) = state.jobs.get(&id) else { return Ok(true) };
    let ranges: Vec<Range<u32>> =
        job.tasks.iter().filter_map(|(range, task)| task.stopped_without_output().map(|_| range)).collect();
    if ranges.is_empty() {
        return Ok(true);
    }
    let epoch = job.stop_epoch();
    let store = Arc::clone(store);
    let mut by_node = BTreeMap::<NodeId, Vec<u32>>::new();
    for attempt in blocking(move || store.attempts(id, &ranges, epoch)).await? {
        by_node.entry(attempt.node).or_default().push(attempt.task);
    }
    if by_node.is_empty() {
        return Ok(true);
    }
    let mut is_complete = true;
    for (node, tasks) in by_node {
        let copy = Some(member.node()).filter(|own| *own != state.current_id(node));
        if copy.is_none() && !with_own {
            is_complete = false;
            continue;
        }
        for tasks in tasks.chunks(ENTRY_TASKS_MAX) {
            let step = CatalogStep::AddStoppedOutputs(id, Output { epoch, node, copy }, tasks.to_vec());
            member.propose_with(None, Command::Catalog { node: member.node(), step }).await?;
        }
    }
    // A node that stops decides by its replica which copies to wait for.
    member.read().await?;
    Ok(is_complete)
}
