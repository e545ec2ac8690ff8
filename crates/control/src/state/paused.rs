//! Machines that are paused.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use types::{MachineId, NodeId, Secret};

use super::{ImageKey, Life, State};

/// Name of the node label that gives the newest Raft log format that the node can read. A node without the label reads only
/// format 1.
pub const LOG_FORMAT: &str = "farfork-log-format";
/// The log format that supports paused machines.
pub const FORMAT: u8 = 2;

/// All paused machines. Entries are reference-counted because the cluster's state is cloned often.
pub type PausedMachines = BTreeMap<MachineId, Arc<Paused>>;

/// A machine that is paused and saved to disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Paused {
    /// The image with the machine's memory. Each pause produces an image with a different digest.
    pub image: ImageKey,
    /// The nodes that have the image on disk.
    pub copies: Vec<NodeId>,
    /// The machine's state other than its memory image, encoded for the node that resumes the machine.
    pub record: Secret,
    /// The node that has exclusively claimed the machine in order to pause or resume it, and that node's incarnation.
    pub taken: Option<(NodeId, u64)>,
}

/// A change to the cluster's record of a paused machine.
///
/// ```text
///  runs ── Add ──▶ taken ── GiveBack ──▶ paused ── Take ──▶ taken ── Remove ──▶ runs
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
    /// Removes the record: the machine was resumed or killed.
    Remove,
    /// Records that the given node has also stored a copy of the machine's image.
    Copied(NodeId),
}

impl State {
    /// Returns the node that is pausing or resuming a machine. A claim lapses when its node restarts or is declared lost.
    #[must_use]
    pub fn taker(&self, paused: &Paused) -> Option<NodeId> {
        let (id, incarnation) = paused.taken?;
        self.nodes.get(&id).is_some_and(|node| node.incarnation == incarnation && node.life != Life::Lost).then_some(id)
    }

    /// Returns a node that cannot read log entries about paused machines, if there is one.
    #[must_use]
    pub fn node_of_format_1(&self) -> Option<NodeId> {
        self.nodes.iter().find(|(_, node)| !node.facts.labels.contains_key(LOG_FORMAT)).map(|(id, _)| *id)
    }
}

/// Serde encoding of the paused machines at the end of the state. A state in format 2 is a state in format 1, followed by the
/// byte 2 and the paused machines. A state without paused machines is written in format 1.
pub(super) mod appended {
    use serde::de::{Error, SeqAccess, Visitor};
    use serde::{Deserializer, Serialize, Serializer};

    use super::{FORMAT, PausedMachines};

    pub(crate) fn serialize<S: Serializer>(paused: &PausedMachines, to: S) -> Result<S::Ok, S::Error> {
        (FORMAT, paused).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<PausedMachines, D::Error> {
        from.deserialize_tuple(2, Rest)
    }

    struct Rest;

    impl<'de> Visitor<'de> for Rest {
        type Value = PausedMachines;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("the end of a state, or its paused machines")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut rest: A) -> Result<PausedMachines, A::Error> {
            match rest.next_element::<u8>() {
                // Reading the format byte can fail only at the end of the input, which means format 1: there are no paused
                // machines.
                Err(_) | Ok(None) => Ok(PausedMachines::new()),
                Ok(Some(FORMAT)) => rest.next_element()?.ok_or_else(|| Error::invalid_length(1, &self)),
                Ok(Some(other)) => Err(Error::custom(format!("unsupported state format {other}"))),
            }
        }
    }
}
