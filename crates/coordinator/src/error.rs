//! Why the cluster cannot do what it was asked.

use api::ErrorCode;
use control::command::Refusal;
use thiserror::Error;
use types::{FullName, MachineId, NodeId};

use crate::outputs::StoreError;
use crate::raft::ConsensusError;

/// Why an operation of the cluster failed or was refused.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum ClusterError {
    #[error("this node is not in a cluster")]
    Alone,
    #[error(transparent)]
    Consensus(#[from] ConsensusError),
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("no node {0}")]
    UnknownNode(String),
    #[error("{given} names {count} nodes")]
    AmbiguousNode { given: String, count: usize },
    #[error("this voter cannot sign certificates: it has no passphrase for the key of the cluster's authority")]
    Sealed,
    #[error("the operating system gives no random numbers")]
    NoRandomness,
    #[error("there is no room for {left} of {count} machines: {why}")]
    NoPlace { count: u64, left: u64, why: String },
    #[error("no node that is up has all of this image")]
    ImageLost,
    #[error("node {node} cannot be reached: {detail}")]
    NodeAway { node: NodeId, detail: String },
    #[error("node {node} was asked, and did not answer: {detail}")]
    NoAnswer { node: NodeId, detail: String },
    #[error("machines on {count} nodes have an id that ends in {given}")]
    AmbiguousMachine { given: String, count: usize },
    #[error("node {0} is the only voter")]
    LastVote(NodeId),
    #[error("the cluster has a template called {0}")]
    NameTaken(FullName),
    #[error("the cluster has another template called {0}, which no node that is up has all of")]
    NameOfLost(FullName),
    #[error("the job was not accepted: {0}")]
    NotKept(String),
    #[error("no job {0}")]
    UnknownJob(String),
    #[error("{given} names {count} jobs")]
    AmbiguousJob { given: String, count: usize },
    #[error("no node that answers has the output of task {task} of job {job}")]
    OutputLost { job: String, task: u32 },
    #[error(transparent)]
    Outputs(#[from] StoreError),
    #[error("task {task} of job {job} has not ended")]
    TaskRuns { job: String, task: u32 },
    #[error("job {job} has no task {task}")]
    UnknownTask { job: String, task: u32 },
    #[error("machine {machine} is of an image that only {node} knows: its forks run there")]
    NotTheClusters { machine: String, node: String },
    #[error("machine {0} is paused")]
    Paused(MachineId),
    #[error("no node that is up has a copy of paused machine {0}")]
    NoCopy(MachineId),
    #[error("node {0} runs a farfork that knows no paused machines")]
    OlderNode(String),
}

impl ClusterError {
    /// The code that programs match on.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Alone => ErrorCode::NoCluster,
            Self::Consensus(ConsensusError::NoQuorum { .. }) => ErrorCode::NoQuorum,
            Self::Consensus(ConsensusError::Unknown { .. }) => ErrorCode::OutcomeUnknown,
            Self::Consensus(ConsensusError::Forbidden { .. }) => ErrorCode::NotAVoter,
            Self::Consensus(ConsensusError::Stopped { .. }) => ErrorCode::LogFailed,
            Self::Refused(_) => ErrorCode::Refused,
            Self::UnknownNode(_) => ErrorCode::UnknownNode,
            Self::AmbiguousNode { .. } => ErrorCode::AmbiguousId,
            Self::Sealed => ErrorCode::AuthoritySealed,
            Self::NoRandomness => ErrorCode::Host,
            Self::NoPlace { .. } | Self::ImageLost => ErrorCode::NoPlace,
            Self::NodeAway { .. } => ErrorCode::Unreachable,
            Self::NoAnswer { .. } => ErrorCode::NoAnswer,
            Self::AmbiguousMachine { .. } => ErrorCode::AmbiguousId,
            Self::NotKept(_) => ErrorCode::NoQuorum,
            Self::UnknownJob(_) | Self::UnknownTask { .. } => ErrorCode::UnknownJob,
            Self::AmbiguousJob { .. } => ErrorCode::AmbiguousId,
            Self::OutputLost { .. } => ErrorCode::OutputLost,
            Self::TaskRuns { .. } => ErrorCode::NotReady,
            Self::Outputs(StoreError::Full { .. }) => ErrorCode::StoreFull,
            Self::Outputs(StoreError::Io { .. }) => ErrorCode::Store,
            Self::Paused(_) => ErrorCode::NotReady,
            Self::NoCopy(_) => ErrorCode::NoPlace,
            Self::LastVote(_) | Self::OlderNode(_) => ErrorCode::Refused,
            Self::NameTaken(_) | Self::NameOfLost(_) => ErrorCode::NameTaken,
            Self::NotTheClusters { .. } => ErrorCode::UnknownImage,
        }
    }

    /// What to do about it, in one line.
    #[must_use]
    pub fn remedy(&self) -> String {
        let fixed = match self {
            Self::Alone => {
                "begin a cluster with `farfork cluster init`, or join one with `farfork cluster join`; `farfork up` makes one on this host"
            }
            Self::Consensus(error) => error.remedy(),
            Self::Refused(refusal) => refusal.remedy(),
            Self::UnknownNode(_) => "`farfork node ls` lists them",
            Self::AmbiguousNode { .. } => "give more of its id, or its name",
            Self::Sealed => "start it with --ca-passphrase-file, or ask another voter",
            Self::NoRandomness => "look whether the system gives randomness (getrandom)",
            Self::NoPlace { .. } => "`farfork explain` says what each node lacks; ask for fewer, or add nodes",
            Self::ImageLost => {
                "start the nodes that had it, or bring a template back from its backup: farfork template import NAME FILE"
            }
            Self::NoAnswer { .. } => "`farfork ls` says what it did; ask again once it is heard",
            Self::NotKept(_) => "submit it again with the same key; look which voters run and have room on their disks",
            Self::UnknownJob(_) => {
                "`farfork job ls` lists jobs; they are forgotten a day after they ended, and their ids are shortened from the end"
            }
            Self::AmbiguousJob { .. } => "give more digits from the end of the id",
            Self::TaskRuns { .. } => "wait for it: farfork job wait",
            Self::OutputLost { .. } => "start the nodes again that ran it (`farfork explain` names them), or submit it anew",
            Self::Outputs(error) => error.remedy(),
            Self::UnknownTask { .. } => "tasks are numbered from 0: `farfork job show` says how many there are",
            Self::AmbiguousMachine { .. } => "give more digits from the end of the id",
            Self::Paused(_) => "`farfork resume` has it run again",
            Self::NoCopy(_) => "start one of the nodes that have it (farfork ls --paused)",
            Self::OlderNode(_) => "upgrade that node, or remove it",
            Self::LastVote(_) => "give another node a vote first: nobody could ever decide anything again",
            Self::NotTheClusters { .. } => "make it known with `farfork image save` or `template build`, and fork that name",
            Self::NameTaken(_) => "take another name, or remove that one (farfork template rm)",
            Self::NameOfLost(_) => {
                "start the nodes that had it; or give it up (farfork template rm), and import this one again"
            }
            Self::NodeAway { .. } => "look at that node; `farfork node ls` says whether it is heard",
        };
        fixed.to_owned()
    }
}
