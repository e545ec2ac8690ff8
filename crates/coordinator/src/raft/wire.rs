//! Messages between members. The transport authenticates the sender; [`Request::voter`] says what only voters may send.

use control::command::{Answer, Command, Key};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::raft::{TransferLeaderRequest, TransferLeaderResponse};
use openraft::type_config::alias::{LogIdOf, StoredMembershipOf, VoteOf};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{Member, Types};

/// The most bytes of a message. The largest is a snapshot: with four million tasks, no two neighbours alike, it has 200 MiB.
pub const MESSAGE_BYTES_MAX: usize = 256 << 20;

/// A request from one member to another. New variants go at the end only.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Append these entries; with none it is the leader's heartbeat.
    Append(AppendEntriesRequest<Types>),
    /// Vote for the sender.
    Vote(VoteRequest<Types>),
    /// Say whether you would vote for the sender.
    PreVote(VoteRequest<Types>),
    /// Install this snapshot.
    Snapshot(Snapshot),
    /// Become the leader.
    TransferLeader(TransferLeaderRequest<Types>),
    /// To the leader: have this command committed.
    Propose {
        /// A command is done only once under the same key.
        key: Option<Key>,
        /// The command.
        command: Command,
    },
    /// To the leader: say up to which entry a linearizable read has to wait.
    Read,
    /// To the leader: the sender's node is alive.
    Alive {
        /// The number of the node's current start.
        incarnation: u64,
    },
}

/// A snapshot of the state.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Snapshot {
    /// The leader's vote.
    pub vote: VoteOf<Types>,
    /// The last entry applied to the state.
    pub last: Option<LogIdOf<Types>>,
    /// The membership as of that entry.
    pub membership: StoredMembershipOf<Types>,
    /// The encoded state.
    pub state: Vec<u8>,
}

/// The answer to a [`Request`]. New variants go at the end only.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Response {
    /// To [`Request::Append`].
    Append(AppendEntriesResponse<Types>),
    /// To [`Request::Vote`] and [`Request::PreVote`].
    Vote(VoteResponse<Types>),
    /// To [`Request::Snapshot`].
    Snapshot(SnapshotResponse<Types>),
    /// To [`Request::TransferLeader`].
    TransferLeader(TransferLeaderResponse<Types>),
    /// The command was committed, with this answer.
    Answered(Answer),
    /// The state may be read once this entry has been applied.
    ReadAt(Option<u64>),
    /// The standing of the sender's node in the cluster.
    Heard(Standing),
    /// This member does not lead, and has done nothing. The leader and its address, if known.
    NotLeader(Option<(Member, String)>),
    /// It was not committed in time, but may still be.
    NoQuorum,
    /// The sender may not ask this.
    Forbidden,
    /// This member does not take part any more, until it is started again.
    Stopped(String),
}

/// A node's standing in the cluster, as of its current start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Standing {
    /// It is registered.
    Known,
    /// It has to register, with a higher number for its start than this.
    Unknown {
        /// The number of the last start that the cluster knows of, or 0.
        above: u64,
    },
    /// It was removed or revoked.
    Out,
}

/// Why bytes are not a valid message.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum MessageError {
    #[error("{bytes} bytes where {max} are allowed")]
    TooLong { bytes: usize, max: usize },
    #[error("it does not decode: {0}")]
    Malformed(String),
    #[error("{0} bytes after its end")]
    Trailing(usize),
}

impl Request {
    /// If only voters may send this request: the voter in whose name it is sent.
    #[must_use]
    pub fn voter(&self) -> Option<Member> {
        let vote = match self {
            Self::Append(request) => &request.vote,
            Self::Vote(request) | Self::PreVote(request) => &request.vote,
            Self::Snapshot(snapshot) => &snapshot.vote,
            Self::TransferLeader(request) => request.from_leader(),
            Self::Propose { .. } | Self::Read | Self::Alive { .. } => return None,
        };
        Some(vote.leader_id.node_id)
    }
}

/// Encodes a message.
///
/// # Panics
/// Never: messages are plain data.
#[must_use]
pub fn encode(message: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(message).expect("messages are plain data")
}

/// Decodes a message, which may come from anybody.
///
/// # Errors
/// [`MessageError`].
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, MessageError> {
    if bytes.len() > MESSAGE_BYTES_MAX {
        return Err(MessageError::TooLong { bytes: bytes.len(), max: MESSAGE_BYTES_MAX });
    }
    match postcard::take_from_bytes(bytes) {
        Ok((message, [])) => Ok(message),
        Ok((_, rest)) => Err(MessageError::Trailing(rest.len())),
        Err(error) => Err(MessageError::Malformed(error.to_string())),
    }
}
