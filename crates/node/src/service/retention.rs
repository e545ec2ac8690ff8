//! Decides how long the images of branches stay in memory (decision 102).
//!
//! A branch to another node belongs to a [`Series`] on both nodes. When its image is removed, the engine *retains* the memory:
//! the reader maps what is equal in the next branch, and the source sends only the pages that differ.
//!
//! An image becomes a [`Leftover`] once the fork that created or opened it has succeeded, and stops being one when it is forked
//! again. Leftovers are freed soon after their last user. Other images wait for [`Images::free_unused`].

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Instant;

use api::wire::Inheritance;
use control::state::ImageKey;
use types::{ImageId, MachineId, NodeId};

use super::fork::{ForkFrom, ForkSpec};
use super::images::{Images, Leftover};
use crate::error::NodeError;
use crate::registry::{Image, Origin, Series};

/// Maximum memory in bytes that unused branches may add, apart from the one that was used last.
const REUSABLE_BYTES_MAX: u64 = 32 << 20;
/// Maximum number of unused branches that stay forkable.
const REUSABLE_IMAGES_MAX: usize = 16;

impl Images {
    /// Records that a fork has started children of an image on this node.
    pub(super) fn record_fork(&self, image: &Image, spec: &ForkSpec) {
        let id = image.facts.id;
        let inheritance = spec.settings.inheritance.as_deref();
        if spec.settings.was.is_some() || spec.settings.is_replacement || inheritance.is_some_and(is_checkpoint) {
            self.add_leftover(id, false);
            return;
        }

        match (&spec.from, inheritance) {
            (ForkFrom::Machine(_), _) => self.add_leftover(id, true),
            (ForkFrom::Remote { .. }, Some(Inheritance { parent, state, .. })) => {
                self.add_leftover(id, true);
                self.registry.add_branch(Series { parent: *parent, reader: None }, *state, id);
            }
            _ => {}
        }
    }

    /// Records that another node has started children of a new branch of `parent`.
    pub(super) fn record_sent(&self, image: ImageId, parent: MachineId, reader: NodeId) {
        self.add_leftover(image, true);
        self.registry.add_branch(Series { parent, reader: Some(reader) }, *image.as_uuid(), image);
    }

    /// Removes the leftovers that have no name and no user, except for the last few branches and the images for which
    /// `is_needed` returns true. Call this periodically.
    ///
    /// # Errors
    /// [`NodeError`] for the first image that cannot be removed.
    pub fn free_leftovers(&self, now: Instant, is_needed: impl Fn(&ImageKey) -> bool) -> Result<(), NodeError> {
        let unused: HashSet<ImageId> = self.unused_where(|_, key| !key.is_some_and(&is_needed)).into_iter().collect();
        let mut due = Vec::new();
        let mut reusable = Vec::new();
        for (id, leftover) in self.leftovers.lock().iter_mut() {
            if !unused.contains(id) {
                leftover.unused_since = None;
            } else if leftover.is_reusable {
                reusable.push((*leftover.unused_since.get_or_insert(now), *id));
            } else {
                due.push(*id);
            }
        }

        let last_branches = self.last_branches();
        reusable.retain(|(_, id)| !last_branches.contains(id));
        reusable.sort_unstable_by_key(|entry| Reverse(*entry));
        let reusable: Vec<ImageId> = reusable.into_iter().map(|(_, id)| id).collect();
        due.extend_from_slice(&reusable[self.count_within_budget(&reusable)..]);

        for id in due {
            // A fork may have chosen the image meanwhile.
            let leftover = self.leftovers.lock().remove(&id);
            if leftover.is_some() {
                self.forget_image(id)?;
                tracing::debug!(image = %id, "freed a leftover image");
            }
        }
        Ok(())
    }

    /// Records the ordinary digests of images that were offered or opened by a provisional one. Call this periodically.
    pub fn learn_digests(&self) {
        for image in self.registry.images_where(|image| image.provisional_digest.is_some() && image.facts.digest.is_none()) {
            drop(self.view(image));
        }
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

    fn add_leftover(&self, image: ImageId, is_reusable: bool) {
        self.leftovers.lock().insert(image, Leftover { is_reusable, unused_since: None });
    }

    /// Returns the last branch of each machine of this node. The machine maps its layers, so removing it would free little.
    fn last_branches(&self) -> HashSet<ImageId> {
        let mut last = HashMap::new();
        for image in self.registry.images_where(|image| matches!(image.origin, Origin::Machine(_))) {
            if let Origin::Machine(parent) = image.origin {
                last.insert(parent, image.facts.id);
            }
        }
        last.into_iter().filter(|(parent, _)| self.registry.is_here(*parent)).map(|(_, image)| image).collect()
    }

    /// Returns how many of these unused images may stay, from the first on. Layers that other images keep cost nothing.
    fn count_within_budget(&self, unused: &[ImageId]) -> usize {
        if unused.len() <= 1 {
            return unused.len();
        }

        let mut kept = self.registry.image_ids(|image| !unused[1..].contains(&image.facts.id));
        let limit_bytes = self.engine.resident_bytes(&kept) + REUSABLE_BYTES_MAX;
        let mut count = 1;
        for &image in unused.iter().take(REUSABLE_IMAGES_MAX).skip(1) {
            kept.push(image);
            if self.engine.resident_bytes(&kept) > limit_bytes {
                break;
            }
            count += 1;
        }
        count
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
