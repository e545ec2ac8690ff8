//! Checks the invariants that must hold whenever a log entry changes the cluster state.

use control::State;
use control::state::{Outcome, Task};

use super::agent::status;
use super::consensus::Consensus;

/// Checks each new log entry against the invariants.
#[derive(Default)]
pub(super) struct Oracle {
    checked: usize,
    ended: u64,
}

impl Oracle {
    pub(super) fn ended_tasks(&self) -> u64 {
        self.ended
    }

    /// Checks the entries committed since the last call.
    pub(super) fn check(&mut self, consensus: &Consensus) -> Result<(), String> {
        if let Some(invalid) = &consensus.invalid {
            return Err(invalid.clone());
        }
        while self.checked < consensus.len() {
            let (before, after) = (consensus.state_after(self.checked), consensus.state_after(self.checked + 1));
            let (entry, _) = consensus.entry(self.checked);
            self.ended += step(&before, &after).map_err(|what| format!("{what}, caused by {entry}"))?;
            self.checked += 1;
        }
        Ok(())
    }
}

/// Checks one transition, and returns the number of tasks that finished in it.
fn step(before: &State, after: &State) -> Result<u64, String> {
    if after.time < before.time || after.epoch < before.epoch {
        return Err("applying a log entry decreased the cluster state's time or epoch".to_owned());
    }
    let mut ended = 0;
    for (id, job) in &before.jobs {
        let Some(after) = after.jobs.get(id) else {
            if job.ended.is_none() {
                return Err(format!("job {id} disappeared before it finished"));
            }
            continue;
        };
        if job.tasks == after.tasks {
            continue;
        }
        let placed = after.tasks.counts().placed;
        if job.spec.max_parallel.is_some_and(|max| placed > max) {
            return Err(format!("{placed} tasks of job {id} are placed; the maximum is {:?}", job.spec.max_parallel));
        }
        for task in 0..job.spec.count {
            match (job.tasks.get(task), after.tasks.get(task)) {
                (Some(old @ Task::Done { .. }), new) if new != Some(old) => {
                    return Err(format!("the result of finished task {id}/{task} changed from {old:?} to {new:?}"));
                }
                (Some(Task::Waiting { .. }), Some(Task::Done { outcome: Outcome::Exited(_), .. })) => {
                    return Err(format!("task {id}/{task} has a result without having been placed"));
                }
                (Some(Task::Placed { epoch, .. }), Some(Task::Done { outcome: Outcome::Exited(reported), output }))
                    if reported != status(*id, task, epoch) || output.is_none_or(|output| output.epoch != epoch) =>
                {
                    return Err(format!("task {id}/{task} has a result from an epoch other than {epoch:?}"));
                }
                (Some(Task::Waiting { .. } | Task::Placed { .. }), Some(Task::Done { .. })) => ended += 1,
                _ => {}
            }
        }
    }
    Ok(ended)
}
