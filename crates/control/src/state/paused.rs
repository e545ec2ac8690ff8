//! Machines that are paused.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use types::{MachineId, NodeId, Secret};

use super::{ImageKey, Life, State};

/// Label with the newest log format that a node can read. The default is 1.
pub const LOG_FORMAT: &str = "farfork-log-format";
/// The log format that supports paused machines.
pub const FORMAT: u8 = 2;

/// All paused machines. Entries are shared because the state is cloned often.
pub type PausedMachines = BTreeMap<MachineId, Arc<Paused>>;

/// A machine that is paused and saved to disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Paused {
    /// The memory image. Each pause has a different digest.
    pub image: ImageKey,
    /// The nodes that have the image on disk.
    pub copies: Vec<NodeId>,
    /// The rest of the machine's state, for the node that resumes it.
    pub record: Secret,
    /// The node that has exclusively claimed the machine in order to pause or resume it, and that node's incarnation.
    pub taken: Option<(NodeId, u64)>,
}

/// A change of a paused machine.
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
        /// The rest of the machine's state, for the node that resumes it.
        record: Secret,
    },
    /// Claims the machine in order to resume it. No other node may run it.
    Take,
    /// Releases the claim: the machine is not running on the node.
    GiveBack,
    /// Removes the record: the machine was resumed or killed.
    Remove,
    /// Records a copy on another node.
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

/// Format 2 is format 1 followed by the byte 2 and the paused machines. A state without paused machines is written in format 1.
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
                // Reading one byte fails only at the end of the input.
                Err(_) | Ok(None) => Ok(PausedMachines::new()),
                Ok(Some(FORMAT)) => rest.next_element()?.ok_or_else(|| Error::invalid_length(1, &self)),
                Ok(Some(other)) => Err(Error::custom(format!("unsupported state format {other}"))),
            }
        }
    }
}
