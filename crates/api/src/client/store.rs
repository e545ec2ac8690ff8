//! Requests to a node's store. They have no timeout, since their duration grows with the size of the store.

use super::path::path;
use super::{Client, ClientError, Parsed};
use crate::wire::{
    BackupAnswer, BackupRequest, CollectAnswer, CollectQuery, ObjectsAnswer, RestoreAnswer, RestoreRequest, ScrubAnswer,
    StoreAnswer, StoreQuery,
};

impl Client {
    /// Reports how the store is used.
    ///
    /// # Errors
    /// Fails if the node is not found, or its store cannot be read.
    pub async fn store_usage(&self, query: &StoreQuery) -> Result<Parsed<StoreAnswer>, ClientError> {
        self.get(&path(&["store"]).optional("on", query.on.as_ref())).await
    }

    /// Lists everything that the cluster stores.
    ///
    /// # Errors
    /// Fails outside a cluster, or without a quorum.
    pub async fn list_objects(&self) -> Result<Parsed<ObjectsAnswer>, ClientError> {
        self.get(&path(&["store", "objects"])).await
    }

    /// Frees all data in the store that no image needs.
    ///
    /// # Errors
    /// Fails if the node is not found, its store cannot be written, or a manifest is corrupt.
    pub async fn collect_garbage(&self, query: &CollectQuery) -> Result<Parsed<CollectAnswer>, ClientError> {
        let route = path(&["store", "gc"]).optional("on", query.on.as_ref()).optional("unknown", query.unknown);
        self.post(&route.optional("bucket", query.bucket).optional("now", query.now), &()).await
    }

    /// Backs up the cluster. Objects that could not be read are listed in the response.
    ///
    /// # Errors
    /// Fails if the node is not a voter, or the destination cannot be written.
    pub async fn back_up(&self, request: &BackupRequest) -> Result<Parsed<BackupAnswer>, ClientError> {
        self.post(&path(&["backups"]), request).await
    }

    /// Restores a backup. Objects that could not be restored are listed in the response.
    ///
    /// # Errors
    /// Fails if the node is not a voter, or the backup cannot be read.
    pub async fn restore(&self, request: &RestoreRequest) -> Result<Parsed<RestoreAnswer>, ClientError> {
        self.post(&path(&["backups", "restore"]), request).await
    }

    /// Verifies all data in the store, and repairs it from other copies. Remaining damage is listed in the response.
    ///
    /// # Errors
    /// Fails if the node is not found, or its store cannot be read.
    pub async fn scrub_store(&self, query: &StoreQuery) -> Result<Parsed<ScrubAnswer>, ClientError> {
        self.post(&path(&["store", "scrub"]).optional("on", query.on.as_ref()), &()).await
    }
}
