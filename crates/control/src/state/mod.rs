//! The state that a cluster agrees on. Only [`apply`](crate::apply::apply) changes it, in the same way on every node.

pub mod format;
pub mod history;
pub mod image;
mod indexes;
pub mod job;
pub mod node;
pub mod owned;
pub mod paused;
pub mod pool;
pub mod protection;
pub mod record;
pub mod sketch;
pub mod table;
pub mod tasks;
pub mod tenant;
pub mod user;
pub mod volume;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use types::{Digest, Epoch, Name, NodeId};

use crate::clock::Tick;
use crate::command::CommandResponse;
pub use history::{
    CHECKPOINT_BYTES_MAX, CHECKPOINTS_MAX, Checkpoint, Claim, ClaimKey, Handover, HandoverStage, Histories, HistoryStep,
    MACHINE_CHECKPOINTS_MAX,
};
pub use image::{Hold, Holder, Image, ImageFacts, ImageKey};
pub use indexes::{Images, Jobs, Keys, Templates};
pub use job::{About, Job, JobId, JobSpec, OutputGroup, Spread, Work};
pub use node::{CapacityLease, Life, Node, NodeFacts, Replaced, Resources, Role, Token};
pub use owned::{Cause, Description, End, NETWORK_KEY_PREFIX, Owned, OwnedMachines, Place, Target, Transfer};
pub use paused::{NAME_LABEL, PauseStep, Paused, PausedMachines};
pub use pool::{Pool, PoolStep, Pools, Worker};
pub use protection::{Promotion, Protection, Protections};
pub use record::{RecordChange, Records};
pub use sketch::Sketch;
pub use table::Table;
pub use tasks::{Counts, Outcome, Output, Task, Tasks};
pub use tenant::{Quota, Secrets, StoredSecret, TenantStep, Tenants};
pub use user::{Level, Rights, User};
pub use volume::{Checkpointed, Displaced, Version, Volume, VolumeStep, Volumes, Writer};

/// The replicated state of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
// The derived functions encode format 1 alone: see `format`.
#[serde(remote = "Self")]
pub struct State {
    /// The latest timestamp of any applied log entry.
    pub time: Tick,
    /// The last allocated epoch. Epochs are fencing numbers: every image, task or lease assigned to a node gets a new one.
    pub epoch: Epoch,
    /// Member nodes, including lost ones until they are removed.
    pub nodes: Table<NodeId, Node>,
    /// Removed nodes and their last incarnation. Only a later incarnation may rejoin.
    pub removed: Table<NodeId, u64>,
    /// Revoked nodes, which may never come back.
    pub revoked: BTreeSet<NodeId>,
    /// Unexpired join tokens, by the digest of their secret.
    pub tokens: BTreeMap<Digest, Token>,
    /// Images that a node holds, or that a template or job refers to.
    pub images: Images,
    /// Templates: names that point at images.
    pub templates: Templates,
    /// Jobs. Finished jobs are kept for a day.
    pub jobs: Jobs,
    /// Cached responses by idempotency key, kept for at most a day.
    pub keys: Keys,
    /// Nodes that lost their log and were revoked, with their replacements.
    pub replaced: BTreeMap<NodeId, Replaced>,
    /// Users of the API over HTTPS.
    pub users: BTreeMap<Name, User>,
    /// Paused machines.
    #[serde(skip)]
    pub paused: PausedMachines,
    /// Volumes.
    #[serde(skip)]
    pub volumes: Volumes,
    /// Checkpoints, claims of effects, and handovers.
    #[serde(skip)]
    pub histories: Histories,
    /// Quotas and secrets.
    #[serde(skip)]
    pub tenants: Tenants,
    /// The nodes beyond the first two that have copied all outputs of a group.
    #[serde(skip)]
    pub output_copies: BTreeMap<OutputGroup, BTreeSet<NodeId>>,
    /// The node with which the cluster was last [recovered](crate::apply::recover). It tells this cluster from what is left of
    /// the earlier one, which has the same CA.
    #[serde(skip)]
    pub recovered_by: Option<NodeId>,
    /// Reusable join tokens, and the nodes that have joined with them.
    #[serde(skip)]
    pub pools: Pools,
    /// Values that clients share.
    #[serde(skip)]
    pub records: Records,
    /// The machines that have an owner, are paused, or have ended lately.
    #[serde(skip)]
    pub owned: OwnedMachines,
    /// The standbys of owned machines.
    #[serde(skip)]
    pub protections: Protections,
}

