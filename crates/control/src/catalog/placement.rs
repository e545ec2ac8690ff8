//! Decides which nodes keep an object on disk. Every node computes the same answer from the state and acts on its own part, so
//! nobody has to order a copy.
//!
//! Holders of a template other than its keepers only cache the image: it has no name in their stores.

use std::collections::BTreeSet;

use types::{Digest, Guard, MachineId, NodeId};

use super::{COPIES, Catalog, Content, NamedImage, Object};
use crate::place::ZONE;
use crate::state::{Image, ImageKey, Job, Life, Node, Task};

/// Number of nodes that make a copy if the chosen ones do not.
const STANDBYS_MAX: usize = 2;
/// Free space in bytes that a node should have for a copy of a volume, however little that has grown, or of outputs.
const FREE_BYTES_MIN: u64 = 64 << 20;
/// Free space in bytes that a node should have for a machine.
const MACHINE_FREE_BYTES_MIN: u64 = 1 << 30;

/// The nodes that should have an object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placement {
    /// The holders whose copies count, over as many zones as possible. None is lost or draining.
    pub keepers: Vec<NodeId>,
    /// The nodes that must fetch the object, because it has too few copies or they are in too few zones.
    pub copiers: Vec<NodeId>,
    /// The nodes that fetch it, one after the other, if the copiers take too long.
    pub standbys: Vec<NodeId>,
}

/// Nodes that could store a copy, each list in order of preference.
#[derive(Default)]
struct Candidates {
    suitable: Vec<NodeId>,
    /// Nodes that seem too full, or that may be unable to run the image. They never get a copy only because of their zone.
    last_resort: Vec<NodeId>,
}

