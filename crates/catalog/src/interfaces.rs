//! The executor's interfaces to the log, the store and other nodes.

use std::sync::Arc;

use control::catalog::{File, NamedImage};
use control::state::OutputGroup;
use control::{Command, CommandResponse, State};
use futures_util::future::BoxFuture;
use types::{Digest, FullName, NodeId};

/// The result of a call to the log, the storage or another node.
pub type Reply<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// A failed call. The executor logs it, and tries again later.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// The cause.
    pub message: String,
    /// Suggested remedy for the operator.
    pub remedy: String,
}

/// The cluster's replicated log, as seen from one node.
pub trait Log: Send + Sync + 'static {
    /// Returns the local replica of the state, which may be stale.
    fn stale(&self) -> Arc<State>;
    /// Returns the node's current incarnation.
    fn incarnation(&self) -> u64;
    /// Performs a linearizable read.
    fn read(&self) -> Reply<'_, Arc<State>>;
    /// Commits a command that can be repeated. A refusal is an answer.
    fn propose(&self, command: Command) -> Reply<'_, CommandResponse>;
}

/// A file as the storage lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalFile {
    /// The file.
    pub file: File,
    /// The image's digest. `None` for outputs, and for a name whose file is corrupt.
    pub digest: Option<Digest>,
    /// The stamp that the file was given.
    pub stamp: Option<String>,
    /// Whether a read or a scrub has found that a part is lost.
    pub is_damaged: bool,
    /// Whether the image is still being pulled.
    pub is_incomplete: bool,
}

/// The reason for deleting a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum Deletion {
    /// The log has removed its object, or never accepted it.
    #[display("the cluster has removed it, or never recorded it")]
    Removed,
    /// Its name has passed to another image. Forks may already have chosen this one.
    #[display("its name has passed to another image")]
    Replaced,
    /// Enough other nodes have it. The node may go on caching the image.
    #[display("enough other nodes have a copy")]
    Surplus,
    /// The cluster does not know it, and a user has asked for its deletion.
    #[display("a user has asked to delete the files that the cluster does not know")]
    Requested,
}

/// A node's store of images, and its outputs of jobs. New names get the stamp from
/// [`Executor::stamp_for`](crate::Executor::stamp_for). Every call can be repeated.
pub trait Storage: Send + Sync + 'static {
    /// Lists all files.
    fn files(&self) -> Reply<'_, Vec<LocalFile>>;
    /// Copies an image from other nodes, and gives it its name. Replaces a name that is corrupt.
    fn fetch(&self, image: NamedImage, sources: Vec<NodeId>) -> Reply<'_, ()>;
    /// Copies a group of outputs from its holders.
    fn fetch_outputs(&self, group: OutputGroup) -> Reply<'_, ()>;
    /// Gives an image that the node has cached its name.
    fn save(&self, image: NamedImage) -> Reply<'_, ()>;
    /// Reads all of an image, and repairs it from other copies. Fails unless the node has it under this name, and intact.
    fn verify(&self, image: NamedImage) -> Reply<'_, ()>;
    /// Makes a template ready for forks, and tells the cluster that this node holds it.
    fn announce(&self, image: NamedImage) -> Reply<'_, ()>;
    /// Durably changes the stamp of a file, if it still has this digest.
    fn stamp(&self, file: File, digest: Option<Digest>, stamp: String) -> Reply<'_, ()>;
    /// Gives an image another name, if `name` still points at it. Returns that name.
    fn set_aside(&self, image: NamedImage) -> Reply<'_, Option<FullName>>;
    /// Deletes a file, if it still has this digest.
    fn delete(&self, file: File, digest: Option<Digest>, reason: Deletion) -> Reply<'_, ()>;
}

/// Calls to other nodes.
pub trait Peers: Send + Sync + 'static {
    /// Calls [`Executor::confirm_copy`](crate::Executor::confirm_copy) on a node.
    fn confirm_copy(&self, node: NodeId, image: NamedImage) -> Reply<'_, bool>;
}
