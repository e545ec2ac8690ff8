//! Decides how long the images of branches stay in memory (decision 102).
//!
//! A branch to another node belongs to a [`Series`] on both nodes. When its image is removed, the engine *retains* the memory:
//! the reader maps what is equal in the next branch, and the source sends only the pages that differ.

use std::collections::BTreeSet;

use api::wire::Inheritance;
use types::{ImageId, MachineId, NodeId};

use super::fork::{ForkFrom, ForkSpec};
use super::images::Images;
use crate::registry::{Image, Series};

impl Images {
    /// Records that a fork has started children of an image on this node.
    pub(super) fn record_fork(&self, image: &Image, spec: &ForkSpec) {
        let inheritance = spec.settings.inheritance.as_deref().filter(|inheritance| !is_checkpoint(inheritance));
        if let (ForkFrom::Remote { .. }, Some(Inheritance { parent, state, .. })) = (&spec.from, inheritance) {
            self.registry.add_branch(Series { parent: *parent, reader: None }, *state, image.facts.id);
        }
    }

    /// Records that another node has started children of a new branch of `parent`.
    pub(super) fn record_sent(&self, image: ImageId, parent: MachineId, reader: NodeId) {
        self.registry.add_branch(Series { parent, reader: Some(reader) }, *image.as_uuid(), image);
    }

    /// Returns the nodes that probably have an earlier branch of a machine of this node.
    #[must_use]
    pub fn readers_of(&self, parent: MachineId) -> Vec<NodeId> {
        let all = self.registry.series().into_iter();
        all.filter(|(series, _)| series.parent == parent).filter_map(|(series, _)| series.reader).collect()
    }

    /// Returns the machines of other nodes for which this node retains a branch.
    #[must_use]
    pub fn remote_parents(&self) -> BTreeSet<MachineId> {
        let removed = self.registry.removed_branches().into_iter();
        removed.filter(|(series, _)| series.reader.is_none()).map(|(series, _)| series.parent).collect()
    }

    /// Frees the branches that are retained for a machine of another node.
    pub fn end_series(&self, parent: MachineId) {
        self.registry.remove_branches(Series { parent, reader: None }, |_| true);
        self.engine.release_retained(&self.registry.branches());
    }

    /// Frees the retained branches that a newer one has replaced, or whose parent has left this node. Call this periodically.
    pub fn trim_series(&self) {
        for (series, branches) in self.registry.series() {
            let has_ended = series.reader.is_some() && !self.registry.is_here(series.parent);
            let wanted = if has_ended { Vec::new() } else { self.wanted_branches(series, &branches) };
            // A branch may have been added meanwhile.
            self.registry.remove_branches(series, |image| branches.contains(&image) && !wanted.contains(&image));
        }

        self.engine.release_retained(&self.registry.branches());
    }

    /// Returns the newest branch of a series, and the newest that has settled. If none has, the oldest will settle first.
    fn wanted_branches(&self, series: Series, branches: &[ImageId]) -> Vec<ImageId> {
        let mut base = None;
        let mut newest = None;
        for &image in branches {
            let Some(residency) = self.residency(image).filter(|residency| residency.failed.is_none()) else { continue };

            // On the source, the reader's lease keeps an image in use until it has settled there.
            let is_settled = if series.reader.is_some() { !self.engine.is_in_use(image) } else { residency.is_settled };
            if is_settled || base.is_none() {
                base = Some(image);
            }
            newest = Some(image);
        }
        base.into_iter().chain(newest).collect()
    }
}

/// Returns whether children inherit from a checkpoint, and not from a branch.
fn is_checkpoint(inheritance: &Inheritance) -> bool {
    inheritance.history.events.last().is_some_and(|event| event.id == inheritance.state)
}
