//! The catalog: everything that a cluster stores, as objects of one type (docs/design/catalog.md).
//!
//! ```text
//!  State ──▶ Catalog: objects ──▶ Placement: who keeps, who copies ──┐
//!                                                                    ├──▶ plan ──▶ the steps of one node
//!                                  Inventory: the files of that node ┘
//! ```
//!
//! | module | contents |
//! |---|---|
//! | this one | the objects, from the state's tables |
//! | [`names`] | the kinds of objects, and their names in the log and in the store |
//! | `placement` | which nodes keep an object |
//! | [`plan`] | what a node has to copy, repair, record and delete |

pub mod names;
mod placement;
pub mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use types::{Digest, FullName, MachineId, Name, NodeId, Tenant};
use uuid::Uuid;

pub use names::Kind;
pub use placement::Placement;

use crate::place::ZONE;
use crate::state::{ImageKey, JobId, Life, Node, OutputGroup, Paused, State, Version, Volume};

/// Number of nodes that keep each object other than a template.
pub const COPIES: usize = 2;

/// Something that the cluster stores. It exists for as long as it has a reference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// The kind.
    pub kind: Kind,
    /// The owner.
    pub tenant: Tenant,
    /// The data.
    pub content: Content,
    /// Size of the data in bytes, before sharing and compression, if the state has it.
    pub bytes: Option<u64>,
    /// References to the object. Empty only for the image of a checkpoint that is being made or has been dropped.
    pub references: Vec<Reference>,
    /// The nodes that the state lists with all of the data, by their current IDs, in the order in which they are preferred.
    pub holders: Vec<NodeId>,
}

/// An image under its name in the nodes' stores.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NamedImage {
    /// The name.
    pub name: FullName,
    /// The image's digest.
    pub digest: Digest,
}

/// The data of an object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Content {
    /// An image that machines are forked from: a template, a build, a snapshot, a cache entry or a checkpoint.
    Template(NamedImage),
    /// The image of a paused machine.
    Paused(NamedImage, MachineId),
    /// A version of a volume.
    Volume(NamedImage),
    /// Outputs of a job.
    Outputs(OutputGroup),
}

/// The unit in which a node stores and deletes data.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub enum File {
    /// A name in the image store.
    Image(FullName),
    /// The outputs of a job.
    #[display("the outputs of job {_0}")]
    Outputs(JobId),
}

/// Something that keeps an object alive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reference {
    /// The object's own name or ID.
    Name(Name),
    /// A tag of a build or snapshot.
    Tag(Name),
    /// A checkpoint that a user has made of this machine.
    Checkpoint(MachineId),
    /// The state of a branch or merge, or a removed template, which diffs and merges start from.
    MergeBase(Uuid),
    /// A paused machine.
    Machine(MachineId),
    /// The volume whose current version the object is.
    Volume(Name),
    /// The volume that returns to this version if its current one is lost.
    Fallback(Name),
    /// Machines, snapshots or paused machines on this node have mounted the version.
    MountedOn(NodeId),
    /// A job.
    Job(JobId),
}

/// The objects in one state of the cluster. Creating it takes time in proportion to the number of nodes.
pub struct Catalog<'a> {
    state: &'a State,
    template_copies: usize,
    /// The zones of the open nodes.
    zones: BTreeSet<Option<&'a String>>,
    /// Whether any node is draining, or was ever removed or revoked.
    has_left: bool,
}

impl<'a> Catalog<'a> {
    /// Prepares queries on a state.
    #[must_use]
    pub fn of(state: &'a State) -> Self {
        let nodes = || state.nodes.values();
        let settings = nodes().filter(|node| node.life != Life::Lost).filter_map(Node::template_copies);
        Self {
            state,
            template_copies: settings.max().unwrap_or(1).max(1),
            zones: nodes().filter(|node| node.is_open()).map(|node| node.facts.labels.get(ZONE)).collect(),
            has_left: nodes().any(|node| node.is_draining) || !state.removed.is_empty() || !state.revoked.is_empty(),
        }
    }

