//! Compares one node's files with the catalog, and returns what that node has to do.
//!
//! | the catalog | the node's file | result |
//! |---|---|---|
//! | wants a copy here | is missing | fetch it, or save it from memory |
//! | lists the file | is damaged | repair it |
//! | lists the file | is not listed as a copy | record it |
//! | lists the file | is one copy too many | trim it |
//! | lists the file | is not owned | adopt it |
//! | does not list the file | is owned | delete it |
//! | does not list the file | is not owned | report it, and leave it |
//!
//! A file is **owned** if this node has stamped it as belonging to its log. Then that log either listed it once, and has recorded
//! its removal, or never accepted it. Of any other file the log knows nothing, so its absence means nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use types::{Digest, FullName, NodeId, Tenant};
use uuid::Uuid;

use super::{Catalog, Content, File, Kind, NamedImage, Object, Placement, names};
use crate::state::{Histories, ImageKey, Life, OutputGroup, State};
use crate::timing::Timing;

/// Time for which a surplus copy stays. The node that has just come back may fail again.
pub const SURPLUS_DELAY: Duration = Duration::from_mins(10);
/// Time in which the image of a new checkpoint must get its record.
pub const RECORD_TIMEOUT: Duration = Duration::from_mins(2);
/// Time that a copier gets before a standby begins, plus the time for the transfer at `STANDBY_BYTES_PER_SECOND`.
const STANDBY_DELAY: Duration = Duration::from_mins(1);
const STANDBY_BYTES_PER_SECOND: u64 = 8 << 20;

/// The files of a node.
pub type Inventory = BTreeMap<File, StoredFile>;

/// The state of a file on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoredFile {
    /// The image's digest. `None` for outputs, and for a name whose file is corrupt.
    pub digest: Option<Digest>,
    /// Whether the file has the stamp of this node's log.
    pub is_owned: bool,
    /// Whether an operation may be about to record the file in the log.
    pub is_held: bool,
    /// Whether a read or a scrub has found that a part is lost.
    pub is_damaged: bool,
    /// Whether the image is still being pulled, or a copy of outputs has failed partway.
    pub is_incomplete: bool,
}

/// Something that a node has to do. An action can be repeated, and can be taken from a stale state.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    /// Copy an image from the step's nodes, and record the copy.
    Fetch(Content),
    /// Copy outputs of one job from their holders, and record the copies.
    FetchOutputs(Vec<OutputGroup>),
    /// Give a template that the node has cached its name in the store. If that fails, copy it from the step's nodes.
    Save(NamedImage),
    /// Fetch the lost parts of an image.
    Repair(NamedImage),
    /// Tell the cluster that the node has a copy.
    Record(Content),
    /// Delete a surplus copy, if the step's nodes confirm theirs.
    Trim(Content),
    /// Stamp a file as owned, if it still has this digest.
    Adopt(File, Option<Digest>),
    /// Carry out the [`disposals`] of an up-to-date state.
    Dispose,
    /// Remove the image of a checkpoint from the log, unless the checkpoint has a record by then.
    Expire(Tenant, Uuid),
    /// Tell the operator about a file that the cluster does not know.
    ReportUnknown(File),
    /// Tell the operator that this node cannot run a template, with the cause and the remedy.
    ReportForeignCpu(FullName, String, &'static str),
}

/// An action with its circumstances.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The action.
    pub action: Action,
    /// The other nodes that take part.
    pub nodes: Vec<NodeId>,
    /// Time for which every plan must have had the action before it is taken.
    pub delay: Duration,
}

/// Treatment of a file that the catalog does not list, with its reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disposal {
    /// Delete it: its object was removed or has expired, or was never recorded.
    Removed,
    /// Delete it: its name has passed to another image.
    Replaced,
    /// Rename it: the cluster has another template of this name.
    SetAside,
    /// Leave it, unless a user asks for its deletion: it belongs to another cluster, or to a log that this node has lost.
    Unknown,
}

