//! Volumes: names that point at immutable versions in the nodes' stores.
//!
//! ```text
//!  Create ──▶ idle ── Lock ──▶ written ── Commit, any number of times ──▶ Unlock ──▶ idle ──▶ Remove
//! ```

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use types::{Digest, DiskSize, FullName, MachineId, Name, NodeId, Secret, Tenant};
use uuid::Uuid;

use super::{ImageKey, Life, State};

/// Number of nodes that store each version.
pub const COPIES: usize = 2;
/// Free space in bytes that a node should have for a copy, however little the volume has grown.
const DIFFERENCE_BYTES_MIN: u64 = 64 << 20;

/// The volumes of all tenants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volumes {
    /// Volumes by name.
    pub named: BTreeMap<(Tenant, Name), Volume>,
    /// The versions that a volume points at, or that a node uses.
    pub versions: BTreeMap<ImageKey, Version>,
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
}

impl Volumes {
    /// Looks up a volume.
    #[must_use]
    pub fn get(&self, name: &FullName) -> Option<&Volume> {
        self.named.get(&(name.tenant.clone(), name.name.clone()))
    }

    /// Looks up a version.
    #[must_use]
    pub fn version(&self, tenant: &Tenant, digest: Digest) -> Option<&Version> {
        self.versions.get(&ImageKey { tenant: tenant.clone(), digest })
    }
}

impl State {
    /// Returns the versions that node `id` must copy, because fewer than [`COPIES`] nodes that are neither lost nor draining have
    /// them. Every node computes the same choice.
    #[must_use]
    pub fn versions_to_copy(&self, id: NodeId) -> Vec<ImageKey> {
        let versions = &self.volumes.versions;
        let stays = |id: &&NodeId| self.nodes.get(id).is_some_and(|node| node.life != Life::Lost && !node.is_draining);
        let is_up = |id: &NodeId| self.nodes.get(id).is_some_and(|node| node.life == Life::Up);
        let is_own = |(_, version): &(&ImageKey, &Version)| {
            let lacking = COPIES.saturating_sub(version.copies.iter().filter(stays).count());
            if lacking == 0 || !version.copies.iter().any(is_up) {
                return false;
            }
            let mut nodes: Vec<_> =
                self.nodes.iter().filter(|(id, node)| node.is_open() && !version.copies.contains(id)).collect();
            nodes.sort_by_cached_key(|(id, node)| {
                // A node that has another version of the volume needs only the difference.
                let others = versions.values().filter(|other| other.volume == version.volume && other.copies.contains(id));
                let present_bytes = others.map(|other| other.data_bytes).max();
                let needed_bytes = version.data_bytes.saturating_sub(present_bytes.unwrap_or(0)).max(DIFFERENCE_BYTES_MIN);
                let rank = Digest::of(format!("{}{id}", version.volume).as_bytes());
                (!node.has_disk_space(needed_bytes), present_bytes.is_none(), rank)
            });
            nodes.iter().take(lacking).any(|(chosen, _)| **chosen == id)
        };
        versions.iter().filter(is_own).map(|(key, _)| key.clone()).collect()
    }
}