    /// Returns all objects.
    #[must_use]
    pub fn objects(&self) -> Vec<Object> {
        let state = self.state;
        let mut images = BTreeMap::<(&Tenant, Digest), Vec<&Name>>::new();
        for ((tenant, name), digest) in &state.templates {
            images.entry((tenant, *digest)).or_default().push(name);
        }
        let mut objects = Vec::new();
        for ((tenant, digest), names) in images {
            objects.extend(self.templates(&ImageKey { tenant: tenant.clone(), digest }, &names));
        }
        objects.extend(state.paused.iter().map(|(id, paused)| self.paused(*id, paused)));
        let volumes: BTreeMap<Uuid, _> = state.volumes.named.iter().map(|((_, name), of)| (of.id, (name, of))).collect();
        // Volumes that were imported from one archive share their first version.
        let current: BTreeMap<_, _> =
            state.volumes.named.iter().map(|((tenant, name), of)| ((tenant, of.digest), (name, of))).collect();
        for (key, version) in &state.volumes.versions {
            let volume = current.get(&(&key.tenant, key.digest)).or_else(|| volumes.get(&version.volume));
            objects.push(version_object(key, version, volume.copied()));
        }
        // A group of a running job may still grow, which voids its later copies. So it counts only once one of its first two
        // nodes is leaving.
        let is_leaving = |id: NodeId| {
            self.node(state.current_id(id)).is_none_or(|node| node.life == Life::Lost || node.is_draining || node.is_stopping())
        };
        let is_any_leaving = self.has_left || state.nodes.keys().copied().any(is_leaving);
        for (id, job) in state.jobs.iter().filter(|(_, job)| job.ended.is_some() || is_any_leaving) {
            let mut groups = job.output_groups(*id);
            groups.retain(|group| job.ended.is_some() || is_leaving(group.node) || group.copy.is_some_and(is_leaving));
            objects.extend(groups.into_iter().map(|group| Object {
                kind: Kind::Outputs,
                tenant: job.spec.image.tenant.clone(),
                content: Content::Outputs(group),
                bytes: None,
                references: vec![Reference::Job(*id)],
                holders: state.output_holders(&group),
            }));
        }
        objects
    }

    /// Returns an object whose data is this image.
    #[must_use]
    pub fn object_with(&self, key: &ImageKey) -> Option<Object> {
        let state = self.state;
        if let Some(version) = state.volumes.versions.get(key) {
            let volume = state.volumes.named.iter().find(|(_, volume)| volume.id == version.volume);
            return Some(version_object(key, version, volume.map(|((_, name), volume)| (name, volume))));
        }
        let names: Vec<&Name> = state.templates.names_of(&key.tenant, key.digest).collect();
        let paused = || state.paused.iter().find(|(_, paused)| paused.image == *key);
        self.templates(key, &names).pop().or_else(|| paused().map(|(id, paused)| self.paused(*id, paused)))
    }

    /// Returns the objects for the names of one image. Tags move between images, so they are references instead.
    fn templates(&self, key: &ImageKey, names: &[&Name]) -> Vec<Object> {
        let Some(image) = self.state.images.get(key) else { return Vec::new() };
        let mut holders: Vec<NodeId> = image.settled().collect();
        // The node that built the image is its oldest holder, and later holders displace nobody.
        holders.sort_by_key(|node| image.holders[node].epoch);
        let (generated, others): (Vec<&Name>, Vec<&Name>) = names.iter().partition(|name| Kind::of(name).is_generated());
        let (stored, tags) = if generated.is_empty() { (others, Vec::new()) } else { (generated, others) };
        let object = |name: &Name| {
            let own = match names::checkpoint_id(name) {
                Some(id) => self.checkpoint_reference(id),
                None => Some(Reference::Name(name.clone())),
            };
            let full_name = FullName { tenant: key.tenant.clone(), name: name.clone() };
            Object {
                kind: Kind::of(name),
                tenant: key.tenant.clone(),
                content: Content::Template(NamedImage { name: full_name, digest: key.digest }),
                bytes: Some(image.facts.size_bytes()),
                references: own.into_iter().chain(tags.iter().map(|tag| Reference::Tag((*tag).clone()))).collect(),
                holders: holders.clone(),
            }
        };
        stored.into_iter().map(object).collect()
    }

