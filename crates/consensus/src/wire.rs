//! Messages between members. The transport authenticates the sender; [`Request::voter`] identifies voter-only requests.

use control::command::{Command, CommandResponse, Key};
use control::place::{Load, Loads};
use control::state::Resources;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::raft::{TransferLeaderRequest, TransferLeaderResponse};
use openraft::type_config::alias::{LogIdOf, StoredMembershipOf, VoteOf};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{Member, Types};

/// Maximum size of a message in bytes. The largest message is a snapshot, which takes 200 MiB in the worst case: four million
/// tasks, with no two consecutive tasks in the same state.
pub const MESSAGE_BYTES_MAX: usize = 256 << 20;

/// A request from one member to another. Add new variants only at the end, to keep the encoding compatible.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Raft's AppendEntries. Without entries it is the leader's heartbeat.
    Append(AppendEntriesRequest<Types>),
    /// Raft's RequestVote.
    Vote(Candidacy),
    /// Raft's PreVote: would the receiver vote for the sender?
    PreVote(Candidacy),
    /// Raft's InstallSnapshot.
    Snapshot(Snapshot),
    /// Tells the receiver to take over as leader.
    TransferLeader(TransferLeaderRequest<Types>),
    /// To the leader: commit this command.
    Propose {
        /// Idempotency key: a command is applied only once per key.
        key: Option<Key>,
        /// The command.
        command: Command,
    },
    /// To the leader: return the read index, the entry that a linearizable read has to wait for.
    Read,
    /// To the leader: a heartbeat that shows that the sending node is alive.
    Alive {
        /// The node's incarnation, which increases with each restart.
        incarnation: u64,
    },
    /// Like `Alive`, with the load.
    AliveWith {
        /// The node's incarnation.
        incarnation: u64,
        /// The node's load.
        load: Load,
    },
    /// To the leader: return the loads of all nodes.
    Loads,
    /// To the leader: new tasks must leave this much for the sender's running and waiting machines.
    Demand(Resources),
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

/// The response to a [`Request`]. Add new variants only at the end, to keep the encoding compatible.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Response {
    /// Response to [`Request::Append`].
    Append(Appended),
    /// Response to [`Request::Vote`] and [`Request::PreVote`].
    Vote(VoteResponse<Types>),
    /// Response to [`Request::Snapshot`].
    Snapshot(SnapshotResponse<Types>),
    /// Response to [`Request::TransferLeader`].
    TransferLeader(TransferLeaderResponse<Types>),
    /// The command was committed, with this result.
    EntryResult(CommandResponse),
    /// Response to [`Request::Read`]: the log index that the requester must have applied before it reads its replica.
    ReadAt(Option<u64>),
    /// Response to [`Request::Alive`].
    Heard(Registration),
    /// The receiver is not the leader, and did not process the request. Contains the leader's ID and address, if known.
    NotLeader(Option<(Member, String)>),
    /// No quorum was reached in time. A proposed command may still be committed.
    NoQuorum,
    /// The sender may not make this request.
    Forbidden,
    /// Raft has stopped on the receiver, until that node is restarted.
    Stopped(String),
    /// Response to [`Request::Loads`].
    Loads(Loads),
    /// Response to [`Request::Demand`].
    Noted,
}

/// A request for a vote.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Candidacy {
    vote: VoteOf<Types>,
    last_log_id: Option<LogIdOf<Types>>,
    /// Whether the leader of the previous term has handed over to the candidate, which ends its lease.
    is_handover: bool,
}

impl Candidacy {
    pub(crate) fn of(request: &VoteRequest<Types>) -> Self {
        Self { vote: request.vote, last_log_id: request.last_log_id, is_handover: request.leadership_transfer_from.is_some() }
    }

    /// Returns the request for a voter whose vote is `current`. A handover that arrives late does not end the lease of a newer leader.
    pub(crate) fn to_request(&self, current: VoteOf<Types>) -> VoteRequest<Types> {
        let follows_previous = self.vote.leader_id.term.checked_sub(1) == Some(current.leader_id.term);
        let leadership_transfer_from = (self.is_handover && follows_previous).then_some(current);
        VoteRequest { vote: self.vote, last_log_id: self.last_log_id, leadership_transfer_from }
    }
}

