//! Series of branches that have gone to another node, or have come from one. The last branch is the base of the next.

use std::collections::HashSet;

use types::{ImageId, MachineId, NodeId};
use uuid::Uuid;

use super::Registry;

/// The branches of one parent to one node. A parent keeps its ID, and so its series, across a rollback or an adoption.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Series {
    pub(crate) parent: MachineId,
    /// The node that reads the branches from this one. `None` if this node is the reader.
    pub(crate) reader: Option<NodeId>,
}

impl Registry {
    /// Adds a branch to a series. `state` is its ID on the parent's node, which grows with time.
    pub(crate) fn add_branch(&self, series: Series, state: Uuid, image: ImageId) {
        self.lock().series.entry(series).or_default().insert(state, image);
    }

    /// Removes branches from a series.
    pub(crate) fn remove_branches(&self, series: Series, is_removed: impl Fn(ImageId) -> bool) {
        let mut inner = self.lock();
        let Some(branches) = inner.series.get_mut(&series) else { return };
        branches.retain(|_, image| !is_removed(*image));
        if branches.is_empty() {
            inner.series.remove(&series);
        }
    }

    /// Returns all series, each with its branches, oldest first.
    pub(crate) fn series(&self) -> Vec<(Series, Vec<ImageId>)> {
        self.lock().series.iter().map(|(series, branches)| (*series, branches.values().copied().collect())).collect()
    }

    /// Returns the branches of a series, oldest first.
    pub(crate) fn branches_of(&self, series: Series) -> Vec<ImageId> {
        self.lock().series.get(&series).into_iter().flat_map(|branches| branches.values().copied()).collect()
    }

    /// Returns whether an image belongs to a series.
    pub(crate) fn is_in_series(&self, image: ImageId) -> bool {
        self.lock().series.values().any(|branches| branches.values().any(|branch| *branch == image))
    }

    /// Returns the branches that have been removed, each with its series.
    pub(crate) fn removed_branches(&self) -> Vec<(Series, ImageId)> {
        let inner = self.lock();
        let all = inner.series.iter().flat_map(|(series, branches)| branches.values().map(move |image| (*series, *image)));
        all.filter(|(_, image)| !inner.images.contains_key(image)).collect()
    }

    /// Returns the branches of all series.
    pub(crate) fn branches(&self) -> HashSet<ImageId> {
        self.lock().series.values().flat_map(|branches| branches.values().copied()).collect()
    }

    /// Returns whether a machine runs on this node, or is in an operation that may give it another worker.
    pub(crate) fn is_here(&self, id: MachineId) -> bool {
        // The guard is tested first: it is released only after the successor has the ID.
        self.locks.is_in_use(id) || self.lock().machines.get(&id).is_some_and(|machine| machine.exit.is_none())
    }
}