/// Returns the steps for node `id`. `earlier` is from the state of the previous plan.
#[must_use]
pub fn plan(state: &State, earlier: &Histories, id: NodeId, inventory: &Inventory, timing: Timing) -> Vec<Step> {
    let catalog = Catalog::of(state);
    let mut planner = Planner { delay: restart_delay(state, timing), catalog: &catalog, id, inventory, steps: Vec::new() };
    let mut lost_outputs = BTreeMap::<File, Vec<OutputGroup>>::new();
    for object in catalog.objects() {
        match &object.content {
            Content::Outputs(group) if object.holders.contains(&id) => {
                if inventory.get(&object.content.file()).is_none_or(|stored| stored.is_incomplete)
                    && !planner.sources(&object).is_empty()
                {
                    lost_outputs.entry(object.content.file()).or_default().push(*group);
                }
            }
            Content::Outputs(group) => {
                if let Some(delay) = planner.copy_delay(&object, &catalog.placement(&object)) {
                    planner.add(Action::FetchOutputs(vec![*group]), Vec::new(), delay);
                }
            }
            Content::Template(image) | Content::Paused(image, _) | Content::Volume(image) => {
                planner.expire(&object, image, earlier);
                planner.image(&object, image);
            }
        }
    }
    lost_outputs.into_values().for_each(|groups| planner.now(Action::FetchOutputs(groups)));
    planner.files();
    planner.steps
}

/// Returns the files that the catalog does not list, except those that are held, and templates that only this node knows. Data
/// may be deleted only if `state` is at least as new as `inventory`, and includes all proposals of operations that have ended.
#[must_use]
pub fn disposals(state: &State, inventory: &Inventory) -> Vec<(File, Disposal)> {
    let listed = ListedFiles::of(state);
    inventory.iter().filter_map(|(file, stored)| Some((file.clone(), listed.disposal(file, stored)?))).collect()
}

/// Returns the files that `state` lists and that are not owned yet. The state may be of any age.
#[must_use]
pub fn adoptions<'a>(state: &State, inventory: &'a Inventory) -> Vec<(&'a File, &'a StoredFile)> {
    let listed = ListedFiles::of(state);
    inventory.iter().filter(|(file, stored)| listed.should_adopt(file, stored)).collect()
}

/// Returns the time that a template waits for another copy. A node that restarts holds no template for a moment, and gets time
/// to announce its copies.
fn restart_delay(state: &State, timing: Timing) -> Duration {
    let nodes = || state.nodes.values();
    let has_restarted = nodes().any(|node| node.incarnation > 1 && state.time - node.registered < timing.lost_after());
    if has_restarted && !nodes().any(|node| node.is_draining) { timing.lost_after() } else { Duration::ZERO }
}

/// Returns the objects that other nodes are copying from a stopping node, and that would be unavailable without it.
#[must_use]
pub fn awaited_copies(state: &State, id: NodeId) -> Vec<Object> {
    let catalog = Catalog::of(state);
    let mut objects = catalog.objects();
    objects.retain(|object| {
        object.holders.contains(&id)
            && catalog.is_on_stopping_nodes(object)
            && is_recorded_when_copied(state, object)
            && !catalog.placement(object).copiers.is_empty()
    });
    objects
}

/// Returns whether an image still lacks a copy that some node is able to make.
#[must_use]
pub fn awaits_copies(state: &State, key: &ImageKey) -> bool {
    let catalog = Catalog::of(state);
    catalog.object_with(key).is_some_and(|object| {
        catalog.sources(&object).len() < catalog.wanted_copies(&object)
            && is_recorded_when_copied(state, &object)
            && !catalog.placement(&object).copiers.is_empty()
    })
}

/// Returns whether a checkpoint was made after the last restart of any node, so that none has a copy to announce.
fn is_new_checkpoint(state: &State, image: &NamedImage) -> bool {
    let checkpoint = names::checkpoint_id(&image.name.name).and_then(|id| state.histories.checkpoints.get(&id));
    checkpoint.is_some_and(|checkpoint| state.nodes.values().all(|node| node.registered <= checkpoint.at))
}

/// Further copies of an image that reserves memory are not announced, so nobody can tell whether they exist.
fn is_recorded_when_copied(state: &State, object: &Object) -> bool {
    !matches!(&object.content, Content::Template(image) if !state.images[&image.key()].facts.is_stored())
}

struct Planner<'a> {
    catalog: &'a Catalog<'a>,
    id: NodeId,
    inventory: &'a Inventory,
    /// See [`restart_delay`].
    delay: Duration,
    steps: Vec<Step>,
}

