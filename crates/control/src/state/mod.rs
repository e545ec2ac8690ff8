//! The state that a cluster agrees on. Only [`apply`](crate::apply::apply) changes it, in the same way on every node.

pub mod image;
pub mod job;
pub mod node;
pub mod paused;
pub mod tasks;
pub mod user;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use types::{Digest, Epoch, Name, NodeId, Tenant};

use crate::clock::Tick;
use crate::command::{Answer, Key};
pub use image::{Hold, Holder, Image, ImageFacts, ImageKey};
pub use job::{About, Job, JobId, JobSpec, Spread, Work};
pub use node::{CapacityLease, Life, Node, NodeFacts, Replaced, Resources, Role, Token};
pub use paused::{PauseStep, Paused, PausedMachines};
pub use tasks::{Counts, Outcome, Output, Task, Tasks};
pub use user::{Level, Rights, User};

/// The replicated state of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The latest time that an entry carried.
    pub time: Tick,
    /// The last epoch that was drawn. Every order to a node has one of its own.
    pub epoch: Epoch,
    /// Member nodes, including lost ones until they are removed.
    pub nodes: BTreeMap<NodeId, Node>,
    /// Removed nodes with the incarnation that each had: only a later one may join again.
    pub removed: BTreeMap<NodeId, u64>,
    /// Revoked nodes, which may never come back.
    pub revoked: BTreeSet<NodeId>,
    /// Tokens that let a node join, by the digest of their secret, until they expire.
    pub tokens: BTreeMap<Digest, Token>,
    /// Images that a node holds, or that a template or job refers to.
    pub images: BTreeMap<ImageKey, Image>,
    /// Templates: names that point at images.
    pub templates: BTreeMap<(Tenant, Name), Digest>,
    /// Jobs. Those that have ended are kept for a day.
    pub jobs: BTreeMap<JobId, Job>,
    /// Answers to requests that carried a key, kept for a day.
    pub keys: BTreeMap<Key, Remembered>,
    /// Nodes that lost their log and were revoked, with the node that each came back as.
    pub replaced: BTreeMap<NodeId, Replaced>,
    /// Users of the API over HTTPS.
    pub users: BTreeMap<Name, User>,
    /// Machines that are paused. This is the last field, and a state is the last of whatever holds one.
    #[serde(default, with = "paused::appended", skip_serializing_if = "BTreeMap::is_empty")]
    pub paused: PausedMachines,
}

/// The answer to a request that was carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remembered {
    /// When it was given.
    pub at: Tick,
    /// The digest of the request: the same key must not come with another.
    pub request: Digest,
    /// The answer that was given.
    pub answer: Answer,
}

impl State {
    /// A digest of the whole state: the same on every node that has applied the same entries.
    ///
    /// # Panics
    /// Never: states are plain data.
    #[must_use]
    pub fn hash(&self) -> Digest {
        Digest::of(&postcard::to_stdvec(self).expect("states are plain data"))
    }

    /// The resources of each node that are given to tasks.
    fn placed(&self) -> BTreeMap<NodeId, Resources> {
        let mut usage: BTreeMap<NodeId, Resources> = BTreeMap::new();
        for job in self.jobs.values().filter(|job| job.ended.is_none()) {
            for (range, task) in job.tasks.iter() {
                if let Task::Placed { node, .. } = task {
                    let tasks = u64::from(range.end - range.start);
                    *usage.entry(node).or_default() += job.spec.each.times(tasks);
                }
            }
        }
        usage
    }

    /// The resources of each node that are given away: to tasks and capacity leases.
    #[must_use]
    pub fn claims(&self) -> BTreeMap<NodeId, Resources> {
        let mut usage = self.placed();
        for (id, node) in &self.nodes {
            *usage.entry(*id).or_default() += node.leased();
        }
        usage
    }

    /// The resources of each node that are in use: by tasks, by other machines as the node last reported, and by images. What a
    /// capacity lease allows counts only once it is used.
    #[must_use]
    pub fn in_use(&self) -> BTreeMap<NodeId, Resources> {
        let mut usage = self.placed();
        for (id, node) in &self.nodes {
            *usage.entry(*id).or_default() += node.local;
        }
        self.add_images(&mut usage);
        usage
    }

    /// The resources of each node that are taken: given away, used by other machines there, or occupied by the memory of
    /// images.
    #[must_use]
    pub fn usage(&self) -> BTreeMap<NodeId, Resources> {
        let mut usage = self.claims();
        for (id, node) in &self.nodes {
            *usage.entry(*id).or_default() += node.own().less(node.leased());
        }
        self.add_images(&mut usage);
        usage
    }

    fn add_images(&self, usage: &mut BTreeMap<NodeId, Resources>) {
        for image in self.images.values() {
            for node in image.holders.keys() {
                let taken = usage.entry(*node).or_default();
                taken.memory_bytes = taken.memory_bytes.saturating_add(image.facts.data_bytes);
            }
        }
    }

    /// What is left of a node's capacity, given what is taken.
    #[must_use]
    pub fn free(&self, node: NodeId, usage: &BTreeMap<NodeId, Resources>) -> Resources {
        let capacity = self.nodes.get(&node).map_or(Resources::default(), |node| node.facts.capacity);
        capacity.less(usage.get(&node).copied().unwrap_or_default())
    }

    /// Images that a template refers to, or a job that has not ended.
    #[must_use]
    pub fn needed(&self) -> BTreeSet<ImageKey> {
        let by_name = self.templates.iter().map(|((tenant, _), digest)| ImageKey { tenant: tenant.clone(), digest: *digest });
        let by_job = self.jobs.values().filter(|job| job.ended.is_none()).map(|job| job.spec.image.clone());
        by_name.chain(by_job).collect()
    }

    /// Nodes that have all of an image, keep it, and are up.
    pub fn settled_and_up<'a>(&'a self, image: &'a Image) -> impl Iterator<Item = NodeId> + 'a {
        image.settled().filter(|id| self.nodes.get(id).is_some_and(|node| node.life == Life::Up))
    }

    pub(crate) fn draw_epoch(&mut self) -> Epoch {
        self.epoch.0 += 1;
        self.epoch
    }
}
