//! Machines that a stopping node has saved to its own store, and that the log does not list as paused yet (decision 65).
//!
//! While a machine has such a note, the catalog leaves its image alone, its volumes stay locked, and no node restores it from a
//! checkpoint.

use control::Tick;
use control::catalog::names;
use control::state::ImageKey;
use membership::LocalNode;
use node::NodeError;
use node::settings::Record;
use serde::{Deserialize, Serialize};
use store::Store;
use types::{Digest, FullName, MachineId, NodeId};
use uuid::Uuid;

const KIND: &str = "saved-machine-1";
const RECORDED_KIND: &str = "recorded-machine-1";
const RESUMED_KIND: &str = "resumed-machine-1";

/// Everything that is needed to record a saved machine as paused.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SavedMachine {
    /// The fingerprint of the CA of the machine's cluster, or [`Self::no_authority`].
    pub authority: Digest,
    /// The ID that the node had when it saved the machine.
    pub node: NodeId,
    /// The image with the machine's memory.
    pub image: ImageKey,
    /// The machine's settings and history.
    pub record: Record,
    /// Whether the machine was in a move whose outcome was unknown.
    pub was_moving: bool,
    /// Whether the machine was paused outside a cluster, rather than saved by a stop. A start does not resume it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_paused: bool,
    /// Whether another node was the machine's standby, and may have taken it over since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_leased: bool,
    /// Idempotency key of the log entry that records the machine.
    pub key: Uuid,
}

impl SavedMachine {
    /// Returns the authority of a machine that was saved outside a cluster. It continues in any cluster that its node joins.
    #[must_use]
    pub fn no_authority() -> Digest {
        Digest::of(b"")
    }

    /// Describes a machine that a node outside a cluster has saved.
    #[must_use]
    pub fn standalone(node: NodeId, image: ImageKey, record: Record, is_paused: bool) -> Self {
        let authority = Self::no_authority();
        Self { authority, node, image, record, was_moving: false, is_paused, was_leased: false, key: Uuid::now_v7() }
    }

    /// Looks up a saved machine.
    #[must_use]
    pub fn find(store: &Store, id: MachineId) -> Option<Self> {
        store.notes().get(KIND, id)
    }

    /// Lists the saved machines, oldest first.
    #[must_use]
    pub fn all(store: &Store) -> Vec<Self> {
        store.notes().all(KIND)
    }

    /// Lists the saved machines of a node's present cluster, oldest first.
    #[must_use]
    pub fn unrecorded(local: &LocalNode) -> Vec<Self> {
        let mut all = Self::all(local.store());
        all.retain(|saved| saved.belongs_to(local));
        all
    }

    /// Looks up a saved machine of a node's present cluster.
    #[must_use]
    pub fn find_unrecorded(local: &LocalNode, id: MachineId) -> Option<Self> {
        Self::find(local.store(), id).filter(|saved| saved.belongs_to(local))
    }

    fn belongs_to(&self, local: &LocalNode) -> bool {
        self.authority == Self::no_authority() || local.member().is_ok_and(|member| self.authority == member.authority_digest())
    }

    /// Returns whether a name in the store is the image of a saved machine.
    #[must_use]
    pub fn owns(store: &Store, name: &FullName) -> bool {
        names::paused_machine(&name.name).is_some_and(|id| store.notes().contains(KIND, id))
    }

    /// Lists the machines whose notes are corrupt, each with the name of its image.
    #[must_use]
    pub fn corrupt(store: &Store) -> Vec<(MachineId, FullName)> {
        let files = store.entries().into_iter().map(|entry| entry.name).filter(|file| Self::owns(store, file));
        let machines = files.filter_map(|file| Some((names::paused_machine(&file.name)?, file)));
        machines.filter(|(id, _)| Self::find(store, *id).is_none()).collect()
    }

    /// Returns the name of the machine's image in the store.
    #[must_use]
    pub fn file(&self) -> FullName {
        names::paused(self.record.id, &self.image)
    }

    /// Writes the note durably. Blocks on the disk.
    ///
    /// # Errors
    /// If the store cannot be written.
    pub fn write(&self, store: &Store) -> Result<(), NodeError> {
        Ok(store.notes().put(KIND, self.record.id, self)?)
    }

    /// Removes a machine's note. The catalog then deletes its image, unless the log lists it. Blocks on the disk.
    ///
    /// # Errors
    /// If the store cannot be written.
    pub fn remove(store: &Store, id: MachineId) -> Result<(), NodeError> {
        Ok(store.notes().remove(KIND, id)?)
    }
}

/// A saved machine that was proposed to the log. A recovery may continue from a voter that lacks the entry, so this note stays
/// until the machine has resumed. It does not keep the image.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RecordedMachine {
    /// The machine.
    pub saved: SavedMachine,
    /// The cluster's time before the entry.
    pub at: Tick,
    /// The node of the cluster's last recovery before the entry.
    pub recovered_by: Option<NodeId>,
}

impl RecordedMachine {
    /// Lists the recorded machines, oldest first.
    #[must_use]
    pub fn all(store: &Store) -> Vec<Self> {
        store.notes().all(RECORDED_KIND)
    }

    /// Writes the note durably. Blocks on the disk.
    ///
    /// # Errors
    /// If the store cannot be written.
    pub fn write(&self, store: &Store) -> Result<(), NodeError> {
        Ok(store.notes().put(RECORDED_KIND, format!("{}.{}", self.saved.record.id, self.saved.image.digest), self)?)
    }

    /// Removes the note of the pause with this image. Blocks on the disk.
    ///
    /// # Errors
    /// If the store cannot be written.
    pub fn remove(store: &Store, id: MachineId, image: Digest) -> Result<(), NodeError> {
        Ok(store.notes().remove(RECORDED_KIND, format!("{id}.{image}"))?)
    }
}

/// A machine that this node resumes, and whose requester may not have heard of that yet. The note keeps the machine's image.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ResumedMachine {
    /// The image that the machine is resumed from.
    pub image: ImageKey,
    /// The machine's settings and history in that image.
    pub record: Record,
    /// A time-ordered ID from the beginning of the resume.
    pub began: Uuid,
}

impl ResumedMachine {
    /// Lists the resumed machines, the latest resume first.
    #[must_use]
    pub fn all(store: &Store) -> Vec<Self> {
        let mut all: Vec<Self> = store.notes().all(RESUMED_KIND);
        all.sort_by_key(|resumed| std::cmp::Reverse(resumed.began));
        all
    }

    /// Returns whether a name in the store is the image of a resumed machine.
    #[must_use]
    pub fn owns(store: &Store, name: &FullName) -> bool {
        names::paused_machine(&name.name).is_some() && store.notes().contains(RESUMED_KIND, &name.name)
    }

    /// Returns the name of the machine's image in the store.
    #[must_use]
    pub fn file(&self) -> FullName {
        names::paused(self.record.id, &self.image)
    }

    /// Writes the note durably. Blocks on the disk.
    ///
    /// # Errors
    /// If the store cannot be written.
    pub fn write(&self, store: &Store) -> Result<(), NodeError> {
        Ok(store.notes().put(RESUMED_KIND, self.file().name, self)?)
    }

    /// Removes the note. Blocks on the disk.
    ///
    /// # Errors
    /// If the store cannot be written.
    pub fn remove(&self, store: &Store) -> Result<(), NodeError> {
        Ok(store.notes().remove(RESUMED_KIND, self.file().name)?)
    }
}
