//! Raft consensus, built on openraft. No other crate imports openraft.
//!
//! Every node keeps a replica of the cluster's state, [`control::State`]. A change is a command that the leader appends to the
//! replicated log. Once a majority of the voters has persisted the entry, it is committed, and every node applies it to its
//! replica. Learners replicate the log but do not vote.
//!
//! Any node can propose a command or request a linearizable read; both are forwarded to the leader. A node can also read its
//! own replica without any message, which may be stale.
//!
//! ```text
//!  propose, read ──▶ Consensus ──▶ openraft ──append, vote, truncate──▶ Log ───┐
//!  (any node)          │   ▲         │      ──apply──▶ StateMachine ──snapshots┴──▶ Disk: one redb file
//!                      │   │         │                   └── control::State, in memory
//!             Leading ─┘   └─────────┴──▶ Transport: to other members, and from them
//! ```
//!
//! | file | contents |
//! |---|---|
//! | [`consensus`] | a Raft member: proposals, reads, and requests from other members |
//! | [`leading`] | the leader's control loop, and Raft membership changes |
//! | `changes` | subscriptions to changes of the state |
//! | `keys` | the idempotency keys of this member's requests |
//! | [`disk`] | the database file: durable transactions and corruption detection |
//! | [`log`] | log storage: entries, the vote and the commit index |
//! | [`machine`] | the state machine that entries are applied to, and its snapshots |
//! | [`recovery`] | a new log from that of one surviving member |
//! | [`wire`], [`network`] | messages between members, and the transport trait |

#![forbid(unsafe_code)]

mod addresses;
mod backend;
mod changes;
pub mod consensus;
pub mod disk;
mod keys;
mod leading;
pub mod log;
pub mod machine;
pub mod network;
pub mod recovery;
pub mod wire;

use control::CommandResponse;
use serde::{Deserialize, Serialize};
use types::NodeId;
use uuid::Uuid;

pub use self::consensus::{Consensus, ConsensusError, Peer, RequestKey};
pub use changes::Changes;
pub use disk::{Disk, DiskError, Executor};
pub use log::Log;
pub use machine::StateMachine;
pub use network::{Lane, Transport, TransportError};
pub use wire::Registration;

openraft::declare_raft_types!(
    /// The types that openraft is generic over.
    pub Types:
        D = control::Entry,
        R = EntryResult,
        NodeId = Member,
        Node = openraft::BasicNode,
);

/// ID of a Raft member, which is the ID of its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, derive_more::Display)]
pub struct Member(pub NodeId);

/// Result of applying a committed entry. `None` for openraft's blank entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryResult(pub Option<CommandResponse>);

/// Needed by openraft's storage test suite, which creates member IDs from integers.
impl From<u64> for Member {
    fn from(number: u64) -> Self {
        Self(NodeId::from_uuid(Uuid::from_u128(u128::from(number))))
    }
}
