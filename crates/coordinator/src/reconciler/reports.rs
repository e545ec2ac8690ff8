//! Limits the rate of this node's reports to the cluster, since each adds an entry to the Raft log.
//!
//! A task's slot is free only once its result is in the log. A report is therefore *urgent*, and exempt from the limit, if it frees
//! a good part of a job's slots here.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use control::State;
use control::command::Command;
use control::reconcile::Observed;
use control::state::JobId;
use tokio::time::Instant;
use types::Epoch;

/// Minimum interval before a report that is not urgent.
const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// A report is urgent if it frees at least one in this many of a job's slots on this node.
const URGENT_SHARE: usize = 4;

/// The reports that this node has sent.
#[derive(Default)]
pub(super) struct Reports {
    last: Option<Instant>,
    last_urgent: Option<Instant>,
    /// The results in the last report. They recur until the local replica has them, but do not make another report urgent.
    results: BTreeSet<(JobId, u32, Epoch)>,
}

impl Reports {
    /// Returns whether a report may be sent now, and if so, records it as sent.
    pub(super) fn admit(&mut self, report: &Command, state: &State, observed: &Observed) -> bool {
        let results = results_in(report);
        let mut new_results = BTreeMap::<JobId, usize>::new();
        for (job, ..) in results.difference(&self.results) {
            *new_results.entry(*job).or_default() += 1;
        }

        let has_urgent_results = new_results.into_iter().any(|(id, ended)| {
            let running = observed.tasks.range((id, 0)..=(id, u32::MAX)).filter(|(_, run)| run.ended.is_none()).count();
            let has_waiting = state.jobs.get(&id).is_some_and(|job| job.tasks.counts().waiting > 0);
            is_urgent(ended, running, has_waiting)
        });
        if !has_urgent_results && self.time_until_due().is_some() {
            return false;
        }

        self.last = Some(Instant::now());
        self.results = results;
        if has_urgent_results {
            self.last_urgent = self.last;
        }
        true
    }

    /// Returns the time until a report that is not urgent may be sent, or `None` if it may be sent now.
    pub(super) fn time_until_due(&self) -> Option<Duration> {
        REPORT_INTERVAL_MIN.checked_sub(self.last?.elapsed()).filter(|left| !left.is_zero())
    }

    pub(super) fn was_urgent_within(&self, period: Duration) -> bool {
        self.last_urgent.is_some_and(|last| last.elapsed() < period)
    }
}

fn results_in(report: &Command) -> BTreeSet<(JobId, u32, Epoch)> {
    let Command::Report { ended, .. } = report else { return BTreeSet::new() };
    ended.iter().flat_map(|of_job| of_job.tasks.iter().map(move |(task, epoch, _)| (of_job.job, *task, *epoch))).collect()
}

/// Returns whether a job's results are urgent, given its tasks on this node. The last ones always are, since they may end the job.
fn is_urgent(ended: usize, running: usize, has_waiting: bool) -> bool {
    running == 0 || has_waiting && ended * URGENT_SHARE >= ended + running
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_urgent_if_they_free_many_wanted_slots_or_are_the_last() {
        assert!(is_urgent(1, 3, true));
        assert!(is_urgent(8, 24, true));
        assert!(is_urgent(1, 0, false));

        assert!(!is_urgent(7, 25, true));
        assert!(!is_urgent(31, 1, false));
    }
}
