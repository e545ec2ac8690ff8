//! Machines that are paused.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use types::{MachineId, NodeId, Secret};

use super::{ImageKey, Life, State};

/// The label by which a node says the newest format of the log that it reads. Without it that is 1.
pub const LOG_FORMAT: &str = "farfork-log-format";
/// The format that has paused machines.
pub const FORMAT: u8 = 2;

/// All of them. They are shared, since states are copied often.
pub type PausedMachines = BTreeMap<MachineId, Arc<Paused>>;

/// A machine that is on disks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Paused {
    /// Its memory. Each pause has another digest.
    pub image: ImageKey,
    /// The nodes that have a file of it.
    pub copies: Vec<NodeId>,
    /// What else makes it the machine that it is, for the node that resumes it.
    pub record: Secret,
    /// The node on which it may run, with that node's incarnation: it is being paused or resumed there.
    pub taken: Option<(NodeId, u64)>,
}

/// A change of a paused machine.
///
/// ```text
///  runs ── Add ──▶ taken ── GiveBack ──▶ paused ── Take ──▶ taken ── Remove ──▶ runs
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PauseStep {
    /// The node has stopped and saved the machine, and has taken it until it is gone from memory.
    Add {
        /// As in [`Paused`].
        copies: Vec<NodeId>,
        /// As in [`Paused`].
        record: Secret,
    },
    /// The node is going to run it, and no other one may.
    Take,
    /// It does not run on the node.
    GiveBack,
    /// It is not paused any more: it runs, or was killed.
    Remove,
    /// Another node has a file of it, too.
    Copied(NodeId),
}

impl State {
    /// The node that is pausing or resuming a machine. One that has started again since, or was given up, is not.
    #[must_use]
    pub fn taker(&self, paused: &Paused) -> Option<NodeId> {
        let (id, incarnation) = paused.taken?;
        self.nodes.get(&id).is_some_and(|node| node.incarnation == incarnation && node.life != Life::Lost).then_some(id)
    }

    /// A node that could not read entries about paused machines.
    #[must_use]
    pub fn node_of_format_1(&self) -> Option<NodeId> {
        self.nodes.iter().find(|(_, node)| !node.facts.labels.contains_key(LOG_FORMAT)).map(|(id, _)| *id)
    }
}

/// A state of format 2 is one of format 1, the number 2, and its paused machines. Without any it is written in format 1.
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
                // Reading one byte fails at the end alone.
                Err(_) | Ok(None) => Ok(PausedMachines::new()),
                Ok(Some(FORMAT)) => rest.next_element()?.ok_or_else(|| Error::invalid_length(1, &self)),
                Ok(Some(other)) => Err(Error::custom(format!("a state of format {other}"))),
            }
        }
    }
}
