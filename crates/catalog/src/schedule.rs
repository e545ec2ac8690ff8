//! Decides when the steps of successive plans run: after their delays, again after failures, and only a few at a time.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use control::catalog::Content;
use control::catalog::plan::{Action, Step};
use tokio::time::Instant;
use types::Backoff;

/// Delay before an action is repeated. After a success, the local replica needs a moment to show it.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Actions that share a limit on concurrency, so that a long transfer delays only its own kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    Templates,
    Paused,
    Volumes,
    Outputs,
    Trims,
    Disposals,
    /// Actions that take about one log entry or one write.
    Quick,
}

impl Lane {
    fn of(action: &Action) -> Self {
        match action {
            Action::Fetch(Content::Template(_)) | Action::Save(_) | Action::Repair(_) => Self::Templates,
            Action::Fetch(Content::Paused(..)) => Self::Paused,
            Action::Fetch(Content::Volume(_)) => Self::Volumes,
            Action::Fetch(Content::Outputs(_)) | Action::FetchOutputs(_) => Self::Outputs,
            Action::Trim(_) => Self::Trims,
            Action::Dispose => Self::Disposals,
            Action::Record(_)
            | Action::Adopt(..)
            | Action::Expire(..)
            | Action::ReportUnknown(_)
            | Action::ReportForeignCpu(..) => Self::Quick,
        }
    }

    fn concurrency(self) -> usize {
        if self == Self::Quick { 8 } else { 1 }
    }

    /// The delay after failures doubles up to this.
    fn retry_delay_max(self) -> Duration {
        Duration::from_secs(if matches!(self, Self::Quick | Self::Disposals) { 8 } else { 60 })
    }
}

#[derive(Clone, Copy)]
enum Progress {
    /// Waits for its delay, which a later plan may shorten.
    Planned(Instant),
    Running,
    /// Has run, and runs again at this time if it is still planned.
    Attempted(Instant),
    /// Is not repeated for as long as it is planned.
    Reported,
}

struct Attempts {
    progress: Progress,
    backoff: Backoff,
}

#[derive(Default)]
pub(crate) struct Schedule {
    actions: BTreeMap<Action, Attempts>,
    /// The steps of the latest plan that are due.
    due: BTreeMap<Lane, VecDeque<Step>>,
    running: BTreeMap<Lane, usize>,
}

impl Schedule {
    /// Replaces the plan. An action that it no longer has is forgotten, unless it is running.
    pub(crate) fn update(&mut self, steps: Vec<Step>) {
        let now = Instant::now();
        let mut before = std::mem::take(&mut self.actions);
        self.due.clear();
        for step in steps {
            let mut attempts = before.remove(&step.action).unwrap_or_else(|| Attempts {
                progress: Progress::Planned(now + step.delay),
                backoff: Backoff::new(RETRY_DELAY, Lane::of(&step.action).retry_delay_max()),
            });
            if let Progress::Planned(at) = &mut attempts.progress {
                *at = (now + step.delay).min(*at);
            }
            if self.actions.contains_key(&step.action) {
                continue;
            }
            let is_due = matches!(attempts.progress, Progress::Planned(at) | Progress::Attempted(at) if at <= now);
            self.actions.insert(step.action.clone(), attempts);
            if is_due {
                self.due.entry(Lane::of(&step.action)).or_default().push_back(step);
            }
        }
        self.actions.extend(before.into_iter().filter(|(_, attempts)| matches!(attempts.progress, Progress::Running)));
    }

    /// Returns a step that may start now. [`Self::finish`] must follow.
    pub(crate) fn start(&mut self) -> Option<Step> {
        let has_room = |lane: &Lane| self.running.get(lane).copied().unwrap_or(0) < lane.concurrency();
        let (lane, steps) = self.due.iter_mut().find(|(lane, steps)| !steps.is_empty() && has_room(lane))?;
        let (lane, step) = (*lane, steps.pop_front()?);
        *self.running.entry(lane).or_default() += 1;
        self.actions.get_mut(&step.action)?.progress = Progress::Running;
        Some(step)
    }

    pub(crate) fn finish(&mut self, action: &Action, has_succeeded: bool) {
        let lane = Lane::of(action);
        self.running.entry(lane).and_modify(|count| *count -= 1);
        let Some(attempts) = self.actions.get_mut(action) else { return };
        if has_succeeded {
            attempts.backoff.reset();
        }

        attempts.progress = match action {
            Action::ReportUnknown(_) | Action::ReportForeignCpu(..) => Progress::Reported,
            // It has read the latest state, so further disposals are new.
            Action::Dispose if has_succeeded => Progress::Attempted(Instant::now() + RETRY_DELAY / 4),
            _ => Progress::Attempted(Instant::now() + if has_succeeded { RETRY_DELAY } else { attempts.backoff.next_delay() }),
        };
    }
}
