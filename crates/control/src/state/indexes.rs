//! The indexes of the state, with which a log entry, a placement and a pass of the leader need not visit all images and jobs.

use std::collections::BTreeSet;
use std::ops::Bound;

use types::{Digest, Name, NodeId, Tenant};

use super::table::{Indexes, Set, Table};
use super::{Image, ImageKey, Job, JobId, Remembered};
use crate::clock::Tick;
use crate::command::Key;

/// Maximum number of candidates in a search for related images, for each half of the sketch.
const SIMILAR_MAX: usize = 32;

/// Images by their keys.
pub type Images = Table<ImageKey, Image, ImageIndexes>;
/// Digests of images by the names of templates.
pub type Templates = Table<(Tenant, Name), Digest, TemplateIndexes>;
/// Jobs by their IDs.
pub type Jobs = Table<JobId, Job, JobIndexes>;
/// Cached responses by idempotency key.
pub type Keys = Table<Key, Remembered, KeyIndexes>;

/// Indexes of [`Images`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ImageIndexes {
    by_holder: Table<NodeId, Set<ImageKey>>,
    /// The memory that images reserve on each node.
    pub(crate) reserved_bytes: Table<NodeId, u128>,
    by_sketch_half: Table<(Tenant, u64), Set<Digest>>,
    /// The images that are unneeded, or that some node is fetching or releasing.
    in_transition: Set<ImageKey>,
    /// The images that have changed during this log entry.
    pub(crate) changed: Vec<ImageKey>,
}

/// Indexes of [`Templates`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TemplateIndexes {
    /// The names of each image. `None` only begins a range.
    names: Set<(ImageKey, Option<Name>)>,
    /// The images that have gained or lost a name during this log entry.
    pub(crate) changed: Vec<ImageKey>,
}

/// The images that unfinished jobs refer to.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct References {
    pub(crate) counts: Table<ImageKey, u128>,
    /// Those that have gained or lost a reference during this log entry.
    pub(crate) changed: Vec<ImageKey>,
}

/// Indexes of [`Jobs`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct JobIndexes {
    running: Set<JobId>,
    pub(crate) images: References,
    pub(crate) deadlines: Set<(Tick, JobId)>,
    pub(crate) ended: Set<(Tick, JobId)>,
    /// The jobs whose last task has finished during this log entry.
    pub(crate) finishing: Set<JobId>,
    /// Whether a job was removed during this log entry.
    pub(crate) has_removal: bool,
}

/// Indexes of [`Keys`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct KeyIndexes {
    pub(crate) by_time: Set<(Tick, Key)>,
}

impl Images {
    /// Returns the images that a node holds.
    pub fn held_by(&self, node: NodeId) -> impl Iterator<Item = (&ImageKey, &Image)> {
        self.indexes.by_holder.get(&node).into_iter().flat_map(Set::keys).map(|key| (key, &self[key]))
    }

    /// Returns each image that a node holds once, beginning with the one after `last`.
    pub fn held_in_turn<'a>(&'a self, node: NodeId, last: Option<&ImageKey>) -> impl Iterator<Item = &'a ImageKey> + use<'a> {
        let start = last.cloned().map_or(Bound::Unbounded, Bound::Excluded);
        let held = self
            .indexes
            .by_holder
            .get(&node)
            .map(|held| held.range((start, Bound::Unbounded)).map(|(key, ())| key).chain(held.keys()).take(held.len()));
        held.into_iter().flatten()
    }

    /// Returns the number of images that a node holds.
    #[must_use]
    pub fn count_held_by(&self, node: NodeId) -> usize {
        self.indexes.by_holder.get(&node).map_or(0, Set::len)
    }

    /// Returns the memory that images reserve on all nodes together.
    #[must_use]
    pub fn reserved_bytes(&self) -> u64 {
        self.indexes.reserved_bytes.values().sum::<u128>().try_into().unwrap_or(u64::MAX)
    }

    /// Returns the images that are unneeded, or that some node is fetching or releasing.
    pub(crate) fn in_transition(&self) -> impl Iterator<Item = (&ImageKey, &Image)> {
        self.indexes.in_transition.keys().map(|key| (key, &self[key]))
    }

    /// Returns nodes with a whole image of the same tenant that probably shares most of its extents with this one.
    pub(crate) fn holders_of_related(&self, key: &ImageKey) -> BTreeSet<NodeId> {
        let Some(sketch) = self.get(key).and_then(|image| image.facts.sketch()) else { return BTreeSet::new() };
        let halves =
            sketch.halves().into_iter().filter_map(|half| self.indexes.by_sketch_half.get(&(key.tenant.clone(), half)));
        let similar = halves.flat_map(|digests| digests.keys().take(SIMILAR_MAX));
        let images = similar.map(|digest| &self[&ImageKey { tenant: key.tenant.clone(), digest: *digest }]);
        let related = images.filter(|image| image.facts.sketch().is_some_and(|other| sketch.is_related_to(other)));
        related.flat_map(Image::settled).collect()
    }
}

