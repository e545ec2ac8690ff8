//! Machines that are paused.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use types::{MachineId, NodeId, Secret};

use super::{ImageKey, Life, State};

/// Label that encodes a machine's name in stored records and between nodes.
pub const NAME_LABEL: &str = "farfork.name";

/// All paused machines. Entries are reference-counted because the cluster's state is cloned often.
pub type PausedMachines = BTreeMap<MachineId, Arc<Paused>>;

/// A machine that is paused and saved to disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Paused {
    /// The image with the machine's memory. Each pause produces an image with a different digest.
    pub image: ImageKey,
    /// The nodes that have the image on disk, by the IDs that they had at the time. See [`State::copies_of`].
    pub copies: Vec<NodeId>,
    /// The machine's state other than its memory image, encoded for the node that resumes the machine.
    pub record: Secret,
    /// The node that has exclusively claimed the machine in order to pause or resume it, and that node's incarnation.
    pub taken: Option<(NodeId, u64)>,
}

/// A change to the cluster's record of a paused machine.
///
/// ```text
///  runs ── Add ──▶ taken ── GiveBack ──▶ paused ── Take ──▶ taken ── Resumed ──▶ runs
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PauseStep {
    /// The node has stopped and saved the machine. It keeps its exclusive claim until it has freed the machine's memory.
    Add {
        /// The nodes that have the machine's image on disk.
        copies: Vec<NodeId>,
        /// The machine's state other than its memory image, encoded for the node that resumes the machine.
        record: Secret,
    },
    /// The node claims the machine in order to resume it. While the claim lasts, no other node may run the machine.
    Take,
    /// The node releases its claim on the machine. The machine is not running there, and stays paused.
    GiveBack,
    /// Removes the record: the machine was killed. Before log format 9, it may also have been resumed.
    Remove,
    /// Records that the given node has also stored a copy of the machine's image.
    Copied(NodeId),
    /// Removes the record: the node runs the machine, and is its owner.
    Resumed,
}

impl State {
    /// Returns the current IDs of the nodes that have a paused machine's image on disk.
    #[must_use]
    pub fn copies_of(&self, paused: &Paused) -> Vec<NodeId> {
        self.current_ids(paused.copies.iter().copied())
    }

    /// Returns the node that is pausing or resuming a machine. A claim lapses when its node restarts or is declared lost.
    #[must_use]
    pub fn taker(&self, paused: &Paused) -> Option<NodeId> {
        let (id, incarnation) = paused.taken?;
        self.nodes.get(&id).is_some_and(|node| node.incarnation == incarnation && node.life != Life::Lost).then_some(id)
    }
}
