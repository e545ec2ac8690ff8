//! Requests to a node's store. They have no timeout, since their duration grows with the size of the store.

use super::path::path;
use super::{Client, ClientError, Parsed};
use crate::wire::{CollectAnswer, CollectQuery, ObjectsAnswer, ScrubAnswer, StoreAnswer, StoreQuery};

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
        self.post(&path(&["store", "gc"]).optional("on", query.on.as_ref()).optional("unknown", query.unknown.as_ref()), &())
            .await
    }

    /// Verifies all data in the store, and repairs it from other copies. Remaining damage is listed in the response.
    ///
    /// # Errors
    /// Fails if the node is not found, or its store cannot be read.
    pub async fn scrub_store(&self, query: &StoreQuery) -> Result<Parsed<ScrubAnswer>, ClientError> {
        self.post(&path(&["store", "scrub"]).optional("on", query.on.as_ref()), &()).await
    }
}
