//! Requests about private networks.

use super::path::path;
use super::{Client, ClientError, Parsed};
use crate::wire::{CreateNetworkRequest, Network, NetworksAnswer};

impl Client {
    /// Creates a private network.
    ///
    /// # Errors
    /// Fails if the name is invalid or taken, outside a cluster, or without a quorum.
    pub async fn create_network(&self, name: &str, request: &CreateNetworkRequest) -> Result<Parsed<Network>, ClientError> {
        self.put(&path(&["networks", name]), request).await
    }

    /// Lists the caller's private networks.
    ///
    /// # Errors
    /// Fails outside a cluster, or without a quorum.
    pub async fn networks(&self) -> Result<Parsed<NetworksAnswer>, ClientError> {
        self.get(&path(&["networks"])).await
    }

    /// Removes a private network, and returns its last description.
    ///
    /// # Errors
    /// Fails if the network is not found, or has members.
    pub async fn remove_network(&self, name: &str) -> Result<Parsed<Network>, ClientError> {
        self.delete(&path(&["networks", name])).await
    }
}
