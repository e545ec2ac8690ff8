//! Decides how long the images of branches and checkpoints stay in memory (decision 102).
//!
//! A branch to another node belongs to a [`Series`] on both nodes. When its image is removed, the engine *retains* the memory:
//! the reader maps what is equal in the next branch, and the source sends only the pages that differ.
//!
//! An image becomes a [`Leftover`] once the operation that created or opened it has succeeded, and stops being one when it is
//! forked again. Leftovers are freed soon after their last user. Other images wait for [`Images::free_unused`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::SocketAddr;
use std::time::Instant;

use api::NodeAddress;
use api::wire::{EventKind, History, Inheritance};
use control::catalog::Kind;
use control::state::ImageKey;
use types::{FullName, ImageId, MachineId, NodeId};

use super::fork::{ForkFrom, ForkSpec};
use super::images::Images;
use crate::engine::Unshared;
use crate::error::NodeError;
use crate::registry::{Image, Origin, Series};

/// Memory in bytes that unused leftovers may add, however little the other images take.
const BUDGET_BYTES_MIN: u64 = 16 << 20;
/// Unused leftovers may add one byte for this many of the other images.
const BUDGET_DIVISOR: u64 = 8;
/// Maximum number of unused leftovers that stay in memory.
const BUDGET_IMAGES_MAX: usize = 16;
/// Memory in bytes from which a branch is retained although its parent has moved.
const MOVED_PARENT_BYTES_MIN: u64 = 128 << 20;

/// An image that has served the operation for which it was created or opened.
#[derive(Clone, Copy, Debug)]
pub(super) struct Leftover {
    origin: LeftBy,
    unused_since: Option<Instant>,
}

/// The operation that has left an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeftBy {
    /// Its caller was told of the image, and may fork it again. It stays within the budget.
    Branch,
    /// A checkpoint, move, resume or rollback. An image that is still needed stays open within the budget.
    Transition,
    /// A fork of a checkpoint, which more may follow. The image stays while it is needed.
    CheckpointFork,
}

impl Images {
    /// Records that a fork has started children of an image on this node.
    pub(super) fn record_fork(&self, image: &Image, spec: &ForkSpec) {
        let id = image.facts.id;
        let inheritance = spec.settings.inheritance.as_deref();
        if spec.settings.was.is_some() || spec.settings.is_replacement {
            self.add_leftover(id, LeftBy::Transition);
            return;
        }

        match (&spec.from, inheritance) {
            (_, Some(inheritance)) if is_checkpoint(inheritance) => self.add_leftover(id, LeftBy::CheckpointFork),
            (ForkFrom::Machine(_) | ForkFrom::Patch(_), _) => self.add_leftover(id, LeftBy::Branch),
            (ForkFrom::Remote { holders, .. }, Some(Inheritance { parent, state, .. })) => {
                self.add_leftover(id, LeftBy::Branch);
                self.registry.add_branch(Series { parent: *parent, reader: None }, *state, id);
                self.sources.lock().insert(*parent, holders.iter().filter_map(NodeAddress::literal).collect());
            }
            _ => {}
        }
    }

    /// Records that all children of a branch have been started on this node.
    pub(super) fn record_branch(&self, image: ImageId) {
        self.add_leftover(image, LeftBy::Branch);
    }

    /// Records that an image has been saved under a name.
    pub(super) fn record_saved(&self, image: ImageId, name: &FullName) {
        if Kind::of(&name.name) == Kind::Checkpoint {
            self.add_leftover(image, LeftBy::Transition);
        }
    }

    /// Records that another node has started children of a new branch of `parent`.
    pub(super) fn record_sent(&self, image: ImageId, parent: MachineId, reader: NodeId) {
        self.add_leftover(image, LeftBy::Branch);
        self.registry.add_branch(Series { parent, reader: Some(reader) }, *image.as_uuid(), image);
    }

