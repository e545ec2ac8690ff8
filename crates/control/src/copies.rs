//! Decides which nodes keep a template on disk. Every node computes the same answer from the state and acts on its own part, so
//! copying needs no command of its own.
//!
//! ```text
//!  too few holders ──▶ a copier fetches the image ──▶ AddImage ──▶ it is a holder ──▶ the oldest holders are the keepers
//! ```
//!
//! A **keeper** gives the image a name in its store, which makes the copy durable. Further holders only cache the image.

use std::collections::BTreeSet;

use types::{Digest, NodeId};

use crate::place::ZONE;
use crate::state::{Image, ImageKey, Job, Life, Node, State, Task};

/// The way in which a node has to get a template into its store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Duty {
    /// The node holds the image, and saves it.
    Save,
    /// The node copies the image from these nodes.
    Fetch(Vec<NodeId>),
}

/// The copies of templates in one state of the cluster.
pub struct Copies<'a> {
    state: &'a State,
    wanted: usize,
    /// Whether any node is draining, or was ever removed or revoked.
    has_left: bool,
}

impl<'a> Copies<'a> {
    /// Prepares queries on a state.
    #[must_use]
    pub fn of(state: &'a State) -> Self {
        let present = || state.nodes.values().filter(|node| node.life != Life::Lost);
        let wanted = present().filter_map(Node::template_copies).max().unwrap_or(1).max(1);
        let is_draining = state.nodes.values().any(|node| node.is_draining);
        Self { state, wanted, has_left: is_draining || !state.removed.is_empty() || !state.revoked.is_empty() }
    }

    /// Returns what node `id` must do for the image of a template, unless its store already has the template.
    #[must_use]
    pub fn duty(&self, key: &ImageKey, id: NodeId) -> Option<Duty> {
        let image = self.state.images.get(key)?;
        if self.is_keeper(image, id) {
            return Some(Duty::Save);
        }
        self.copiers(key).contains(&id).then(|| Duty::Fetch(self.sources(image).collect()))
    }

    /// Returns the nodes that must fetch the image of a template, because too few nodes hold it.
    #[must_use]
    pub fn copiers(&self, key: &ImageKey) -> Vec<NodeId> {
        let Some(image) = self.state.images.get(key) else { return Vec::new() };
        let lacking = self.lacking(image);
        if lacking == 0 || self.sources(image).next().is_none() {
            return Vec::new();
        }
        // The only copy of an image is tried even on a node that seems too full: its store may share most of the data. The
        // alternative is to move the image through memory.
        let is_leaving = self.staying(image).next().is_none();
        let has_space = |node: &Node| node.has_disk_space(image.facts.size_bytes());
        let suits = |(id, node): &(&NodeId, &Node)| {
            node.is_open()
                && node.has_store()
                && (is_leaving || has_space(node))
                && image.holders.get(id).is_none_or(|holder| holder.is_kept() && !holder.is_settled())
                && node.facts.check_runs(&image.facts.profile).is_ok()
        };
        let zone_of = |id: NodeId| self.state.nodes.get(&id)?.facts.labels.get(ZONE);
        let zones: BTreeSet<_> = self.staying(image).map(zone_of).collect();
        // Rendezvous hashing by family sends related images to the same nodes, which then store and receive only the difference.
        let family = image.facts.sketch().map_or_else(|| key.digest.to_string(), |sketch| sketch.family().to_string());
        let mut nodes: Vec<NodeId> = self.state.nodes.iter().filter(suits).map(|(id, _)| *id).collect();
        nodes.sort_by_cached_key(|id| {
            (
                !has_space(&self.state.nodes[id]),
                zones.contains(&zone_of(*id)),
                Digest::of(format!("{}/{family}/{id}", key.tenant).as_bytes()),
            )
        });
        nodes.truncate(lacking);
        nodes
    }

    /// Returns whether node `id` may read an image that it does not hold, in order to make or repair a copy. This covers more
    /// nodes than [`Copies::copiers`], whose choice can change during a transfer.
    #[must_use]
    pub fn may_copy(&self, key: &ImageKey, id: NodeId) -> bool {
        self.has_store(id) && self.state.images.get(key).is_some_and(|image| self.lacking(image) > 0) && self.is_template(key)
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
        let older = self.staying(image).filter(|other| self.is_up(*other) && image.holders[other].epoch < own.epoch).count();
        older >= replicas.max(if self.is_template(key) { self.wanted } else { 1 })
            && !self.is_keeper(image, id)
            && image.readers_of(id).next().is_none()
            && !jobs().any(runs_here)
    }

    /// Returns whether a template name points at the image.
    #[must_use]
    pub fn is_template(&self, key: &ImageKey) -> bool {
        self.state.templates.iter().any(|((tenant, _), digest)| *digest == key.digest && *tenant == key.tenant)
    }

    fn is_keeper(&self, image: &Image, id: NodeId) -> bool {
        let Some(own) = image.holders.get(&id).filter(|_| self.staying(image).any(|holder| holder == id)) else { return false };
        // The node that built the image is its oldest holder, and later holders displace nobody.
        let older = self.staying(image).filter(|other| self.has_store(*other) && image.holders[other].epoch < own.epoch);
        let is_among_oldest = self.wanted > 1 && self.has_store(id) && older.count() < self.wanted;
        // A node that has left may have had the only copy on disk. Nodes without a store follow only this rule.
        is_among_oldest || self.has_left && self.staying(image).find(|holder| self.is_up(*holder)) == Some(id)
    }

    /// Returns the number of copies that a template lacks.
    fn lacking(&self, image: &Image) -> usize {
        if self.wanted > 1 {
            return self.wanted.saturating_sub(self.staying(image).filter(|id| self.has_store(*id)).count());
        }
        // The leader moves images that reserve memory, since it must find room for them.
        let is_only_on_draining = image.settled().next().is_some() && self.staying(image).next().is_none();
        usize::from(is_only_on_draining && image.facts.is_stored())
    }

    /// Returns the nodes that have the whole image and are not draining.
    fn staying<'b>(&'b self, image: &'b Image) -> impl Iterator<Item = NodeId> + 'b {
        image.settled().filter(|id| self.state.nodes.get(id).is_some_and(|node| !node.is_draining))
    }

    /// Returns the nodes that a copier can read from. Versions without a store let only holders read.
    fn sources<'b>(&'b self, image: &'b Image) -> impl Iterator<Item = NodeId> + 'b {
        self.state.settled_and_up(image).filter(|id| self.has_store(*id))
    }

    fn has_store(&self, id: NodeId) -> bool {
        self.state.nodes.get(&id).is_some_and(Node::has_store)
    }

    fn is_up(&self, id: NodeId) -> bool {
        self.state.nodes.get(&id).is_some_and(|node| node.life == Life::Up)
    }
}
