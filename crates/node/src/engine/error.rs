//! Errors of the engine.

use pages::client::LinkError;
use store::StoreError;
use thiserror::Error;
use types::Reason;
use types::manifest::HeadError;

/// An error from an engine call.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{message}")]
pub struct EngineError {
    /// The machine-readable kind of error.
    pub kind: ErrorKind,
    /// One-line description of what failed and where.
    pub message: String,
    /// One-line hint on how to fix the error.
    pub remedy: String,
}

/// Kinds of [`EngineError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// No such machine on this node.
    UnknownMachine,
    /// No such image on this node, or no such name in its store.
    UnknownImage,
    /// The name already exists in the store.
    NameTaken,
    /// The host is out of memory, processes or file descriptors.
    Exhausted,
    /// The request can never be met: it needs more memory than the host has, or sets a limit below what a machine needs.
    Unfit,
    /// The machine has exited for this reason.
    Ended(Reason),
    /// The image cannot run here, or did not arrive intact.
    BadImage,
    /// The file of a saved image is corrupt.
    Damaged,
    /// The image is intact, but was created on a CPU that this node cannot provide to guests.
    ForeignCpu,
    /// The store cannot be read or written, for example because it is read-only.
    Store,
    /// The store's file system is full.
    StoreFull,
    /// The guest reported that its memory does not match its image, or the guest does not support this verification.
    WrongProof,
    /// The guest, or a file that it is built from, is unusable.
    Guest,
    /// The program of a container image cannot be started.
    ProgramNotStarted,
    /// The host cannot run machines, for example because KVM is required and /dev/kvm is missing.
    Host,
    /// The node has no guest network.
    NoGuestNetwork,
    /// Another node cannot be reached.
    Unreachable,
    /// Another node is not trusted by this one, or does not trust it.
    NotTrusted,
    /// Another node rejected the request because that node does not have the image for this tenant.
    Refused,
    /// The image's missing memory cannot be fetched, because no reachable node holds it any more.
    SourceLost,
    /// The image is only partially resident: the rest is still being fetched from other nodes.
    NotSettled,
    /// The engine is stopping.
    Stopping,
    /// An internal failure in a worker, the zygote or a system call.
    Internal,
}

impl From<StoreError> for EngineError {
    fn from(error: StoreError) -> Self {
        let kind = match &error {
            StoreError::DiskFull { .. } | StoreError::OverLimit { .. } => ErrorKind::StoreFull,
            StoreError::Io { .. } | StoreError::Newer { .. } => ErrorKind::Store,
            StoreError::UnknownName(_) => ErrorKind::UnknownImage,
            StoreError::NameTaken(_) => ErrorKind::NameTaken,
            StoreError::Unavailable { .. } => ErrorKind::SourceLost,
            StoreError::Head(HeadError::UnknownVersion { .. }) => ErrorKind::BadImage,
            StoreError::Damaged { .. } | StoreError::Head(_) => ErrorKind::Damaged,
        };
        Self { kind, message: error.to_string(), remedy: error.remedy().to_owned() }
    }
}

impl From<LinkError> for EngineError {
    fn from(error: LinkError) -> Self {
        let kind = match error {
            LinkError::Unreachable { .. } | LinkError::TimedOut { .. } => ErrorKind::Unreachable,
            LinkError::NotTrusted { .. } => ErrorKind::NotTrusted,
            LinkError::Refused(_) | LinkError::OtherProtocol { .. } => ErrorKind::Refused,
            _ => ErrorKind::SourceLost,
        };
        Self { kind, message: error.to_string(), remedy: error.remedy().to_owned() }
    }
}
