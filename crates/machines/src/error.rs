//! Errors of operations on the history of machines.

use agent::client::GuestError;
use api::ErrorCode;
use api::wire::Purpose;
use membership::ServiceError;
use node::registry::Machine;
use thiserror::Error;
use types::{MachineId, NodeId};
use uuid::Uuid;

/// Reason why a diff, merge, checkpoint, rollback, adoption or move failed.
#[derive(Clone, Debug, Error)]
pub(crate) enum HistoryError {
    #[error("checkpoint {0} not found")]
    UnknownCheckpoint(String),
    #[error("machine {0} has no checkpoint")]
    NoCheckpoint(MachineId),
    #[error("machine {id} does not descend from any checkpoint; its checkpoint {checkpoint} was left behind")]
    CheckpointLeftBehind { id: MachineId, checkpoint: Uuid },
    #[error("the group of network {0} has no checkpoint")]
    NoGroupCheckpoint(String),
    #[error("checkpoint {checkpoint} was not made of the group of network {network}")]
    NotOfGroup { checkpoint: Uuid, network: String },
    #[error(
        "checkpoint {checkpoint} has only {found} of its {machines} machines: the others have expired, or were never saved"
    )]
    PartsMissing { checkpoint: Uuid, found: usize, machines: usize },
    #[error("no template, machine or checkpoint {0:?} found")]
    UnknownSide(String),
    #[error("{0} and {1} have no known common ancestor")]
    Unrelated(String, String),
    #[error("the state that {0} was forked or branched from no longer exists")]
    AncestorGone(String),
    #[error("cannot compare {path}: it is in the {kind} at {mount}, which diffs and merges leave out")]
    PathInMount { path: String, mount: String, kind: &'static str },
    #[error("cannot compare {0}: too many levels of symbolic links")]
    LinkLoop(String),
    #[error("cannot {action} machine {id}: {why}")]
    Unfit { action: &'static str, id: MachineId, why: &'static str },
    #[error("{message}")]
    Guest { message: String, remedy: &'static str },
    #[error("cannot merge into machine {id}: its file system at {mounts} is full, so nothing was changed; {detail}")]
    DiskFull { id: MachineId, mounts: String, detail: String },
    #[error("the connection to a guest was closed: a machine has ended or moved, or has run out of memory")]
    Disconnected,
    #[error("the merge was interrupted; it has been applied completely or not at all")]
    MergeInterrupted,
    #[error("machine {id} was handed over to node {node}, which has failed since")]
    LostInMove { id: MachineId, node: String },
    #[error("no other node is open and has room for {unit}: {why}")]
    NoDestination { unit: String, why: String },
    #[error("machine {id} is gone, and its checkpoint {checkpoint} does not have its labels, limits and network rules")]
    NoTerms { id: MachineId, checkpoint: Uuid },
    #[error("machine {id} may still run on node {node}, which does not respond")]
    MayStillRun { id: MachineId, node: String },
    #[error("machine {id} has appeared on node {node} meanwhile")]
    NotGone { id: MachineId, node: String },
    #[error("another request is rolling back or moving machine {0}")]
    Contended(MachineId),
    #[error("machine {id} has moved to node {node} meanwhile, so nothing was changed")]
    MovedAway { id: MachineId, node: NodeId },
    #[error("cannot {action} machine {id}: it belongs to {purpose}")]
    Managed { action: &'static str, id: MachineId, purpose: Purpose },
}

impl ServiceError for HistoryError {
    fn code(&self) -> ErrorCode {
        match self {
            Self::UnknownCheckpoint(_) | Self::NoCheckpoint(_) | Self::CheckpointLeftBehind { .. } => {
                ErrorCode::UnknownCheckpoint
            }
            Self::NoGroupCheckpoint(_) | Self::NotOfGroup { .. } | Self::PartsMissing { .. } => ErrorCode::UnknownCheckpoint,
            Self::UnknownSide(_) => ErrorCode::UnknownMachine,
            Self::Unrelated(..) | Self::AncestorGone(_) => ErrorCode::NoAncestor,
            Self::Unfit { .. } | Self::PathInMount { .. } | Self::LinkLoop(_) => ErrorCode::Refused,
            Self::Guest { .. } | Self::DiskFull { .. } | Self::Disconnected => ErrorCode::Guest,
            Self::LostInMove { .. } | Self::MergeInterrupted => ErrorCode::OutcomeUnknown,
            Self::NoDestination { .. } => ErrorCode::NoPlace,
            Self::NoTerms { .. } | Self::NotGone { .. } | Self::Contended(_) => ErrorCode::Refused,
            Self::MayStillRun { .. } => ErrorCode::Unreachable,
            Self::MovedAway { .. } => ErrorCode::Busy,
            Self::Managed { .. } => ErrorCode::Refused,
        }
    }

    fn remedy(&self) -> &str {
        match self {
            Self::UnknownCheckpoint(_) => "`farfork log ID` lists a machine's checkpoints, which are kept for 7 days",
            Self::NoCheckpoint(_) => "save one with `farfork checkpoint ID`",
            Self::CheckpointLeftBehind { .. } => "name the checkpoint to return to it: farfork rollback ID CHECKPOINT",
            Self::NoGroupCheckpoint(_) => "save one with `farfork network checkpoint NETWORK`",
            Self::NotOfGroup { .. } | Self::PartsMissing { .. } => {
                "name another one from `farfork log MACHINE`, or roll back single machines with `farfork rollback`"
            }
            Self::UnknownSide(_) => "`farfork ls`, `farfork template ls` and `farfork log ID` list them",
            Self::Unrelated(..) | Self::AncestorGone(_) => {
                "name a checkpoint or template to start from: farfork diff OLD NEW, or farfork merge --base OLD"
            }
            Self::Unfit { .. } => "`farfork show ID` describes the machine",
            Self::PathInMount { .. } => {
                "copy the files with `farfork cp`; a volume is compared if all sides have mounted the same content there as \
                 `cow`, and the template was built by this version"
            }
            Self::LinkLoop(_) => "remove the loop of links in the machine, or name the directory that contains it",
            Self::Guest { remedy, .. } => remedy,
            Self::DiskFull { .. } => "remove files there, or narrow the merge with --path or --exclude",
            Self::Disconnected => "retry; for very many files, narrow it with --path or --exclude",
            Self::MergeInterrupted => "repeat the merge, which changes nothing that it has changed already",
            Self::LostInMove { .. } => {
                "if that node comes back without a restart, so does the machine; or else roll it back to a checkpoint"
            }
            Self::NoDestination { .. } => "make room on another node, uncordon, undrain or add one, or pause the machine",
            Self::NoTerms { .. } => "fork the checkpoint instead, with the settings that it needs: farfork fork CHECKPOINT",
            Self::MayStillRun { .. } => {
                "start that node, or remove it (farfork node rm) if it has stopped for good; or fork the checkpoint instead"
            }
            Self::NotGone { .. } | Self::Contended(_) => "`farfork show ID` prints the machine's state; retry if necessary",
            Self::MovedAway { .. } => "repeat the request",
            Self::Managed { .. } => {
                "the node ends such a machine when its work is done; to keep its state, use `farfork fork ID`"
            }
        }
    }
}

impl From<GuestError> for HistoryError {
    fn from(error: GuestError) -> Self {
        match error {
            GuestError::Gone => Self::Disconnected,
            error => Self::Guest { message: format!("{:.1024}", error.to_string()), remedy: error.remedy() },
        }
    }
}

/// Checks that a machine is a user's.
pub(crate) fn check_own(machine: &Machine, action: &'static str) -> Result<(), HistoryError> {
    let purpose = machine.purpose;
    if purpose.is_user() { Ok(()) } else { Err(HistoryError::Managed { action, id: machine.forked.id, purpose }) }
}
