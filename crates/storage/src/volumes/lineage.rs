//! The store's record of the versions from which this node's writes to a volume descend. After the node has lost its
//! membership, it tells whether those writes still continue the volume.

use control::catalog::names;
use control::state::{ImageKey, Volume};
use membership::Membership;
use serde::{Deserialize, Serialize};
use store::{Entry, Store, StoreError};
use types::{Digest, FullName, MachineId, Name, NodeId, Tenant};
use uuid::Uuid;

const KIND: &str = "volume-lineage-1";
/// Number of versions that are remembered. A busy writer publishes that many in two hours.
const VERSIONS_MAX: usize = 256;

/// This node's last writer of a volume, and the ancestors of its writes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Lineage {
    /// The fingerprint of the cluster's CA.
    pub(super) authority: Digest,
    /// The ID under which the node has taken the lock.
    pub(super) node: NodeId,
    pub(super) volume: Uuid,
    pub(super) machine: MachineId,
    tenant: Tenant,
    name: Name,
    /// Versions of the volume, oldest first. Each descends from those before it.
    pub(super) versions: Vec<Digest>,
    /// Whether the writer has ended, and another node has copied its last version.
    pub(super) is_replicated: bool,
}

impl Lineage {
    /// Returns the lineage of a writer that starts from a volume's current version.
    pub(super) fn begin(store: &Store, member: &Membership, name: &FullName, volume: &Volume, machine: MachineId) -> Self {
        let earlier = Self::find(store, volume.id).filter(|earlier| earlier.versions.last() == Some(&volume.digest));
        let versions = match earlier {
            Some(earlier) => earlier.versions,
            None => volume.fallback.into_iter().chain(volume.pending).chain([volume.digest]).collect(),
        };

        Self {
            authority: member.authority_digest(),
            node: member.node(),
            volume: volume.id,
            machine,
            tenant: name.tenant.clone(),
            name: name.name.clone(),
            versions,
            is_replicated: false,
        }
    }

    pub(super) fn find(store: &Store, volume: Uuid) -> Option<Self> {
        store.notes().get(KIND, volume)
    }

    pub(super) fn all(store: &Store) -> Vec<Self> {
        store.notes().all(KIND)
    }

    /// Adds a version that the writer is about to publish.
    pub(super) fn push(&mut self, version: Digest) {
        // The first version stays: the volume returns to it if no later one gets a second copy.
        if self.versions.len() >= VERSIONS_MAX {
            self.versions.remove(1);
        }
        self.versions.push(version);
    }

    pub(super) fn name(&self) -> FullName {
        FullName { tenant: self.tenant.clone(), name: self.name.clone() }
    }

    /// Returns the writer's last state: its own file, or else the last version that it has published.
    pub(super) fn newest(&self, store: &Store) -> Option<Entry> {
        let unpublished = store.entry(&names::volume_writer(&self.tenant, self.volume, self.machine));
        unpublished.filter(|entry| entry.digest.is_some()).or_else(|| {
            let key = ImageKey { tenant: self.tenant.clone(), digest: *self.versions.last()? };
            store.entry(&names::volume_version(&key))
        })
    }

    pub(super) fn write(&self, store: &Store) -> Result<(), StoreError> {
        store.notes().put(KIND, self.volume, self)
    }

    pub(super) fn remove(&self, store: &Store) -> Result<(), StoreError> {
        store.notes().remove(KIND, self.volume)
    }
}