/// The outcome of a [`Request::Append`]. It leaves out the log IDs that the leader knows from its request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Appended {
    /// The follower has all entries of the request.
    All,
    /// The follower has the entries up to this one.
    UpTo(Option<LogIdOf<Types>>),
    /// The follower lacks the entry that precedes those of the request.
    Conflict,
    /// The follower has seen this later vote.
    HigherVote(VoteOf<Types>),
}

/// Registration status of a node's current incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Registration {
    /// The node is registered.
    Known,
    /// The node has to register, with an incarnation higher than `above`.
    Unknown {
        /// The last incarnation that the cluster knows, or 0.
        above: u64,
    },
    /// The node was removed or revoked.
    Out,
    /// The node is a pool's worker, and was removed while it was lost. It has to kill its machines, and register again.
    Expired,
}

/// Reason why bytes are not a valid message.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum MessageError {
    #[error("the message has {bytes} bytes, more than the limit of {max}")]
    TooLong { bytes: usize, max: usize },
    #[error("cannot decode the message: {0}")]
    Malformed(String),
    #[error("the message has {0} trailing bytes")]
    Trailing(usize),
}

impl Request {
    /// For a Raft protocol message, returns the voter that the message claims to be from. Returns `None` for requests that any
    /// member may send.
    #[must_use]
    pub fn voter(&self) -> Option<Member> {
        let vote = match self {
            Self::Append(request) => &request.vote,
            Self::Vote(request) | Self::PreVote(request) => &request.vote,
            Self::Snapshot(snapshot) => &snapshot.vote,
            Self::TransferLeader(request) => request.from_leader(),
            Self::Propose { .. } | Self::Read | Self::Alive { .. } | Self::AliveWith { .. } | Self::Loads | Self::Demand(_) => {
                return None;
            }
        };
        Some(vote.leader_id.node_id)
    }
}

impl Appended {
    /// Converts the follower's result.
    pub(crate) fn of(result: AppendResult<Types>) -> Self {
        match result {
            Ok(last) => Self::UpTo(last),
            Err(AppendError::Conflict { log_id: _, hint: _ }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }

    /// Returns the result of a request whose entries follow `previous` and end with `last`, or `None` if it cannot have this one.
    pub(crate) fn into_result(
        self,
        previous: Option<LogIdOf<Types>>,
        last: Option<LogIdOf<Types>>,
    ) -> Option<AppendResult<Types>> {
        Some(match self {
            Self::All => Ok(last),
            Self::UpTo(matching) => Ok(matching),
            Self::Conflict => Err(AppendError::Conflict { log_id: previous?, hint: None }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// Encodes a message.
///
/// # Panics
/// Never: postcard can encode every message type.
#[must_use]
pub fn encode(message: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(message).expect("postcard can encode every message type")
}

/// Decodes an untrusted message.
///
/// # Errors
/// Fails if the message is too long, is malformed, or has trailing bytes.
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds with the same log format share a cluster, so an update of the Raft library must not change these bytes.
    #[test]
    fn outcomes_of_an_append_keep_their_encoding() {
        assert_eq!(encode(&Appended::All), [0]);
        assert_eq!(encode(&Appended::UpTo(None)), [1, 0]);
        assert_eq!(encode(&Appended::Conflict), [2]);
    }

    #[test]
    fn handover_is_one_flag_and_ends_only_the_lease_of_the_previous_term() {
        let member = Member(types::NodeId::from_uuid(uuid::Uuid::nil()));
        let leader = |term| VoteOf::<Types>::new_committed(term, member);
        let vote = VoteOf::<Types>::new(8, member);
        let handover = Candidacy::of(&VoteRequest { vote, last_log_id: None, leadership_transfer_from: Some(leader(7)) });
        assert_eq!(encode(&handover), [encode(&vote), vec![0, 1]].concat());

        assert_eq!(handover.to_request(leader(7)).leadership_transfer_from, Some(leader(7)));
        assert_eq!(handover.to_request(leader(8)).leadership_transfer_from, None);

        let election = Candidacy { is_handover: false, ..handover };
        assert_eq!(election.to_request(leader(7)).leadership_transfer_from, None);
    }
}
