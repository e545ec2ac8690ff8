//! Computes the actions that a node must take to match the cluster's replicated state. The node's replica may be stale, so
//! assignments and reports carry epochs, and both the node and the state machine ignore those with outdated epochs.

use std::collections::{BTreeMap, BTreeSet};

use types::{Epoch, Guard, NodeId};

use crate::command::{Command, Ended, Kept};
use crate::state::{Hold, Holder, ImageKey, JobId, Life, Outcome, Resources, State, Task};

/// A node reports its progress in fetching an image in steps of this many percent.
const PROGRESS_STEP: u8 = 10;
/// Maximum number of task results in one report. Each result adds a few bytes to the log entry.
pub const RESULTS_MAX: usize = 1000;

/// A node's actual local state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Observed {
    /// The node's current incarnation.
    pub incarnation: u64,
    /// Images that the node has or is fetching, whether the cluster assigned them or the node added them to the cluster. A node may
    /// have thousands, so it looks only for those of [`active_images`] and for some others in turn.
    pub images: BTreeMap<ImageKey, Seen>,
    /// Those others that it has not found.
    pub missing: BTreeSet<ImageKey>,
    /// Assigned images that the node failed to open or fetch, each with the epoch of its assignment.
    pub failed: BTreeSet<(ImageKey, Epoch)>,
    /// Tasks that are running, or that have finished but whose result the cluster has not recorded yet.
    pub tasks: BTreeMap<(JobId, u32), Run>,
    /// Resources used by the node's machines that do not run job tasks.
    pub local: Resources,
}

/// A node's local view of an image that it has or is fetching.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seen {
    /// Percentage of the image that is in the node's memory.
    pub percent: u8,
    /// The nodes that the image is read from.
    pub sources: Vec<NodeId>,
}

/// A node's local view of a task that it runs or has run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// Epoch of the task's placement.
    pub epoch: Epoch,
    /// Outcome and output location, once the task has finished.
    pub ended: Option<(Outcome, Kept)>,
}

/// A step that a node has to take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// The cluster does not know the node's current incarnation, or has declared it lost. Kill running tasks and register with
    /// a higher incarnation.
    Register {
        /// The new incarnation must be higher than this number.
        above: u64,
    },
    /// The node is no longer a member. Kill running tasks, release all images and propose nothing more. A removed node may
    /// rejoin after a restart.
    Leave,
    /// Fetch an image, or read it from other sources than before.
    Open {
        /// The image.
        key: ImageKey,
        /// Epoch in which the image was assigned to the node. The node includes it when it reports a failure to fetch the
        /// image.
        epoch: Epoch,
        /// The nodes to read from, the preferred one first.
        sources: Vec<NodeId>,
    },
    /// Release an image.
    Drop {
        /// The image.
        key: ImageKey,
    },
    /// Fork a child for a task.
    Start {
        /// The job.
        job: JobId,
        /// The task's index in the job.
        task: u32,
        /// Epoch of the placement.
        epoch: Epoch,
    },
    /// Kill a task's child, because the task is no longer placed here. Its result is discarded.
    End {
        /// The job.
        job: JobId,
        /// The task's index in the job.
        task: u32,
    },
    /// Discard the node's record of a finished task, because the cluster no longer needs the result to be reported.
    Forget {
        /// The job.
        job: JobId,
        /// The task's index in the job.
        task: u32,
    },
    /// Propose this status report to the cluster.
    Report(Box<Command>),
}

/// Returns the images that node `id` must look for in each reconciliation: those that it fetches or releases, and those of jobs.
pub fn active_images(state: &State, id: NodeId) -> impl Iterator<Item = &ImageKey> {
    let of_jobs = state.jobs.running().map(|(_, job)| &job.spec.image);
    let holder = move |key: &ImageKey| state.images.get(key)?.holders.get(&id);
    let is_changing = move |key: &&ImageKey| holder(key).is_some_and(|holder| !holder.is_settled() || !holder.is_kept());
    state.images.in_transition().map(|(key, _)| key).filter(is_changing).chain(of_jobs.filter(move |key| holder(key).is_some()))
}