impl Planner<'_> {
    fn add(&mut self, action: Action, nodes: Vec<NodeId>, delay: Duration) {
        self.steps.push(Step { action, nodes, delay });
    }

    fn now(&mut self, action: Action) {
        self.add(action, Vec::new(), Duration::ZERO);
    }

    fn sources(&self, object: &Object) -> Vec<NodeId> {
        self.catalog.sources(object).into_iter().filter(|node| *node != self.id).collect()
    }

    fn image(&mut self, object: &Object, image: &NamedImage) {
        let state = self.catalog.state;
        // The node that is pausing or resuming a machine looks after its copies.
        if matches!(&object.content, Content::Paused(_, machine) if state.taker(&state.paused[machine]).is_some()) {
            return;
        }
        let placement = self.catalog.placement(object);
        match self.inventory.get(&object.content.file()).filter(|stored| stored.digest.is_some()) {
            None => self.missing(object, image, &placement),
            // The other image has to give up the name first.
            Some(stored) if stored.digest != Some(image.digest) => {}
            Some(stored) if stored.is_damaged => {
                if !stored.is_incomplete && self.catalog.repair_sources(&image.key()).iter().any(|node| *node != self.id) {
                    self.now(Action::Repair(image.clone()));
                }
            }
            Some(stored) => self.intact(object, image, placement, stored.is_incomplete),
        }
    }

    fn missing(&mut self, object: &Object, image: &NamedImage, placement: &Placement) {
        let delay = match object.content {
            Content::Template(_) if self.catalog.must_save(object, &placement.keepers, self.id) => {
                return self.add(Action::Save(image.clone()), self.sources(object), self.delay);
            }
            Content::Template(_)
                if self.catalog.is_on_stopping_nodes(object) || is_new_checkpoint(self.catalog.state, image) =>
            {
                self.copy_delay(object, placement)
            }
            Content::Template(_) => self.copy_delay(object, placement).map(|delay| delay + self.delay),
            _ if object.holders.contains(&self.id) => Some(Duration::ZERO),
            _ => self.copy_delay(object, placement),
        };
        let sources = self.sources(object);
        if let Some(delay) = delay.filter(|_| !sources.is_empty()) {
            self.add(Action::Fetch(object.content.clone()), sources, delay);
        }
    }

    /// Returns the time after which this node copies an object, if it is a copier or a standby.
    fn copy_delay(&self, object: &Object, placement: &Placement) -> Option<Duration> {
        if placement.copiers.contains(&self.id) {
            return Some(Duration::ZERO);
        }
        let rank = placement
            .standbys
            .iter()
            .position(|node| *node == self.id)
            .filter(|_| is_recorded_when_copied(self.catalog.state, object))?;
        let each = STANDBY_DELAY + Duration::from_secs(object.bytes.unwrap_or(0) / STANDBY_BYTES_PER_SECOND);
        Some(each * u32::try_from(rank + 1).ok()?)
    }

    fn intact(&mut self, object: &Object, image: &NamedImage, placement: Placement, is_incomplete: bool) {
        let (catalog, id) = (self.catalog, self.id);
        let is_recorded = match &object.content {
            // After a repair, the record has the node's old ID.
            Content::Paused(_, machine) => catalog.state.paused[machine].copies.contains(&id),
            _ => object.holders.contains(&id),
        };
        let keepers = placement.keepers;
        let is_surplus = || {
            keepers.len() == catalog.wanted_copies(object)
                && keepers
                    .iter()
                    .all(|keeper| *keeper != id && catalog.is_up(*keeper) && !catalog.state.nodes[keeper].is_stopping())
                && catalog.node(id).is_some_and(|node| !node.is_draining)
        };
        match &object.content {
            Content::Template(_) if !is_recorded => self.announce(object, image),
            content if !is_recorded => self.now(Action::Record(content.clone())),
            _ if is_incomplete || !is_recorded_when_copied(catalog.state, object) => {}
            content if is_surplus() => self.add(Action::Trim(content.clone()), keepers, SURPLUS_DELAY),
            _ => {}
        }
    }

    /// Makes this node a holder of a template in its store, if it should be one.
    fn announce(&mut self, object: &Object, named: &NamedImage) {
        let image = &self.catalog.state.images[&named.key()];
        let Some(node) = self.catalog.node(self.id) else { return };
        let is_only_copy = object.holders.is_empty();
        let is_wanted = match image.facts.is_stored() {
            // A draining node offers only what no other node has, so that it can be copied.
            true => is_only_copy || !node.is_draining,
            // Each holder of this image reserves memory for it.
            false => is_only_copy && node.is_open(),
        };
        if is_wanted && image.holders.get(&self.id).is_none_or(|holder| holder.is_kept()) {
            self.now(match node.facts.check_runs(&image.facts.profile) {
                Ok(()) => Action::Record(object.content.clone()),
                Err(error) => Action::ReportForeignCpu(named.name.clone(), error.to_string(), error.remedy()),
            });
        }
    }

    /// Has the first node that is up remove the image of a checkpoint without a record.
    fn expire(&mut self, object: &Object, image: &NamedImage, earlier: &Histories) {
        let first = || self.catalog.state.nodes.iter().find(|(_, node)| node.life == Life::Up).map(|(id, _)| *id);
        if object.references.is_empty()
            && first() == Some(self.id)
            && let Some(id) = names::checkpoint_id(&image.name.name)
        {
            let delay = if earlier.checkpoints.contains_key(&id) { Duration::ZERO } else { RECORD_TIMEOUT };
            self.add(Action::Expire(object.tenant.clone(), id), Vec::new(), delay);
        }
    }

    fn files(&mut self) {
        let (listed, mut has_disposals) = (ListedFiles::of(self.catalog.state), false);
        for (file, stored) in self.inventory {
            match listed.disposal(file, stored) {
                Some(Disposal::Unknown) => self.now(Action::ReportUnknown(file.clone())),
                Some(Disposal::Removed | Disposal::Replaced | Disposal::SetAside) => has_disposals = true,
                None if listed.should_adopt(file, stored) => self.now(Action::Adopt(file.clone(), stored.digest)),
                None => {}
            }
        }
        if has_disposals {
            self.now(Action::Dispose);
        }
    }
}

