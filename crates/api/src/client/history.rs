//! Requests about the history of machines.
//!
//! Each fails if a machine or checkpoint that it names is not found.
#![expect(clippy::missing_errors_doc, reason = "the module's documentation lists them")]

use hyper::Method;
use hyper::body::Bytes;

use super::path::path;
use super::{Client, ClientError, Parsed};
use crate::wire::{
    AdoptRequest, Checkpoint, CheckpointRequest, ClaimAnswer, ClaimRequest, DiffAnswer, DiffRequest, HistoryAnswer,
    MachineAnswer, MergeAnswer, MergeRequest, MoveRequest, Moved, RollbackRequest, RolledBack,
};

impl Client {
    /// Compares the files of machines, checkpoints or templates.
    pub async fn diff(&self, request: &DiffRequest) -> Result<Parsed<DiffAnswer>, ClientError> {
        self.post(&path(&["diffs"]), request).await
    }

    /// Merges files into a machine. Conflicts are in the response.
    pub async fn merge(&self, request: &MergeRequest) -> Result<Parsed<MergeAnswer>, ClientError> {
        self.post(&path(&["merges"]), request).await
    }

    /// Replaces a machine with another, which takes over its ID.
    pub async fn adopt(&self, id: &str, request: &AdoptRequest) -> Result<Parsed<MachineAnswer>, ClientError> {
        self.post(&path(&["machines", id, "adopt"]), request).await
    }

    /// Saves a checkpoint of a machine.
    pub async fn checkpoint(&self, id: &str, request: &CheckpointRequest) -> Result<Parsed<Checkpoint>, ClientError> {
        self.post(&path(&["machines", id, "checkpoint"]), request).await
    }

    /// Removes a checkpoint.
    pub async fn remove_checkpoint(&self, id: &str) -> Result<Parsed<Checkpoint>, ClientError> {
        self.call(Method::DELETE, &path(&["checkpoints", id]), Bytes::new()).await
    }

    /// Returns a machine to a checkpoint.
    pub async fn roll_back(&self, id: &str, request: &RollbackRequest) -> Result<Parsed<RolledBack>, ClientError> {
        self.post(&path(&["machines", id, "rollback"]), request).await
    }

    /// Returns the history of a machine.
    pub async fn history(&self, id: &str) -> Result<Parsed<HistoryAnswer>, ClientError> {
        self.get(&path(&["histories", id])).await
    }

    /// Claims an effect for a machine, or records its result.
    pub async fn claim(&self, id: &str, request: &ClaimRequest) -> Result<Parsed<ClaimAnswer>, ClientError> {
        self.post(&path(&["machines", id, "claims"]), request).await
    }

    /// Moves a running machine to another node.
    pub async fn move_machine(&self, id: &str, request: &MoveRequest) -> Result<Parsed<Moved>, ClientError> {
        self.post(&path(&["machines", id, "move"]), request).await
    }
}
