//! Task state transitions and queries that the `jobs`, `images` and `nodes` modules share.

use types::{NodeId, Reason};

use crate::state::{Job, Outcome, Output, Task};

/// Returns a task's state after an attempt with this outcome: waiting for a retry, or done.
pub(super) fn tried(task: Task, outcome: Outcome, output: Option<Output>, retries: u32) -> Task {
    match task {
        Task::Placed { node, attempt, .. } if outcome.is_retryable() && attempt < retries => {
            // The retry avoids this node, unless the task failed only because the node or its page source was unreachable.
            let is_node_fault = !matches!(outcome, Outcome::Failed(Reason::NodeLost | Reason::PageSourceLost));
            Task::Waiting { attempt: attempt + 1, not_on: is_node_fault.then_some(node) }
        }
        _ => Task::Done { outcome, output },
    }
}

/// Returns a task's state after it is aborted for `reason`. A finished task is unchanged.
pub(super) fn ended_by(task: Task, reason: Reason) -> Task {
    match task {
        Task::Done { .. } => task,
        Task::Waiting { .. } | Task::Placed { .. } => Task::ended(reason.into()),
    }
}

pub(super) fn has_tasks_on(job: &Job, id: NodeId) -> bool {
    job.tasks.unfinished().any(|(_, task)| matches!(task, Task::Placed { node, .. } if node == id))
}

/// Retries or fails the tasks of a job that are placed on a node.
pub(super) fn fail_on(job: &mut Job, id: NodeId, reason: Reason) {
    let retries = job.spec.retries;
    job.tasks.change_unfinished(|task| match task {
        Task::Placed { node, .. } if node == id => tried(task, reason.into(), None, retries),
        other => other,
    });
}

/// Has the tasks on a node run again even if they have no retry left, unless their job allows no retries at all.
pub(super) fn requeue_on(job: &mut Job, id: NodeId) {
    let may_repeat = job.spec.retries > 0;
    job.tasks.change_unfinished(|task| match task {
        Task::Placed { node, attempt, .. } if node == id && may_repeat => Task::Waiting { attempt: attempt + 1, not_on: None },
        other => other,
    });
}