/// The cached response to a request with an idempotency key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remembered {
    /// Time of the response.
    pub at: Tick,
    /// Digest of the request. The key must not be reused for a different request.
    pub request: Digest,
    /// The response.
    pub answer: CommandResponse,
}

impl State {
    /// A digest of the whole state: the same on every node that has applied the same entries.
    ///
    /// # Panics
    /// Never: states are plain data.
    #[must_use]
    pub fn hash(&self) -> Digest {
        Digest::of(&postcard::to_vec(self).expect("states are plain data"))
    }

    /// Returns whether any job is unfinished, so that tasks compete with other machines for capacity.
    #[must_use]
    pub fn has_running_jobs(&self) -> bool {
        self.jobs.running().next().is_some()
    }

    /// Returns the resources allocated to tasks on each node.
    pub(crate) fn placed(&self) -> BTreeMap<NodeId, Resources> {
        let mut usage: BTreeMap<NodeId, Resources> = BTreeMap::new();
        for (_, job) in self.jobs.running() {
            for (node, tasks) in job.tasks.placed_by_node() {
                *usage.entry(node).or_default() += job.spec.each.times(tasks);
            }
        }
        usage
    }

    /// Returns the resources allocated to tasks and capacity leases on each node.
    #[must_use]
    pub fn claims(&self) -> BTreeMap<NodeId, Resources> {
        let mut usage = self.placed();
        for (id, node) in &self.nodes {
            *usage.entry(*id).or_default() += node.leased();
        }
        usage
    }

    /// Returns the resources in use on each node: by tasks, by other machines as last reported, and by images. Unused lease
    /// capacity is not counted.
    #[must_use]
    pub fn in_use(&self) -> BTreeMap<NodeId, Resources> {
        let mut usage = self.placed();
        for (id, node) in &self.nodes {
            *usage.entry(*id).or_default() += node.local;
        }
        self.add_images(&mut usage);
        usage
    }

    /// Returns the resources that placement cannot use on each node: those allocated to tasks and leases, used by non-task
    /// machines, or occupied by images.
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
        for (node, bytes) in &self.images.indexes.reserved_bytes {
            let memory_bytes = u64::try_from(*bytes).unwrap_or(u64::MAX);
            *usage.entry(*node).or_default() += Resources { memory_bytes, ..Resources::default() };
        }
    }

    /// Returns a node's capacity minus its entry in `usage`.
    #[must_use]
    pub fn free(&self, node: NodeId, usage: &BTreeMap<NodeId, Resources>) -> Resources {
        let capacity = self.nodes.get(&node).map_or(Resources::default(), |node| node.facts.capacity);
        capacity.less(usage.get(&node).copied().unwrap_or_default())
    }

    /// Returns whether a template or an unfinished job refers to an image.
    #[must_use]
    pub fn is_needed(&self, image: &ImageKey) -> bool {
        self.templates.names_of(&image.tenant, image.digest).next().is_some()
            || self.jobs.indexes.images.counts.contains_key(image)
    }

    /// Returns the images referenced by a template or an unfinished job.
    #[must_use]
    pub fn needed(&self) -> BTreeSet<ImageKey> {
        let by_name = self.templates.iter().map(|((tenant, _), digest)| ImageKey { tenant: tenant.clone(), digest: *digest });
        let by_job = self.jobs.values().filter(|job| job.ended.is_none()).map(|job| job.spec.image.clone());
        by_name.chain(by_job).collect()
    }

    /// Returns the live nodes that have a complete copy of `image` and are not releasing it.
    pub fn settled_and_up<'a>(&'a self, image: &'a Image) -> impl Iterator<Item = NodeId> + 'a {
        image.settled().filter(|id| self.nodes.get(id).is_some_and(|node| node.life == Life::Up))
    }

    /// Returns the ID under which a node continues. A repair gives a node a new ID but keeps its data, and the records of paused
    /// machines and task outputs keep the old one.
    #[must_use]
    pub fn current_id(&self, node: NodeId) -> NodeId {
        let ids = std::iter::successors(Some(node), |id| Some(self.replaced.get(id)?.by));
        ids.take(self.replaced.len() + 1).last().unwrap_or(node)
    }

    /// Returns the current IDs of these nodes, without repetitions.
    fn current_ids(&self, nodes: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
        let mut ids = Vec::new();
        for id in nodes.into_iter().map(|node| self.current_id(node)) {
            if !ids.contains(&id) {
                ids.push(id);
            }
        }
        ids
    }

    pub(crate) fn next_epoch(&mut self) -> Epoch {
        self.epoch.0 += 1;
        self.epoch
    }
}
