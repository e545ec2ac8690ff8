//! Outputs of stopped tasks: tasks that were killed because their job was cancelled or exceeded its deadline.
//!
//! The cluster ends such tasks at once, before they have an output. Each node then stores their records under an epoch that every
//! node can compute, and adds them to the catalog. Until then, readers query all nodes for that epoch.

pub(crate) mod recorder;

use std::time::Duration;

use control::State;
use control::state::{Job, JobId};
use types::{Epoch, Reason};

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

/// Returns how a task was stopped. `None` if it has not ended, has ended in another way, or its output is in the catalog.
#[must_use]
pub fn of(state: &State, job: JobId, task: u32) -> Option<Stop> {
    let job = state.jobs.get(&job)?;
    Some(Stop { reason: job.tasks.get(task)?.stopped_without_output()?, epoch: job.stop_epoch() })
}

/// Returns whether `epoch` is in the range reserved for the output records of stopped tasks.
#[must_use]
pub fn is_stop_epoch(epoch: Epoch) -> bool {
    epoch >= Job::STOP_EPOCH_MIN
}
