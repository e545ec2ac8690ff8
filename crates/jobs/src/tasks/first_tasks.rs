//! Lets the first tasks of a job run ahead of the others, where children share translated code.
//!
//! A child gets only the code that was shared before its fork. If all tasks started at once, each would translate the same
//! programs, which takes longer than many tasks do.

use std::sync::Arc;
use std::time::Duration;

use control::state::{ImageKey, JobId};
use node::Service;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::{Assignment, LocalRun, Tasks};

/// Number of tasks that run ahead, for two cores. They keep the cores busy meanwhile.
pub(super) const FIRST_TASKS: usize = 4;
/// The other tasks start when the first have ended, or have run for this long without reaching new code.
const QUIET_TIME: Duration = Duration::from_millis(200);
/// They start at the latest this long after the first.
const WAIT_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Holds back the other tasks of a job, until its sender is dropped.
#[derive(Clone)]
pub(super) struct Gate(watch::Receiver<()>);

/// The tasks that run ahead.
pub(super) struct FirstTasks {
    pub(super) job: JobId,
    pub(super) image: ImageKey,
    pub(super) tasks: Vec<u32>,
    /// Each ends when its tasks have been forked.
    pub(super) forks: Vec<JoinHandle<()>>,
}

impl Gate {
    pub(super) fn open() -> Self {
        Self(watch::channel(()).1)
    }

    /// Returns a gate that opens once the code of the first tasks is shared.
    pub(super) fn after(tasks: Arc<Tasks>, first: FirstTasks) -> Self {
        let (closed, receiver) = watch::channel(());
        tokio::spawn(async move {
            // The timeout is an ordinary end.
            tokio::time::timeout(WAIT_MAX, tasks.share_code_of(first)).await.unwrap_or_default();
            drop(closed);
        });
        Self(receiver)
    }

    /// Waits until the gate opens, or all these tasks are withdrawn.
    pub(super) async fn wait(mut self, assignments: &[Assignment]) {
        let withdrawn = async {
            for assignment in assignments {
                // An error means that the task's entry is gone.
                drop(assignment.is_over.clone().wait_for(|is_over| *is_over).await);
            }
        };

        // Nothing is ever sent, so the only change is the end of the sender.
        tokio::select! {
            biased;
            _ = self.0.changed() => {}
            () = withdrawn => {}
        }
    }
}

impl Tasks {
    async fn share_code_of(&self, first: FirstTasks) {
        for fork in first.forks {
            fork.await.unwrap_or_default();
        }

        loop {
            let next_read = Instant::now() + QUIET_TIME;
            while Instant::now() < next_read && self.runs_any(first.job, &first.tasks) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }

            if !self.is_wanted(first.job) {
                return;
            }

            // This comes first, so that the code has all that those tasks have run.
            let have_ended = !self.runs_any(first.job, &first.tasks);
            let image = first.image.clone();
            let shared = self.host.work(move |service: &Service| Ok(service.images().share_code(&image))).await;

            let has_new_code = shared.unwrap_or(false);
            if have_ended || !has_new_code {
                return;
            }
        }
    }

    fn runs_any(&self, job: JobId, tasks: &[u32]) -> bool {
        let inner = self.lock();
        tasks.iter().filter_map(|task| inner.runs.get(&(job, *task))).any(is_unfinished)
    }

    /// Whether a job still has work on this node.
    fn is_wanted(&self, job: JobId) -> bool {
        self.lock().runs.range((job, 0)..=(job, u32::MAX)).any(|(_, run)| is_unfinished(run))
    }
}

fn is_unfinished(run: &LocalRun) -> bool {
    !run.is_done && run.ended.is_none() && !*run.is_over.borrow()
}
