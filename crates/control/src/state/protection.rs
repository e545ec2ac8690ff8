//! The standbys of machines. docs/design/survival.md has the rules and the reasons why they are safe.

use serde::{Deserialize, Serialize};
use types::{Digest, Epoch, MachineId, Name, NodeId, Secret};

use super::table::Table;
use super::{ImageKey, Life, Place, State};

/// The owned machines that have a standby. A machine keeps its entry while it is paused or moved.
pub type Protections = Table<MachineId, Protection>;

/// The standby of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Protection {
    /// The node that has the machine's latest save, and the only one that may take the machine from its owner. It may be the owner.
    pub standby: NodeId,
    /// Whether the owner has reported that it no longer has the machine.
    pub is_abandoned: bool,
}

/// The save from which a standby continues a machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    /// The machine.
    pub machine: MachineId,
    /// The machine's epoch when the standby decided.
    pub epoch: Epoch,
    /// The image of the save.
    pub image: ImageKey,
    /// The machine's other state, encoded like that of a paused machine.
    pub record: Secret,
    /// The volumes that the machine writes to, each with its version in the save.
    pub volumes: Vec<(Name, Digest)>,
}

impl State {
    /// Returns a machine's standby.
    #[must_use]
    pub fn standby_of(&self, machine: MachineId) -> Option<NodeId> {
        self.protections.get(&machine).map(|protection| protection.standby)
    }

    /// Returns whether a machine waits for its standby, because its owner has lost it, was declared lost, or has left the cluster.
    #[must_use]
    pub fn is_orphaned(&self, machine: MachineId) -> bool {
        let Some(protection) = self.protections.get(&machine) else { return false };
        let Some(Place::On { node, .. }) = self.owned.get(&machine).map(|listed| listed.place) else { return false };

        protection.is_abandoned || self.nodes.get(&node).is_none_or(|owner| owner.life == Life::Lost)
    }
}
