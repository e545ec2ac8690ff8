//! Images that this node has failed to open.
//!
//! ```text
//! the open fails ─▶ a label keeps new tasks away ─▶ placed tasks fail with the cause ─▶ the image is reported as gone
//! ```
//!
//! The order matters. Without the label, retries would come straight back, since a node that fails quickly always has room.
//! And reporting the image as gone fails its remaining tasks without a cause.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use control::State;
use control::state::node::open_failed_label;
use control::state::{ImageKey, JobId, Task};
use node::NodeError;
use node::engine::ErrorKind;
use tokio::time::Instant;
use types::{Epoch, NodeId, Reason};

/// Time for which placement avoids this node for an image, if the node itself caused the failure.
const BACKOFF: Duration = Duration::from_secs(30);
/// Time after which an image is reported as gone even if tasks remain.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of the cause in a label.
const CAUSE_CHARS_MAX: usize = 200;

/// The latest failure for each image.
#[derive(Default)]
pub(super) struct FailedOpens(BTreeMap<ImageKey, Failure>);

struct Failure {
    /// Epoch in which the image was assigned to this node.
    epoch: Epoch,
    reason: Reason,
    cause: String,
    at: Instant,
}

/// Tasks that cannot start because their image could not be opened.
pub(super) struct Unstartable {
    pub(super) tasks: Vec<(JobId, u32, Epoch)>,
    pub(super) reason: Reason,
    pub(super) cause: String,
}

impl FailedOpens {
    pub(super) fn insert(&mut self, key: ImageKey, epoch: Epoch, error: &NodeError) {
        let is_of_source = |kind| matches!(kind, ErrorKind::Unreachable | ErrorKind::SourceLost | ErrorKind::Refused);
        let reason = match error {
            NodeError::Engine(error) if is_of_source(error.kind) => Reason::PageSourceLost,
            _ => Reason::ForkFailed,
        };
        self.0.insert(key, Failure { epoch, reason, cause: format!("{error}; {}", error.remedy()), at: Instant::now() });
    }

    pub(super) fn remove(&mut self, key: &ImageKey) {
        self.0.remove(key);
    }

    pub(super) fn contains(&self, key: &ImageKey, epoch: Epoch) -> bool {
        self.0.get(key).is_some_and(|failure| failure.epoch == epoch)
    }

    /// Returns the labels that keep placement away from this node.
    pub(super) fn labels(&self) -> impl Iterator<Item = (String, String)> {
        self.0.iter().map(|(key, failure)| (open_failed_label(key.digest), format!("{:.CAUSE_CHARS_MAX$}", failure.cause)))
    }

    /// Forgets old failures. Returns the tasks to fail now, and the assignments of images to report as gone.
    pub(super) fn advance(&mut self, state: &State, node: NodeId) -> (Vec<Unstartable>, BTreeSet<(ImageKey, Epoch)>) {
        let is_assigned = |key: &ImageKey, failure: &Failure| {
            let holder = state.images.get(key).and_then(|image| image.holders.get(&node));
            holder.is_some_and(|holder| holder.epoch == failure.epoch)
        };
        let is_backing_off = |failure: &Failure| failure.reason == Reason::ForkFailed && failure.at.elapsed() < BACKOFF;
        self.0.retain(|key, failure| is_assigned(key, failure) || is_backing_off(failure));
        let (mut unstartable, mut gone) = (Vec::new(), BTreeSet::new());
        for (key, failure) in self.0.iter().filter(|(key, failure)| is_assigned(key, failure)) {
            let label = open_failed_label(key.digest);
            let is_announced = state.nodes.get(&node).is_some_and(|node| node.facts.labels.contains_key(&label));
            let tasks = placed_tasks(state, key, node);
            if is_announced && tasks.is_empty() || failure.at.elapsed() >= REPORT_TIMEOUT {
                gone.insert((key.clone(), failure.epoch));
            } else if is_announced {
                let cause = format!("cannot open image {}: {}", key.digest, failure.cause);
                unstartable.push(Unstartable { tasks, reason: failure.reason, cause });
            }
        }
        (unstartable, gone)
    }
}

fn placed_tasks(state: &State, image: &ImageKey, id: NodeId) -> Vec<(JobId, u32, Epoch)> {
    let mut placed = Vec::new();
    for (job_id, job) in state.jobs.iter().filter(|(_, job)| job.ended.is_none() && job.spec.image == *image) {
        for (range, task) in job.tasks.iter() {
            if let Task::Placed { node, epoch, .. } = task
                && node == id
            {
                placed.extend(range.map(|task| (*job_id, task, epoch)));
            }
        }
    }
    placed
}