/// The files that a state lists. A node keeps them even if it is not listed among the holders: its copy may be the last one.
struct ListedFiles<'a> {
    state: &'a State,
    of_volumes: BTreeSet<FullName>,
}

impl<'a> ListedFiles<'a> {
    fn of(state: &'a State) -> Self {
        let volumes = state.volumes.named.iter();
        let writers = volumes.filter_map(|((tenant, _), of)| Some(names::volume_writer(tenant, of.id, of.writer?.machine)));
        let displaced =
            state.volumes.displaced.iter().map(|of| names::volume_writer(&of.version.tenant, of.volume, of.machine));
        let versions = state.volumes.versions.keys().map(names::volume_version);
        Self { state, of_volumes: versions.chain(writers).chain(displaced).collect() }
    }

    fn template(&self, name: &FullName) -> Option<Digest> {
        self.state.templates.get(&(name.tenant.clone(), name.name.clone())).copied()
    }

    fn contains(&self, file: &File, stored: &StoredFile) -> bool {
        match file {
            File::Outputs(job) => self.state.jobs.contains_key(job),
            File::Image(name) => {
                let paused = names::paused_machine(&name.name).and_then(|id| Some((id, self.state.paused.get(&id)?)));
                paused.is_some_and(|(id, paused)| names::paused(id, &paused.image) == *name)
                    || self.of_volumes.contains(name)
                    || self.template(name).is_some_and(|listed| stored.digest.is_none_or(|digest| digest == listed))
            }
        }
    }

    fn should_adopt(&self, file: &File, stored: &StoredFile) -> bool {
        !stored.is_owned && !is_corrupt(file, stored) && self.contains(file, stored)
    }

    fn disposal(&self, file: &File, stored: &StoredFile) -> Option<Disposal> {
        if stored.is_held || self.contains(file, stored) {
            return None;
        }
        match file {
            File::Image(name) if self.template(name).is_some() => {
                let mut names =
                    stored.digest.into_iter().flat_map(|digest| self.state.templates.names_of(&name.tenant, digest));
                let is_cached = names.any(|other| Kind::of(other) == Kind::Cache);
                // Two nodes may have published a user's name at once, so its loss does not mean that anybody has removed the image.
                let is_obsolete = is_cached || stored.is_owned && file.kind() != Kind::Template;
                Some(if is_obsolete { Disposal::Replaced } else { Disposal::SetAside })
            }
            _ if stored.is_owned => Some(Disposal::Removed),
            _ if !file.kind().needs_record() => None,
            // Such a name points at no data.
            _ if is_corrupt(file, stored) => Some(Disposal::Removed),
            _ => Some(Disposal::Unknown),
        }
    }
}

fn is_corrupt(file: &File, stored: &StoredFile) -> bool {
    matches!(file, File::Image(_)) && stored.digest.is_none()
}