/// Returns the actions that node `id` must take now.
#[must_use]
pub fn reconcile(state: &State, id: NodeId, observed: &Observed) -> Vec<Action> {
    let known = state.nodes.get(&id).filter(|node| node.life != Life::Lost && node.incarnation == observed.incarnation);
    if known.is_none() {
        if state.revoked.contains(&id) || state.removed.get(&id).is_some_and(|last| observed.incarnation <= *last) {
            return vec![Action::Leave];
        }
        let above = state.nodes.get(&id).map_or(0, |node| node.incarnation);
        return vec![Action::Register { above }];
    }
    let mut actions = Vec::new();
    let (mut progress, mut gone) = (Vec::new(), Vec::new());
    let examined: BTreeSet<&ImageKey> =
        active_images(state, id).chain(observed.images.keys()).chain(&observed.missing).collect();
    for key in examined {
        let seen = observed.images.get(key);
        let Some(holder) = state.images.get(key).and_then(|image| image.holders.get(&id)) else {
            actions.extend(seen.map(|_| Action::Drop { key: key.clone() }));
            continue;
        };
        match (holder.hold, seen) {
            (Hold::LetGo, Some(_)) => actions.push(Action::Drop { key: key.clone() }),
            (Hold::LetGo, None) => gone.push((key.clone(), holder.epoch)),
            (Hold::Kept, _) if observed.failed.contains(&(key.clone(), holder.epoch)) => gone.push((key.clone(), holder.epoch)),
            // The state records a complete copy here, but the node does not have one.
            (Hold::Kept, Some(Seen { percent: ..100, .. }) | None) if holder.is_settled() => {
                gone.push((key.clone(), holder.epoch))
            }
            (Hold::Kept, seen) => {
                let percent = seen.map_or(0, |seen| seen.percent);
                let should_report = percent > holder.percent && (percent == 100 || percent - holder.percent >= PROGRESS_STEP);
                if should_report {
                    progress.push((key.clone(), holder.epoch, percent));
                }
                let reads_from_others = percent < 100 && seen.is_none_or(|seen| seen.sources != holder.sources);
                if reads_from_others && !holder.sources.is_empty() {
                    actions.push(Action::Open { key: key.clone(), epoch: holder.epoch, sources: holder.sources.clone() });
                }
            }
        }
    }
    let ended = tasks(state, id, observed, &mut actions);
    let local = known.is_some_and(|node| node.local != observed.local).then_some(observed.local);
    if !progress.is_empty() || !gone.is_empty() || !ended.is_empty() || local.is_some() {
        let incarnation = observed.incarnation;
        let report = Command::Report { node: id, incarnation, progress, gone, ended, local };
        actions.push(Action::Report(Box::new(report)));
    }
    actions
}

/// Appends the actions for tasks, and returns the finished tasks to report.
fn tasks(state: &State, id: NodeId, observed: &Observed, actions: &mut Vec<Action>) -> Vec<Ended> {
    let mut ended: BTreeMap<(JobId, Kept), Ended> = BTreeMap::new();
    let mut results = 0;
    let placement_epoch = |job: JobId, task: u32| match state.jobs.get(&job).and_then(|job| job.tasks.get(task)) {
        Some(Task::Placed { node, epoch, .. }) if node == id => Some(epoch),
        Some(other) if !Guard::Fences.stands() => {
            let epoch = observed.tasks.get(&(job, task))?.epoch;
            let is_known = matches!(other, Task::Done { output: Some(output), .. } if output.epoch == epoch);
            (!is_known).then_some(epoch)
        }
        _ => None,
    };
    for ((job, task), run) in &observed.tasks {
        let (job, task) = (*job, *task);
        match (placement_epoch(job, task) == Some(run.epoch), run.ended) {
            (true, Some((outcome, kept))) if results < RESULTS_MAX => {
                results += 1;
                let of_job = ended.entry((job, kept)).or_insert_with(|| Ended { job, kept, tasks: Vec::new() });
                of_job.tasks.push((task, run.epoch, outcome));
            }
            (true, _) => {}
            (false, Some(_)) => actions.push(Action::Forget { job, task }),
            (false, None) => actions.push(Action::End { job, task }),
        }
    }
    for (job_id, job) in state.jobs.running() {
        // A task can start once its image is open on this node. The image need not have arrived completely.
        let holder = state.images.get(&job.spec.image).and_then(|image| image.holders.get(&id));
        if !observed.images.contains_key(&job.spec.image) || !holder.is_some_and(Holder::is_kept) {
            continue;
        }
        let ours = job.tasks.unfinished().filter_map(|(range, task)| match task {
            Task::Placed { node, epoch, .. } if node == id => Some((range, epoch)),
            _ => None,
        });
        for (task, epoch) in ours.flat_map(|(range, epoch)| range.map(move |task| (task, epoch))) {
            if !observed.tasks.contains_key(&(*job_id, task)) {
                actions.push(Action::Start { job: *job_id, task, epoch });
            }
        }
    }
    ended.into_values().collect()
}