    /// Frees the leftovers that have no user, except for the last few. Those that have a name, or for which `is_needed` returns true,
    /// are only closed. Call this periodically.
    ///
    /// # Errors
    /// [`NodeError`] for the first image that cannot be removed.
    pub fn free_leftovers(&self, now: Instant, is_needed: impl Fn(&ImageKey) -> bool) -> Result<(), NodeError> {
        let ids: HashSet<ImageId> = self.leftovers.lock().keys().copied().collect();
        let in_series = self.registry.branches();
        let mut due = Vec::new();
        let mut budgeted = Vec::new();
        let mut needed = HashSet::new();

        for image in self.registry.images_where(|image| ids.contains(&image.facts.id)) {
            let id = image.facts.id;
            let key = image.facts.digest.map(|digest| ImageKey { tenant: image.facts.tenant.clone(), digest });
            if image.name.is_some() || key.is_some_and(|key| is_needed(&key)) {
                needed.insert(id);
            }

            // An image that a user has saved is a template now. The last branch of a series is no base once it is closed.
            let is_template = image.name.as_ref().is_some_and(|name| !is_transient(name));
            let stays = is_template || self.engine.is_in_use(id) || (needed.contains(&id) && in_series.contains(&id));

            let mut leftovers = self.leftovers.lock();
            let Some(leftover) = leftovers.get_mut(&id) else { continue };
            match (leftover.origin, needed.contains(&id)) {
                _ if stays => leftover.unused_since = None,
                (LeftBy::CheckpointFork, true) => leftover.unused_since = None,
                (LeftBy::Branch, _) | (LeftBy::Transition, true) => {
                    budgeted.push((*leftover.unused_since.get_or_insert(now), id));
                }
                (LeftBy::Transition | LeftBy::CheckpointFork, false) => due.push(id),
            }
        }

        let last_images = self.last_images();
        budgeted.retain(|(_, id)| !last_images.contains(id));
        budgeted.sort_unstable_by_key(|entry| Reverse(*entry));
        let budgeted: Vec<ImageId> = budgeted.into_iter().map(|(_, id)| id).collect();

        // A closed image can still be forked, but a removed branch cannot. So the last one stays, whatever its size.
        let last_branch = budgeted.iter().copied().find(|id| !needed.contains(id));
        due.extend(self.beyond_budget(&budgeted, last_branch));

        // Closing an image may take long, after which another may have become needed. So the removals come first.
        due.sort_by_key(|id| needed.contains(id));
        for id in due {
            // A fork may have chosen the image meanwhile.
            if self.leftovers.lock().remove(&id).is_none() {
                continue;
            }

            if needed.contains(&id) {
                self.engine.close(id);
            } else {
                self.forget_image(id)?;
            }
            tracing::debug!(image = %id, "freed a leftover image");
        }
        Ok(())
    }

    /// Records the ordinary digests of images that were offered or opened by a provisional one. Call this periodically.
    pub fn learn_digests(&self) {
        for image in self.registry.images_where(|image| image.provisional_digest.is_some() && image.facts.digest.is_none()) {
            drop(self.view(image));
        }
    }

    /// Returns the open images that share no memory with their ancestors, if one of them is new since the last call.
    #[must_use]
    pub fn take_unshared(&self) -> Vec<Unshared> {
        self.engine.take_unshared()
    }

    /// Starts reading all RAM of an image in the background. Returns `false` if this node does not have the image.
    ///
    /// # Errors
    /// [`NodeError`] if the image cannot be opened, or memory is short.
    pub fn fill(&self, key: &ImageKey) -> Result<bool, NodeError> {
        let Some(image) = self.best_copy(&key.tenant, key.digest) else { return Ok(false) };
        self.engine.fill(image.facts.id)?;
        Ok(true)
    }

    /// Returns the nodes that probably have an earlier branch of a machine of this node.
    #[must_use]
    pub fn readers_of(&self, parent: MachineId) -> Vec<NodeId> {
        let all = self.registry.series().into_iter();
        all.filter(|(series, _)| series.parent == parent).filter_map(|(series, _)| series.reader).collect()
    }

    /// Returns the machines of other nodes for which this node keeps an unused branch, each with the addresses that it was read from.
    #[must_use]
    pub fn remote_parents(&self) -> BTreeMap<MachineId, Vec<SocketAddr>> {
        let read = self.registry.series().into_iter().filter(|(series, _)| series.reader.is_none());
        let unused = read.filter(|(_, branches)| branches.iter().any(|image| !self.engine.is_in_use(*image)));
        let parents = unused.map(|(series, _)| series.parent);
        parents.map(|parent| (parent, self.sources.lock().get(&parent).cloned().unwrap_or_default())).collect()
    }

