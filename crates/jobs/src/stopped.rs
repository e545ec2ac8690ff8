//! Outputs of stopped tasks: tasks that were killed because their job was cancelled or exceeded its deadline.
//!
//! The cluster ends such tasks at once, and records neither where they ran nor where their output is. So each node stores their
//! records under an epoch that every node can compute, and readers query all nodes for that epoch.

use std::time::Duration;

use control::State;
use control::state::{Job, JobId, Outcome, Task};
use types::{Epoch, Reason};

use crate::outputs::record::STOPPED_EPOCHS;

/// Timeout for collecting output files from the machine of a stopped task.
pub const COLLECT_TIMEOUT: Duration = Duration::from_secs(15);

/// Why a task was stopped (job cancelled or deadline exceeded), and where its output record is stored.
#[derive(Clone, Copy, Debug)]
pub struct Stop {
    /// The reason in the task's result.
    pub reason: Reason,
    /// The epoch that the task's record is stored under.
    pub epoch: Epoch,
}

impl Stop {
    /// Returns the cause, for a result's `detail`.
    #[must_use]
    pub fn cause(self) -> &'static str {
        if self.reason == Reason::Killed { "the job was cancelled" } else { "the job's deadline passed" }
    }
}

/// Returns how a task was stopped. `None` if it has not ended, or has ended in another way.
#[must_use]
pub fn of(state: &State, job: JobId, task: u32) -> Option<Stop> {
    let job = state.jobs.get(&job)?;
    match job.tasks.get(task)? {
        Task::Done { outcome: Outcome::Failed(reason @ (Reason::Killed | Reason::DeadlineExceeded)), output: None } => {
            Some(Stop { reason, epoch: epoch_of(job) })
        }
        _ => None,
    }
}

/// Returns whether `epoch` is in the range reserved for the output records of stopped tasks.
#[must_use]
pub fn is_stop_epoch(epoch: Epoch) -> bool {
    epoch.0 >= STOPPED_EPOCHS
}

/// Returns the epoch under which the outputs of a job's stopped tasks are stored. The epoch includes the job's submission time,
/// since a job that is removed and resubmitted under the same idempotency key has the same ID.
pub(crate) fn epoch_of(job: &Job) -> Epoch {
    Epoch(STOPPED_EPOCHS | job.submitted.0)
}