impl Jobs {
    /// Returns the unfinished jobs.
    pub fn running(&self) -> impl Iterator<Item = (&JobId, &Job)> {
        self.indexes.running.keys().map(|id| (id, &self[id]))
    }

    /// Changes the unfinished jobs that `is_affected` accepts.
    pub(crate) fn change_running(&mut self, is_affected: impl Fn(&Job) -> bool, change: impl Fn(&mut Job)) {
        let ids: Vec<JobId> = self.running().filter(|(_, job)| is_affected(job)).map(|(id, _)| *id).collect();
        ids.iter().for_each(|id| _ = self.change(id, &change));
    }
}

/// Adds a key to a group or removes it. An empty group has no entry.
fn set_in<G: Ord + Clone, K: Ord + Clone>(groups: &mut Table<G, Set<K>>, group: G, key: K, is_member: bool) {
    let mut members = groups.get(&group).cloned().unwrap_or_default();
    members.set(key, is_member);
    if members.is_empty() { _ = groups.remove(&group) } else { groups.insert(group, members) }
}

impl Indexes<ImageKey, Image> for ImageIndexes {
    fn update(&mut self, key: &ImageKey, old: Option<&Image>, new: Option<&Image>) {
        for (image, other, is_new) in [(old, new, false), (new, old, true)] {
            let Some(image) = image else { continue };
            let other = other.filter(|other| other.facts == image.facts);
            for node in image.holders.keys().filter(|node| other.is_none_or(|other| !other.holders.contains_key(node))) {
                set_in(&mut self.by_holder, *node, key.clone(), is_new);
                let (less, more) = if is_new { (0, image.facts.data_bytes) } else { (image.facts.data_bytes, 0) };
                self.reserved_bytes.adjust(*node, less, more);
            }
            for half in image.facts.sketch().filter(|_| other.is_none()).into_iter().flat_map(|sketch| sketch.halves()) {
                set_in(&mut self.by_sketch_half, (key.tenant.clone(), half), key.digest, is_new);
            }
        }
        let is_in_transition = |image: &Image| image.unneeded.is_some() || image.settled().count() < image.holders.len();
        self.in_transition.set(key.clone(), new.is_some_and(is_in_transition));
        self.changed.push(key.clone());
    }

    fn loaded(&mut self) {
        self.changed = Vec::new();
    }
}

impl References {
    fn replace(&mut self, old: Option<ImageKey>, new: Option<ImageKey>) {
        if old != new {
            old.iter().for_each(|key| self.counts.adjust(key.clone(), 1, 0));
            new.iter().for_each(|key| self.counts.adjust(key.clone(), 0, 1));
            self.changed.extend(old.into_iter().chain(new));
        }
    }
}

impl Templates {
    /// Returns the names of a tenant's image, in order.
    pub fn names_of<'a>(&'a self, tenant: &Tenant, digest: Digest) -> impl Iterator<Item = &'a Name> + use<'a> {
        let key = ImageKey { tenant: tenant.clone(), digest };
        let from = self.indexes.names.range((key.clone(), None)..);
        from.map_while(move |((image, name), ())| name.as_ref().filter(|_| *image == key))
    }
}

impl Indexes<(Tenant, Name), Digest> for TemplateIndexes {
    fn update(&mut self, (tenant, name): &(Tenant, Name), old: Option<&Digest>, new: Option<&Digest>) {
        if old != new {
            let key = |digest: &Digest| ImageKey { tenant: tenant.clone(), digest: *digest };
            let entry = |digest: &Digest| (key(digest), Some(name.clone()));
            self.names.replace(old.map(entry), new.map(entry));
            self.changed.extend(old.into_iter().chain(new).map(key));
        }
    }

    fn loaded(&mut self) {
        self.changed = Vec::new();
    }
}

impl Indexes<JobId, Job> for JobIndexes {
    fn update(&mut self, id: &JobId, old: Option<&Job>, new: Option<&Job>) {
        let ended = |job: &Job| Some((job.ended?, *id));
        self.ended.replace(old.and_then(ended), new.and_then(ended));
        self.has_removal |= new.is_none();
        let [old, new] = [old, new].map(|job| job.filter(|job| job.ended.is_none()));
        let (deadline, image) = (|job: &Job| Some((job.deadline?, *id)), |job: &Job| job.spec.image.clone());
        self.deadlines.replace(old.and_then(deadline), new.and_then(deadline));
        self.images.replace(old.map(image), new.map(image));
        self.running.set(*id, new.is_some());
        self.finishing.set(*id, new.is_some_and(|job| job.tasks.are_done()));
    }

    fn loaded(&mut self) {
        self.images.changed = Vec::new();
    }
}

impl Indexes<Key, Remembered> for KeyIndexes {
    fn update(&mut self, key: &Key, old: Option<&Remembered>, new: Option<&Remembered>) {
        self.by_time.replace(old.map(|of| (of.at, *key)), new.map(|of| (of.at, *key)));
    }
}