    /// Frees the branches that are retained for a machine of another node.
    pub fn end_series(&self, parent: MachineId) {
        self.registry.remove_branches(Series { parent, reader: None }, |_| true);
        self.engine.release_retained(&self.registry.branches());
    }

    /// Frees the branches that are retained for a machine that has left the node which sent them, unless they are large. Its new node
    /// does not know of them, so they only save traffic, and cannot be mapped.
    pub fn end_small_series(&self, parent: MachineId) {
        let branches = self.registry.branches_of(Series { parent, reader: None });
        let others = self.registry.image_ids(|image| !branches.contains(&image.facts.id));
        let added_bytes =
            self.engine.resident_bytes(&[&others[..], &branches].concat()).saturating_sub(self.engine.resident_bytes(&others));
        if added_bytes < MOVED_PARENT_BYTES_MIN {
            self.end_series(parent);
        }
    }

    /// Frees the retained branches that a newer one has replaced, or whose parent has left this node. Call this periodically.
    pub fn trim_series(&self) {
        for (series, branches) in self.registry.series() {
            let has_ended = series.reader.is_some() && !self.registry.is_here(series.parent);
            let wanted = if has_ended { Vec::new() } else { self.wanted_branches(series, &branches) };
            // A branch may have been added meanwhile.
            self.registry.remove_branches(series, |image| branches.contains(&image) && !wanted.contains(&image));
        }

        self.sources.lock().retain(|parent, _| !self.registry.branches_of(Series { parent: *parent, reader: None }).is_empty());
        self.engine.release_retained(&self.registry.branches());
    }

    fn add_leftover(&self, image: ImageId, origin: LeftBy) {
        self.leftovers.lock().insert(image, Leftover { origin, unused_since: None });
    }

    /// Returns the last layered image of each machine of this node. The machine maps its layers, so removing it would free little.
    fn last_images(&self) -> HashSet<ImageId> {
        let mut last = HashMap::new();
        for image in self.registry.images_where(|image| matches!(image.origin, Origin::Machine(_)) && !image.facts.is_patch) {
            if let Origin::Machine(parent) = image.origin {
                last.insert(parent, image.facts.id);
            }
        }

        // IDs grow with time. A machine that has been resumed, has moved here or has been replaced does not map its earlier images.
        let is_mapped = |(parent, image): &(MachineId, ImageId)| {
            let is_earlier = self
                .registry
                .running_machine(*parent)
                .is_ok_and(|machine| *image < machine.image || is_replaced_since(&machine.history, *image));
            self.registry.is_here(*parent) && !is_earlier
        };
        last.into_iter().filter(is_mapped).map(|(_, image)| image).collect()
    }

    /// Returns those of the unused images that do not fit into the budget. Earlier ones are preferred, and `exempt` stays whatever its
    /// size. Layers that other images keep cost nothing.
    fn beyond_budget(&self, unused: &[ImageId], exempt: Option<ImageId>) -> Vec<ImageId> {
        let mut candidates = unused.iter().copied().filter(|image| Some(*image) != exempt).peekable();
        if candidates.peek().is_none() {
            return Vec::new();
        }

        let mut kept = self.registry.image_ids(|image| !unused.contains(&image.facts.id));
        let other_bytes = self.engine.resident_bytes(&kept);
        kept.extend(exempt);
        let limit_bytes = other_bytes + BUDGET_BYTES_MIN.max(other_bytes / BUDGET_DIVISOR);
        let limit_bytes = limit_bytes.max(self.engine.resident_bytes(&kept));

        let mut excess = Vec::new();
        for image in candidates.by_ref().take(BUDGET_IMAGES_MAX - usize::from(exempt.is_some())) {
            kept.push(image);
            if self.engine.resident_bytes(&kept) > limit_bytes {
                excess.extend(kept.pop());
            }
        }
        excess.extend(candidates);
        excess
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

/// Returns whether a name is that of a checkpoint, the state of a branch, or a paused machine.
fn is_transient(name: &FullName) -> bool {
    matches!(Kind::of(&name.name), Kind::Checkpoint | Kind::Paused)
}

/// Returns whether another machine has taken over the ID of the one with this history since an image was made.
fn is_replaced_since(history: &History, image: ImageId) -> bool {
    let last = history.events.iter().rfind(|event| matches!(event.kind, EventKind::Adopt | EventKind::Rollback));
    last.is_some_and(|event| event.id > *image.as_uuid())
}
