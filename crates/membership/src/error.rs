//! Errors of cluster operations.

use api::ErrorCode;
use consensus::ConsensusError;
use control::command::Refusal;
use thiserror::Error;
use types::{FullName, MachineId, Name, NodeId};

/// Reason why a cluster operation failed or was refused.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum ClusterError {
    #[error("this node is not in a cluster")]
    Alone,
    #[error(transparent)]
    Consensus(#[from] ConsensusError),
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("node {0} not found")]
    UnknownNode(String),
    #[error("{given} is ambiguous: it matches {count} nodes")]
    AmbiguousNode { given: String, count: usize },
    #[error("this voter cannot sign certificates: it has no passphrase for the cluster's CA key")]
    Sealed,
    #[error("cannot get random numbers from the operating system")]
    NoRandomness,
    #[error("there is no room for {left} of {count} machines: {why}")]
    NoPlace { count: u64, left: u64, why: String },
    #[error("no node that is up has a complete copy of this image")]
    ImageLost,
    #[error("node {node} cannot be reached: {detail}")]
    NodeUnreachable { node: NodeId, detail: String },
    #[error("no response from node {node}: {detail}")]
    NoAnswer { node: NodeId, detail: String },
    #[error("machine ID {given} is ambiguous: it matches machines on {count} nodes")]
    AmbiguousMachine { given: String, count: usize },
    #[error("machine {given} may be on {node}, which does not respond; no other node has it")]
    MachineUnreachable { given: String, node: String },
    #[error("machine {given} was saved when node {node} stopped, and the cluster has not recorded it yet")]
    MachineUnrecorded { given: String, node: String },
    #[error("machine {id} has lost its node, and its standby {standby} has not taken it over yet")]
    MachineOrphaned { id: MachineId, standby: String },
    #[error("machine {given} not found: it was lost, because {cause}")]
    MachineLost { given: String, cause: String },
    #[error("node {0} is the only voter")]
    LastVote(NodeId),
    #[error("the cluster already has a template called {0}")]
    NameTaken(FullName),
    #[error("the cluster already has a different template called {0}, and no node that is up has a complete copy of it")]
    NameTakenByLostTemplate(FullName),
    #[error("machine {machine} was forked from an image that only {node} knows, so its forks run on that node")]
    LocalImage { machine: String, node: String },
    #[error("machine {0} is paused")]
    Paused(MachineId),
    #[error("machine {0} is paused, and the node is stopping")]
    PausedAtStop(MachineId),
    #[error("no node that is up has a copy of paused machine {0}")]
    NoCopy(MachineId),
    #[error("the latest data of volume {name} is on node {node}, which does not supply it: {detail}")]
    VolumeUnavailable { name: FullName, node: String, detail: String },
    #[error("volume {name} is in use: machine {machine} on node {node} writes to it")]
    VolumeInUse { name: Name, machine: MachineId, node: String },
    #[error("volume {name} is in use: paused machine {machine} holds it")]
    VolumeHeld { name: Name, machine: MachineId },
}

