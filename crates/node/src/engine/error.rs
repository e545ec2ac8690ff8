//! Errors of the engine.

use thiserror::Error;
use types::Reason;

/// Why the engine did not do what it was asked.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{message}")]
pub struct EngineError {
    /// The kind of error, for programs.
    pub kind: ErrorKind,
    /// What failed and where, in one line.
    pub message: String,
    /// What to do about it, in one line.
    pub remedy: String,
}

/// Kinds of [`EngineError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// No such machine on this node.
    UnknownMachine,
    /// No such image on this node, or no such name in its store.
    UnknownImage,
    /// The name is taken in the store.
    NameTaken,
    /// The host has not enough memory, processes or descriptors for it.
    Exhausted,
    /// What was asked for does not fit: more memory than the host has at all, a limit below what a machine needs.
    Unfit,
    /// The machine has ended, with this reason.
    Ended(Reason),
    /// The image cannot run here, or did not arrive intact.
    BadImage,
    /// The file of a saved image is damaged.
    Damaged,
    /// The image is intact, but was made on a CPU that guests cannot have on this node.
    ForeignCpu,
    /// The store cannot be read or written (read-only, damaged).
    Store,
    /// The store's file system has no room.
    StoreFull,
    /// The guest's proof is wrong, or it cannot give one.
    WrongProof,
    /// The guest is not usable, or the files that it was to be built from are not.
    Guest,
    /// The program of a container image cannot be started.
    ProgramNotStarted,
    /// The host cannot run machines (no /dev/kvm where it is asked for, say).
    Host,
    /// The node has no network for guests.
    NoGuestNetwork,
    /// Another node cannot be reached.
    Unreachable,
    /// Another node is not trusted by this one, or does not trust it.
    NotTrusted,
    /// Another node refused: it has no such image, or not for this tenant.
    Refused,
    /// No holder is left that can supply the missing memory of an image.
    SourceLost,
    /// The image is only partially resident: the rest is still being fetched from other nodes.
    NotSettled,
    /// The engine is stopping.
    Stopping,
    /// Something inside farfork failed: a worker, the zygote, a system call.
    Internal,
}