    fn checkpoint_reference(&self, id: Uuid) -> Option<Reference> {
        let checkpoint = self.state.histories.checkpoints.get(&id)?;
        let machine = checkpoint.machine.filter(|_| !checkpoint.is_merge_state());
        Some(machine.map_or(Reference::MergeBase(id), Reference::Checkpoint))
    }

    fn paused(&self, id: MachineId, paused: &Paused) -> Object {
        Object {
            kind: Kind::Paused,
            tenant: paused.image.tenant.clone(),
            content: Content::Paused(NamedImage { name: names::paused(id, &paused.image), digest: paused.image.digest }, id),
            bytes: None,
            references: vec![Reference::Machine(id)],
            holders: self.state.copies_of(paused),
        }
    }
}

fn version_object(key: &ImageKey, version: &Version, volume: Option<(&Name, &Volume)>) -> Object {
    let by_volume = volume.and_then(|(name, volume)| match [volume.fallback, volume.pending] {
        _ if volume.digest == key.digest => Some(Reference::Volume(name.clone())),
        earlier => earlier.contains(&Some(key.digest)).then(|| Reference::Fallback(name.clone())),
    });
    let writer = volume.and_then(|(_, volume)| volume.writer).map(|writer| writer.node);
    let mut holders: Vec<NodeId> = version.copies.iter().copied().collect();
    holders.sort_by_key(|node| Some(*node) != writer);
    Object {
        kind: Kind::Volume,
        tenant: key.tenant.clone(),
        content: Content::Volume(NamedImage { name: names::volume_version(key), digest: key.digest }),
        bytes: Some(version.data_bytes),
        references: by_volume.into_iter().chain(version.users.iter().copied().map(Reference::MountedOn)).collect(),
        holders,
    }
}

impl NamedImage {
    /// Returns the image's key in the cluster.
    #[must_use]
    pub fn key(&self) -> ImageKey {
        ImageKey { tenant: self.name.tenant.clone(), digest: self.digest }
    }
}

impl Content {
    /// Returns the image, unless these are outputs.
    #[must_use]
    pub fn image(&self) -> Option<&NamedImage> {
        match self {
            Self::Template(image) | Self::Paused(image, _) | Self::Volume(image) => Some(image),
            Self::Outputs(_) => None,
        }
    }

    /// Returns the file in which a node has this data.
    #[must_use]
    pub fn file(&self) -> File {
        match self {
            Self::Template(image) | Self::Paused(image, _) | Self::Volume(image) => File::Image(image.name.clone()),
            Self::Outputs(group) => File::Outputs(group.job),
        }
    }
}

impl File {
    /// Returns the kind of object that the file belongs to.
    #[must_use]
    pub fn kind(&self) -> Kind {
        match self {
            Self::Image(name) => Kind::of(&name.name),
            Self::Outputs(_) => Kind::Outputs,
        }
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.content, self.references.first()) {
            (Content::Template(image), _) => write!(f, "template {}", image.name),
            (Content::Paused(_, id), _) => write!(f, "paused machine {id}"),
            (Content::Volume(_), Some(Reference::Volume(name) | Reference::Fallback(name))) => {
                write!(f, "a version of volume {}", FullName { tenant: self.tenant.clone(), name: name.clone() })
            }
            (Content::Volume(_), _) => f.write_str("an earlier version of a volume that is still mounted"),
            (Content::Outputs(group), _) => write!(f, "a part of the outputs of job {}", group.job),
        }
    }
}