impl Catalog<'_> {
    /// Returns the number of copies that an object should have.
    #[must_use]
    pub fn wanted_copies(&self, object: &Object) -> usize {
        match object.content {
            Content::Template(_) => self.template_copies,
            Content::Outputs(_) if !Guard::Copies.stands() => 1,
            Content::Paused(..) | Content::Volume(_) | Content::Outputs(_) => COPIES,
        }
    }

    /// Chooses the nodes that keep an object, and those that copy it.
    #[must_use]
    pub fn placement(&self, object: &Object) -> Placement {
        let wanted = self.wanted_copies(object);
        let staying = self.staying(object);
        let keepers = self.spread(Vec::new(), &staying, wanted);
        let is_full = keepers.len() == wanted;
        let is_covered = |zone: Option<&String>| keepers.iter().any(|keeper| self.zone(*keeper) == zone);
        let is_spread = || {
            let zones: BTreeSet<_> = keepers.iter().map(|keeper| self.zone(*keeper)).collect();
            zones.len() == wanted || self.zones.iter().all(|zone| zones.contains(zone))
        };
        if is_full && is_spread() || self.sources(object).is_empty() {
            return Placement { keepers, ..Placement::default() };
        }
        let Candidates { suitable, last_resort } = self.candidates(object, staying.is_empty());
        let chosen = self.spread(Vec::new(), &[&staying[..], &suitable[..]].concat(), wanted);
        let chosen = self.spread(chosen, &last_resort, wanted);
        let copiers: Vec<NodeId> = chosen.into_iter().filter(|node| !staying.contains(node)).collect();
        let others = suitable.iter().chain(last_resort.iter().filter(|_| !is_full));
        let helps = |node: &NodeId| !(copiers.is_empty() || copiers.contains(node) || is_full && is_covered(self.zone(*node)));
        let standbys = others.copied().filter(helps).take(STANDBYS_MAX).collect();
        Placement { keepers, copiers, standbys }
    }

    /// Returns the holders that are up, and from which a node can copy an object.
    #[must_use]
    pub fn sources(&self, object: &Object) -> Vec<NodeId> {
        object.holders.iter().copied().filter(|id| self.is_up(*id)).collect()
    }

    /// Returns the nodes that are up and may have all of an image, from which its lost blobs are repaired.
    #[must_use]
    pub fn repair_sources(&self, key: &ImageKey) -> Vec<NodeId> {
        let image = self.state.images.get(key);
        let mut nodes: Vec<NodeId> = image.into_iter().flat_map(Image::settled).collect();
        match self.object_with(key) {
            // Further copies of an image that reserves memory are not announced.
            Some(object) if image.is_some_and(|image| !image.facts.is_stored()) => {
                nodes.extend(self.placement(&object).copiers)
            }
            Some(object) if image.is_none() => nodes.extend(object.holders),
            _ => {}
        }
        nodes.retain(|node| self.is_up(*node));
        nodes
    }

    /// Returns whether node `id` may read an image in order to make or repair a copy.
    #[must_use]
    pub fn may_copy(&self, key: &ImageKey, id: NodeId) -> bool {
        let Some((node, object)) = self.node(id).zip(self.object_with(key)) else { return false };
        // Any member may mount a volume, and any voter may make a backup.
        if matches!(object.content, Content::Volume(_))
            || node.role == crate::state::Role::Voter
            || object.holders.contains(&id)
        {
            return true;
        }
        let Placement { keepers, copiers, standbys } = self.placement(&object);
        match object.content {
            // The choice of copiers can change during a long transfer.
            Content::Template(_) => keepers.len() < self.template_copies || !copiers.is_empty(),
            _ => copiers.contains(&id) || standbys.contains(&id),
        }
    }

    /// Returns whether node `id`, which holds a template, must give it a name in its store.
    #[must_use]
    pub fn must_save(&self, object: &Object, keepers: &[NodeId], id: NodeId) -> bool {
        let is_available = |node: &&NodeId| self.node(**node).is_some_and(|of| of.life == Life::Up && !of.is_draining);
        let first = object.holders.iter().find(is_available);
        // A node that has left may have had the only copy on disk.
        self.template_copies > 1 && keepers.contains(&id) || self.has_left && first == Some(&id)
    }

    /// Returns whether node `id` may drop its unnamed copy of an image to free disk space. Only older holders count as
    /// replacements, so two nodes never both give way to each other.
    #[must_use]
    pub fn is_spare(&self, key: &ImageKey, id: NodeId) -> bool {
        let Some(image) = self.state.images.get(key) else { return false };
        let Some(own) = image.holders.get(&id).filter(|holder| holder.is_settled()) else { return false };
        let jobs = || self.state.jobs.values().filter(|job| job.ended.is_none() && job.spec.image == *key);
        let runs_here = |job: &Job| job.tasks.iter().any(|(_, task)| matches!(task, Task::Placed { node, .. } if node == id));
        let replicas = jobs().map(|job| usize::from(job.spec.replicas)).max().unwrap_or(0);
        let is_older = |other: &NodeId| !self.state.nodes[other].is_draining && image.holders[other].epoch < own.epoch;
        let template = self.object_with(key);
        let wanted = replicas.max(template.as_ref().map_or(1, |object| self.wanted_copies(object)));
        self.state.settled_and_up(image).filter(is_older).count() >= wanted
            && !template.is_some_and(|object| self.must_save(&object, &self.placement(&object).keepers, id))
            && image.readers_of(id).next().is_none()
            && !jobs().any(runs_here)
    }

    /// Returns the nodes that could take a machine from `holders`, best first. Holders of `base`, the image that the machine was
    /// forked from, lack only what it has written.
    #[must_use]
    pub fn nodes_for_machine(&self, id: MachineId, holders: &[NodeId], base: Option<&ImageKey>) -> Vec<NodeId> {
        let Candidates { suitable, last_resort } = self.machine_candidates(id, holders, base);
        [suitable, last_resort].concat()
    }

    /// Like [`Self::nodes_for_machine`], for the second copy of a machine that `first` is pausing: other zones come first.
    #[must_use]
    pub fn nodes_for_second_copy(&self, id: MachineId, first: NodeId, base: Option<&ImageKey>) -> Vec<NodeId> {
        let Candidates { mut suitable, last_resort } = self.machine_candidates(id, &[first], base);
        suitable.sort_by_key(|node| self.zone(*node) == self.zone(first));
        [suitable, last_resort].concat()
    }

    /// Returns whether an object is about to become unavailable, because all its holders that are up are stopping.
    #[must_use]
    pub fn is_on_stopping_nodes(&self, object: &Object) -> bool {
        let mut up = object.holders.iter().filter_map(|id| self.node(*id)).filter(|node| node.life == Life::Up).peekable();
        up.peek().is_some() && up.all(Node::is_stopping)
    }

    /// Returns the holders that are neither lost nor draining. Those that stop count while another is up, since most return.
    fn staying(&self, object: &Object) -> Vec<NodeId> {
        if self.is_on_stopping_nodes(object) {
            return Vec::new();
        }
        let stays = |node: &Node| node.life != Life::Lost && !node.is_draining;
        object.holders.iter().copied().filter(|id| self.node(*id).is_some_and(stays)).collect()
    }

    /// Extends `chosen` to `wanted` nodes from `pool`: first with one for each new zone, then with any.
    fn spread(&self, mut chosen: Vec<NodeId>, pool: &[NodeId], wanted: usize) -> Vec<NodeId> {
        for needs_new_zone in [true, false] {
            for node in pool {
                let is_taken = |other: &NodeId| other == node || needs_new_zone && self.zone(*other) == self.zone(*node);
                if chosen.len() < wanted && !chosen.iter().any(is_taken) {
                    chosen.push(*node);
                }
            }
        }
        chosen
    }

    fn candidates(&self, object: &Object, is_leaving: bool) -> Candidates {
        match &object.content {
            Content::Template(image) => self.template_candidates(image, is_leaving),
            Content::Paused(_, id) => self.machine_candidates(*id, &object.holders, None),
            Content::Volume(image) => {
                let versions = &self.state.volumes.versions;
                let version = &versions[&image.key()];
                self.rank(|id, node| {
                    if object.holders.contains(&id) {
                        return None;
                    }
                    // A node that has another version of the volume needs only the difference.
                    let others = versions.values().filter(|other| other.volume == version.volume && other.copies.contains(&id));
                    let present_bytes = others.map(|other| other.data_bytes).max();
                    let needed_bytes = version.data_bytes.saturating_sub(present_bytes.unwrap_or(0)).max(FREE_BYTES_MIN);
                    let order = (present_bytes.is_none(), hash(&format!("{}{id}", version.volume)));
                    Some((node.has_disk_space(needed_bytes), order))
                })
            }
            Content::Outputs(group) => self.rank(|id, node| {
                let order = hash(&format!("{}{}{id}", group.job, group.node));
                (!object.holders.contains(&id)).then_some((node.has_disk_space(FREE_BYTES_MIN), order))
            }),
        }
    }

    fn template_candidates(&self, named: &NamedImage, is_leaving: bool) -> Candidates {
        let image = &self.state.images[&named.key()];
        // The leader moves images that reserve memory, since it must find room for them.
        if self.template_copies == 1 && !image.facts.is_stored() {
            return Candidates::default();
        }

        // A node with a related image stores and receives only the difference. Rendezvous hashing by family usually finds the same
        // nodes before the first copy is complete, but any change to an image may change its family. If the related holders change
        // during a copy, a second node may make one too, which is trimmed later.
        let related = self.state.images.holders_of_related(&named.key());
        let family = image.facts.sketch().map_or_else(|| named.digest.to_string(), |sketch| sketch.family().to_string());

        self.rank(|id, node| {
            let has_space = node.has_disk_space(image.facts.size_bytes());
            // The only copy of an image is tried even on a node that seems too full: its store may share most of the data. The
            // alternative is to move the image through memory.
            let suits = (has_space || is_leaving)
                && image.holders.get(&id).is_none_or(|holder| holder.is_kept() && !holder.is_settled())
                && node.facts.check_runs(&image.facts.profile).is_ok();
            suits.then(|| (has_space, (!related.contains(&id), hash(&format!("{}/{family}/{id}", named.name.tenant)))))
        })
    }

    fn machine_candidates(&self, machine: MachineId, holders: &[NodeId], base: Option<&ImageKey>) -> Candidates {
        let base = base.and_then(|key| self.state.images.get(key));
        self.rank(|id, node| {
            let mut profiles = holders.iter().filter_map(|holder| self.node(*holder)).map(|holder| &holder.facts.profile);
            // Nodes with one profile can differ in their further CPUs, such as x86-64-v3.
            let lacks_cpu = base.is_some_and(|image| node.facts.check_runs(&image.facts.profile).is_err());
            let is_foreign = lacks_cpu || profiles.all(|profile| *profile != node.facts.profile);
            let lacks_base = base.is_none_or(|image| image.settled().all(|holder| holder != id));
            let is_suitable = !is_foreign && node.has_disk_space(MACHINE_FREE_BYTES_MIN);
            (!holders.contains(&id)).then(|| (is_suitable, (is_foreign, lacks_base, hash(&format!("{machine}{id}")))))
        })
    }

    /// Sorts the open nodes. `judge` returns whether a node is suitable and its sort key, or `None` to leave it out.
    fn rank<K: Ord>(&self, judge: impl Fn(NodeId, &Node) -> Option<(bool, K)>) -> Candidates {
        let open = self.state.nodes.iter().filter(|(_, node)| node.is_open() && !node.is_stopping());
        let mut judged: Vec<((bool, K), NodeId)> = open.filter_map(|(id, node)| Some((judge(*id, node)?, *id))).collect();
        judged.sort();
        let those = |is_suitable: bool| judged.iter().filter(|((of, _), _)| *of == is_suitable).map(|(_, id)| *id).collect();
        Candidates { suitable: those(true), last_resort: those(false) }
    }

    fn zone(&self, id: NodeId) -> Option<&String> {
        self.node(id)?.facts.labels.get(ZONE)
    }

    pub(super) fn node(&self, id: NodeId) -> Option<&Node> {
        self.state.nodes.get(&id)
    }

    pub(super) fn is_up(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(|node| node.life == Life::Up)
    }
}

fn hash(text: &str) -> Digest {
    Digest::of(text.as_bytes())
}
