//! The cluster's replicated log: Raft (by openraft), its durable storage, and the network between members. No other module here
//! imports openraft.
//!
//! ```text
//!  propose, read ──▶ Consensus ──▶ openraft ──append, vote, truncate──▶ Log ──┐
//!  (any node)          │   ▲         │      ──apply──▶ StateMachine ──snapshots────┴──▶ Disk: one redb file
//!                      │   │         │                   └── control::State, in memory
//!             Leading ─┘   └─────────┴──▶ Carrier: to other members, and from them
//! ```
//!
//! | file | holds |
//! |---|---|
//! | [`consensus`] | a member: answers its own node, and other members |
//! | [`leading`] | what the leader does: proposes what the state needs, and keeps Raft's membership in line with it |
//! | [`disk`] | the file: durable transactions, and damage that is reported instead of being read |
//! | [`log`] | entries, the vote, the last entry known to be committed |
//! | [`machine`] | the state machine that entries are applied to, and its snapshots |
//! | [`wire`], [`network`] | messages between members, and the trait that carries them |

mod backend;
pub mod consensus;
pub mod disk;
mod leading;
pub mod log;
pub mod machine;
pub mod network;
pub mod wire;

use std::fmt;

use control::Answer;
use serde::{Deserialize, Serialize};
use types::NodeId;
use uuid::Uuid;

pub use consensus::{Consensus, ConsensusError, Peer};
pub use disk::{Disk, DiskError, Executor};
pub use log::Log;
pub use machine::StateMachine;
pub use network::{Carrier, CarryError, Lane};
pub use wire::Standing;

openraft::declare_raft_types!(
    /// The types that openraft is generic over.
    pub Types:
        D = control::Entry,
        R = Answered,
        NodeId = Member,
        Node = openraft::BasicNode,
);

/// A member of the consensus: a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Member(pub NodeId);

/// The answer to a committed entry. openraft's blank entries have none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answered(pub Option<Answer>);

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// For openraft's own tests of a store, which number members.
impl From<u64> for Member {
    fn from(number: u64) -> Self {
        Self(NodeId::from_uuid(Uuid::from_u128(u128::from(number))))
    }
}
