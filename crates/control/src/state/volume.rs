//! Volumes: names that point at immutable versions in the nodes' stores.
//!
//! ```text
//!  Create ──▶ idle ── Lock ──▶ written ── Commit, any number of times ──▶ Unlock ──▶ idle ──▶ Remove
//! ```
//!
//! A lock follows its machine to another node with `Relock`, and returns if the move is cancelled.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use types::{Digest, DiskSize, FullName, MachineId, Name, NodeId, Secret, Tenant};
use uuid::Uuid;

use super::ImageKey;

/// The volumes of all tenants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volumes {
    /// Volumes by name.
    pub named: BTreeMap<(Tenant, Name), Volume>,
    /// The versions that a volume points at, or that a node uses.
    pub versions: BTreeMap<ImageKey, Version>,
    /// The versions that a rollback may return a volume to. Log format 7 encodes them after the other parts of the state.
    #[serde(skip)]
    pub checkpointed: BTreeSet<Checkpointed>,
    /// The writers whose nodes may have flushes that a recovery has undone. Log format 10 encodes them after the other parts.
    #[serde(skip)]
    pub displaced: BTreeSet<Displaced>,
}

/// A node that has lost a volume's lock to the standby of its writer. It keeps its file until it has looked for later flushes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Displaced {
    /// The node.
    pub node: NodeId,
    /// The writer.
    pub machine: MachineId,
    /// The ID of the volume.
    pub volume: Uuid,
    /// The name of the volume.
    pub name: Name,
    /// The version to which the volume has returned.
    pub version: ImageKey,
    /// The version that was current before. It stays for as long as this entry does.
    pub published: Digest,
}

/// The version of a volume at a checkpoint of its writer. It is listed until another machine locks the volume.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Checkpointed {
    /// The ID of the volume.
    pub volume: Uuid,
    /// The writer.
    pub machine: MachineId,
    /// The version.
    pub version: ImageKey,
}

/// A volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// Distinguishes the volume from earlier ones of the same name. Its version is 7, so it includes the time of creation.
    pub id: Uuid,
    /// The size of its file system.
    pub size: DiskSize,
    /// The current version.
    pub digest: Digest,
    /// The last version that had enough copies, for as long as the current one has too few.
    pub fallback: Option<Digest>,
    /// A version after the fallback that is still being copied. Without it, a writer that is faster than the copies would replace
    /// every version before it has enough.
    pub pending: Option<Digest>,
    /// The machine that may write to it.
    pub writer: Option<Writer>,
    /// The token with which E2B's SDKs access its files.
    pub token: Secret,
}

/// The holder of a volume's lock. The lock outlasts restarts and partitions, since its node may have the only copy of flushed data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writer {
    /// The node.
    pub node: NodeId,
    /// The machine.
    pub machine: MachineId,
}

/// An immutable content of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The ID of its volume.
    pub volume: Uuid,
    /// Size of the extents that are not all zeros, in bytes.
    pub data_bytes: u64,
    /// The nodes that have all of it on disk.
    pub copies: BTreeSet<NodeId>,
    /// The nodes with machines or images that have mounted it.
    pub users: BTreeSet<NodeId>,
}

/// A change that a node makes to a tenant's volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum VolumeStep {
    /// Adds a volume whose first version the node has.
    Create { name: Name, id: Uuid, size: DiskSize, digest: Digest, data_bytes: u64, token: Secret },
    /// Removes the volume with this ID, unless it has a writer. Its versions stay for as long as they are used.
    Remove { name: Name, id: Uuid },
    /// Makes a machine the writer, if `digest` is still the current version and the node has it.
    Lock { name: Name, machine: MachineId, digest: Digest },
    /// Makes a version that the writer's node has the current one.
    Commit { name: Name, machine: MachineId, digest: Digest, data_bytes: u64 },
    /// Ends a machine's lock.
    Unlock { name: Name, machine: MachineId },
    /// The node has stored a copy of a version.
    Copied(Digest),
    /// The node starts or stops using a version.
    Uses(Digest, bool),
    /// Like `Lock`, by the node that has taken a moving or paused machine, which may hold the lock on another node. Log format 6.
    Relock { name: Name, machine: MachineId, digest: Digest },
    /// The node has and uses a version at which it has frozen the volume's writer. It need not become current. Log format 7.
    Keep { name: Name, digest: Digest, data_bytes: u64 },
    /// The writer has a checkpoint at this version. Log format 7.
    Checkpoint { name: Name, machine: MachineId, digest: Digest },
    /// The node has kept whatever a [displaced](Displaced) writer has flushed after its last save. Log format 10.
    Settle { volume: Uuid, machine: MachineId },
}

impl Volumes {
    /// Looks up a volume.
    #[must_use]
    pub fn get(&self, name: &FullName) -> Option<&Volume> {
        self.named.get(&(name.tenant.clone(), name.name.clone()))
    }

    /// Whether returning a volume to a version would undo no writes but those of `machine`.
    #[must_use]
    pub fn may_revert(&self, name: &FullName, machine: MachineId, digest: Digest) -> bool {
        let version = ImageKey { tenant: name.tenant.clone(), digest };
        self.get(name).is_some_and(|volume| {
            volume.digest == digest || self.checkpointed.contains(&Checkpointed { volume: volume.id, machine, version })
        })
    }

    /// Whether a volume can return to the version in a save of `machine`, which must still have its lock.
    #[must_use]
    pub fn may_recover(&self, name: &FullName, machine: MachineId, digest: Digest) -> bool {
        let writer = self.get(name).and_then(|volume| volume.writer);
        writer.is_some_and(|writer| writer.machine == machine) && self.version(&name.tenant, digest).is_some()
    }

    /// Looks up a version.
    #[must_use]
    pub fn version(&self, tenant: &Tenant, digest: Digest) -> Option<&Version> {
        self.versions.get(&ImageKey { tenant: tenant.clone(), digest })
    }
}
