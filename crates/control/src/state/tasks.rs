//! The tasks of a job, run-length encoded: adjacent tasks in the same state share one entry. A job of 100,000 tasks on 100
//! nodes takes a few hundred entries.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use types::{Epoch, NodeId, Reason};

use super::table::{Indexes, Set, Table};

/// The state of one task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Task {
    /// Waiting to be placed.
    Waiting {
        /// Number of failed attempts.
        attempt: u32,
        /// The node where the last attempt failed, if the node may have been the cause.
        not_on: Option<NodeId>,
    },
    /// Placed on a node.
    Placed {
        /// The node that runs it.
        node: NodeId,
        /// Number of earlier failed attempts.
        attempt: u32,
        /// Epoch of the placement. Reports with another epoch are ignored.
        epoch: Epoch,
    },
    /// Finished. The outcome is final. A task that was stopped with its job gets its output later.
    Done {
        /// The outcome.
        outcome: Outcome,
        /// Location of the output, if the task ran.
        output: Option<Output>,
    },
}

/// Where the output of a task is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Output {
    /// Epoch of the attempt whose result was accepted. It tells that attempt's output apart from outputs of discarded attempts.
    pub epoch: Epoch,
    /// The node that ran the task.
    pub node: NodeId,
    /// Another node that stores a copy of the output, if any.
    pub copy: Option<NodeId>,
}

/// How many tasks of a job are in each state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Tasks that wait to be placed.
    pub waiting: u32,
    /// Tasks that are placed on a node.
    pub placed: u32,
    /// Tasks whose program exited with status 0.
    pub succeeded: u32,
    /// Tasks that ended in any other way.
    pub failed: u32,
}

impl Task {
    /// Returns a finished task with this outcome and no output.
    #[must_use]
    pub fn ended(outcome: Outcome) -> Self {
        Self::Done { outcome, output: None }
    }

    /// Returns the reason if the task was stopped with its job, and no output of it is recorded.
    #[must_use]
    pub fn stopped_without_output(self) -> Option<Reason> {
        match self {
            Self::Done { outcome: Outcome::Failed(reason @ (Reason::Killed | Reason::DeadlineExceeded)), output: None } => {
                Some(reason)
            }
            _ => None,
        }
    }
}

/// How a task ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The program exited with this status.
    Exited(i32),
    /// The task was aborted or could not run.
    Failed(Reason),
}

impl Outcome {
    /// Returns whether a task with this outcome may be retried: it failed, but was not killed, timed out or out of memory.
    #[must_use]
    pub fn is_retryable(self) -> bool {
        match self {
            Self::Exited(_) => false,
            Self::Failed(reason) => !matches!(reason, Reason::Killed | Reason::DeadlineExceeded | Reason::Oom),
        }
    }
}

/// The states of all tasks of a job, stored by ranges.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Encoded")]
pub struct Tasks {
    count: u32,
    starts: Starts,
    #[serde(skip)]
    counts: Counts,
}

/// The state of each range of tasks, keyed by the index of the range's first task. A range ends where the next one starts.
type Starts = Table<u32, Task, Unfinished>;

/// The starts of the ranges that wait or are placed.
#[derive(Clone, Default)]
struct Unfinished(Set<u32>);

impl Indexes<u32, Task> for Unfinished {
    fn update(&mut self, start: &u32, _: Option<&Task>, new: Option<&Task>) {
        self.0.set(*start, new.is_some_and(|task| !matches!(task, Task::Done { .. })));
    }
}

#[derive(Deserialize)]
struct Encoded {
    count: u32,
    starts: Starts,
}

impl From<Encoded> for Tasks {
    fn from(Encoded { count, starts }: Encoded) -> Self {
        let (tasks, mut counts) = (Self { count, starts, counts: Counts::default() }, Counts::default());
        tasks.iter().for_each(|(range, task)| *counts.of(task) += range.end.saturating_sub(range.start));
        Self { counts, ..tasks }
    }
}

impl Counts {
    fn of(&mut self, task: Task) -> &mut u32 {
        match task {
            Task::Waiting { .. } => &mut self.waiting,
            Task::Placed { .. } => &mut self.placed,
            Task::Done { outcome: Outcome::Exited(0), .. } => &mut self.succeeded,
            Task::Done { .. } => &mut self.failed,
        }
    }
}

impl Tasks {
    /// Creates `count` waiting tasks.
    #[must_use]
    pub fn new(count: u32) -> Self {
        let first = (count > 0).then_some((0, Task::Waiting { attempt: 0, not_on: None }));
        Encoded { count, starts: first.into_iter().collect() }.into()
    }

