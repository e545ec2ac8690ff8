//! Task transitions and queries shared by the rules for jobs, images and nodes.

use types::{NodeId, Reason};

use crate::state::{Job, Outcome, Output, Task};

/// The state of a task after a try has ended like this.
pub(super) fn tried(task: Task, outcome: Outcome, output: Option<Output>, retries: u32) -> Task {
    match task {
        Task::Placed { node, attempt, .. } if outcome.may_be_tried_again() && attempt < retries => {
            // A node that was away, or whose source was, may be as good as any other.
            let is_of_node = !matches!(outcome, Outcome::Failed(Reason::NodeLost | Reason::PageSourceLost));
            Task::Waiting { attempt: attempt + 1, not_on: is_of_node.then_some(node) }
        }
        _ => Task::Done { outcome, output },
    }
}

/// The state of a task after it was ended from outside; unchanged if it had ended before.
pub(super) fn ended_by(task: Task, reason: Reason) -> Task {
    match task {
        Task::Done { .. } => task,
        Task::Waiting { .. } | Task::Placed { .. } => Task::ended(reason.into()),
    }
}

pub(super) fn has_tasks_on(job: &Job, id: NodeId) -> bool {
    job.tasks.iter().any(|(_, task)| matches!(task, Task::Placed { node, .. } if node == id))
}