impl ClusterError {
    /// Returns the machine-readable error code.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Alone => ErrorCode::NoCluster,
            Self::Consensus(ConsensusError::NoQuorum { .. }) => ErrorCode::NoQuorum,
            Self::Consensus(ConsensusError::Unknown { .. }) => ErrorCode::OutcomeUnknown,
            Self::Consensus(ConsensusError::Forbidden { .. }) => ErrorCode::NotAVoter,
            Self::Consensus(ConsensusError::Stopped { .. }) => ErrorCode::LogFailed,
            Self::Refused(Refusal::UnknownVolume(_)) => ErrorCode::UnknownVolume,
            Self::Refused(Refusal::VolumeExists(_) | Refusal::MachineNameTaken { .. }) => ErrorCode::NameTaken,
            Self::Refused(Refusal::VolumeLocked { .. }) | Self::VolumeInUse { .. } | Self::VolumeHeld { .. } => {
                ErrorCode::VolumeInUse
            }
            Self::Refused(Refusal::NetworkElsewhere { .. }) => ErrorCode::NetworkElsewhere,
            Self::Refused(Refusal::NetworkInMove(_)) => ErrorCode::Busy,
            Self::Refused(Refusal::NetworkInUse(_)) => ErrorCode::NetworkInUse,
            Self::Refused(Refusal::UnknownSecret(_)) => ErrorCode::UnknownSecret,
            Self::Refused(_) => ErrorCode::Refused,
            Self::VolumeUnavailable { .. } => ErrorCode::SourceLost,
            Self::UnknownNode(_) => ErrorCode::UnknownNode,
            Self::AmbiguousNode { .. } => ErrorCode::AmbiguousId,
            Self::Sealed => ErrorCode::AuthoritySealed,
            Self::NoRandomness => ErrorCode::Host,
            Self::NoPlace { .. } | Self::ImageLost => ErrorCode::NoPlace,
            Self::NodeUnreachable { .. }
            | Self::MachineUnreachable { .. }
            | Self::MachineUnrecorded { .. }
            | Self::MachineOrphaned { .. } => ErrorCode::Unreachable,
            Self::NoAnswer { .. } => ErrorCode::NoAnswer,
            Self::AmbiguousMachine { .. } => ErrorCode::AmbiguousId,
            Self::MachineLost { .. } => ErrorCode::UnknownMachine,
            Self::Paused(_) | Self::PausedAtStop(_) => ErrorCode::NotReady,
            Self::NoCopy(_) => ErrorCode::NoPlace,
            Self::LastVote(_) => ErrorCode::Refused,
            Self::NameTaken(_) | Self::NameTakenByLostTemplate(_) => ErrorCode::NameTaken,
            Self::LocalImage { .. } => ErrorCode::UnknownImage,
        }
    }

    /// Returns a one-line suggestion for fixing the error.
    #[must_use]
    pub fn remedy(&self) -> String {
        let fixed = match self {
            Self::Alone => {
                "create a cluster with `farfork cluster init`, or join one with `farfork cluster join`; `farfork up` creates one on this host"
            }
            Self::Consensus(error) => error.remedy(),
            Self::Refused(refusal) => refusal.remedy(),
            Self::UnknownNode(_) => "`farfork node ls` lists the nodes",
            Self::AmbiguousNode { .. } => "give more digits of the node's ID, or its name",
            Self::Sealed => "restart the node with --ca-passphrase-file, or send the request to another voter",
            Self::NoRandomness => "check that the getrandom system call works on this host",
            Self::NoPlace { .. } => "`farfork explain` shows what each node lacks; request fewer machines, or add nodes",
            Self::ImageLost => {
                "start the nodes that had the image, or restore the template from a backup: farfork template import NAME FILE"
            }
            Self::NoAnswer { .. } => {
                "check with `farfork ls` whether the request took effect, and retry when the node is reachable"
            }
            Self::AmbiguousMachine { .. } => "give more digits from the end of the ID",
            Self::MachineUnreachable { .. } => "retry when that node responds again; `farfork node ls` shows its state",
            Self::MachineUnrecorded { .. } => {
                "it resumes once that node reaches a quorum; `farfork node ls` shows the nodes, and `farfork up` starts a \
                 local cluster"
            }
            Self::MachineOrphaned { .. } => {
                "it continues once that standby is up and has a quorum; if the standby is gone for good, `farfork node rm` it"
            }
            Self::MachineLost { .. } => {
                "if its node has saved it in a stop, it resumes when that node is back; if it has a checkpoint, `farfork rollback` \
                 restores it; otherwise fork a new one"
            }
            Self::Paused(_) => "resume the machine with `farfork resume`",
            Self::PausedAtStop(_) => {
                "start the node again, for a local cluster with `farfork up`; that resumes the machines which the stop has saved"
            }
            Self::NoCopy(_) => "start one of the nodes that have a copy (farfork ls --paused)",
            Self::VolumeUnavailable { .. } => {
                "start that node; if it is permanently gone, revoke it, and the volume returns to its last copy on another node"
            }
            Self::VolumeInUse { .. } => {
                "mount the volume with :ro or :cow; to write to it or remove it, detach it from that machine, or kill the machine"
            }
            Self::VolumeHeld { .. } => {
                "mount the volume with :ro or :cow; to write to it or remove it, kill that machine, or resume it and detach the volume"
            }
            Self::LastVote(_) => "add another voter first: a cluster without voters can never commit a change",
            Self::LocalImage { .. } => {
                "add the image to the cluster with `farfork image save` or `template build`, and fork it by that name"
            }
            Self::NameTaken(_) => "choose another name, or remove the existing template (farfork template rm)",
            Self::NameTakenByLostTemplate(_) => {
                "start the nodes that had the existing template, or remove it (farfork template rm) and repeat the import"
            }
            Self::NodeUnreachable { .. } => "check that the node is running and reachable; `farfork node ls` shows its state",
        };
        fixed.to_owned()
    }
}