    /// The number of tasks.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Returns the number of stored ranges. A range is a run of adjacent tasks in the same state.
    #[must_use]
    pub fn ranges(&self) -> usize {
        self.starts.len()
    }

    /// Returns the state of task `index`, or `None` if the job has no such task.
    #[must_use]
    pub fn get(&self, index: u32) -> Option<Task> {
        if index >= self.count { None } else { self.starts.range(..=index).next_back().map(|(_, task)| *task) }
    }

    /// Returns each run of adjacent tasks in the same state, with that state, in task order.
    pub fn iter(&self) -> impl Iterator<Item = (Range<u32>, Task)> + '_ {
        let ends = self.starts.keys().copied().skip(1).chain([self.count]);
        self.starts.iter().zip(ends).map(|((start, task), end)| (*start..end, *task))
    }

    /// Like [`Self::iter`], but only for the tasks that wait or are placed. The others cost no time.
    pub fn unfinished(&self) -> impl Iterator<Item = (Range<u32>, Task)> + '_ {
        self.starts.indexes.0.keys().map(|start| {
            let end = self.starts.range(start..).nth(1).map_or(self.count, |(next, _)| *next);
            (*start..end, self.starts[start])
        })
    }

    /// Returns the number of tasks that are placed on each node.
    #[must_use]
    pub fn placed_by_node(&self) -> BTreeMap<NodeId, u64> {
        let mut placed = BTreeMap::new();
        for (range, task) in self.unfinished() {
            if let Task::Placed { node, .. } = task {
                *placed.entry(node).or_default() += range.len() as u64;
            }
        }
        placed
    }

    /// Like [`Self::iter`], but only for the tasks in `range`.
    #[must_use]
    pub fn within(&self, range: Range<u32>) -> Vec<(Range<u32>, Task)> {
        let range = range.start.min(self.count)..range.end.min(self.count);
        let from = self.starts.range(..=range.start).next_back().map_or(0, |(start, _)| *start);
        let mut parts = Vec::new();
        let mut inside = self.starts.range(from..range.end.max(from)).peekable();
        while let Some((start, task)) = inside.next() {
            let end = inside.peek().map_or(range.end, |(next, _)| **next);
            let part = range.start.max(*start)..end.min(range.end);
            if !part.is_empty() {
                parts.push((part, *task));
            }
        }
        parts
    }

    /// Updates the tasks in `range`. `change` maps the old state of a run of tasks to its new state.
    pub fn change(&mut self, range: Range<u32>, mut change: impl FnMut(Task) -> Task) {
        for (part, task) in self.within(range) {
            let new = change(task);
            if new != task {
                *self.counts.of(task) -= part.end - part.start;
                *self.counts.of(new) += part.end - part.start;
                self.set(part, new);
            }
        }
    }

    /// Like [`Self::change`], for the tasks that wait or are placed.
    pub fn change_unfinished(&mut self, mut change: impl FnMut(Task) -> Task) {
        let ranges: Vec<Range<u32>> = self.unfinished().map(|(range, _)| range).collect();
        ranges.into_iter().for_each(|range| self.change(range, &mut change));
    }

    fn set(&mut self, range: Range<u32>, task: Task) {
        if range.end < self.count && !self.starts.contains_key(&range.end) {
            let after = self.get(range.end).expect("the index is in range");
            self.starts.insert(range.end, after);
        }
        let inside: Vec<u32> = self.starts.range(range.clone()).map(|(start, _)| *start).collect();
        for start in inside {
            self.starts.remove(&start);
        }
        let is_like_before = range.start.checked_sub(1).and_then(|before| self.get(before)) == Some(task);
        if !is_like_before {
            self.starts.insert(range.start, task);
        }
        if self.starts.get(&range.end) == Some(&task) {
            self.starts.remove(&range.end);
        }
    }

    /// How many tasks are in each state.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Whether all tasks have ended.
    #[must_use]
    pub fn are_done(&self) -> bool {
        self.starts.indexes.0.is_empty()
    }

    /// Whether the ranges are well-formed: they cover all tasks, none is empty, and neighbours differ.
    #[must_use]
    pub fn is_well_formed(&self) -> bool {
        let ranges: Vec<_> = self.iter().collect();
        let is_whole = ranges.first().is_none_or(|(range, _)| range.start == 0) && ranges.is_empty() == (self.count == 0);
        is_whole
            && ranges.iter().all(|(range, _)| range.start < range.end)
            && ranges.windows(2).all(|pair| pair[0].1 != pair[1].1)
    }
}
