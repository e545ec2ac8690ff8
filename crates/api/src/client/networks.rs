//! Requests about private networks, and the groups of machines that they connect.

use super::path::path;
use super::{Client, ClientError, Parsed};
use crate::wire::{
    CheckpointRequest, CopiesAnswer, CopyGroupRequest, CreateNetworkRequest, Group, GroupCheckpoint, GroupRolledBack,
    GroupSnapshot, GroupSnapshotsAnswer, Joined, MoveRequest, Network, NetworksAnswer, ResumeGroupRequest, RollbackRequest,
    SetNetworksRequest, SnapshotRequest,
};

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

    /// Replaces the private networks of a running machine.
    ///
    /// # Errors
    /// Fails if a network is not found or has members on another node, or if the machine's node has no guest network.
    pub async fn set_networks(&self, id: &str, request: &SetNetworksRequest) -> Result<Parsed<Joined>, ClientError> {
        self.post(&path(&["machines", id, "networks"]), request).await
    }

    /// Starts copies of a network's group, all from one instant.
    ///
    /// # Errors
    /// Fails if the network has no running members, or not all copies can start. None then remains.
    pub async fn branch_network(&self, name: &str, request: &CopyGroupRequest) -> Result<Parsed<CopiesAnswer>, ClientError> {
        self.post(&path(&["networks", name, "branch"]), request).await
    }

    /// Pauses a network's group.
    ///
    /// # Errors
    /// Fails if the network has no running members, or one of them cannot be saved. All then keep running.
    pub async fn pause_network(&self, name: &str) -> Result<Parsed<Group>, ClientError> {
        self.post(&path(&["networks", name, "pause"]), &()).await
    }

    /// Resumes the members of a network that were paused as a group.
    ///
    /// # Errors
    /// Fails if there are none, or no node can resume them all. They then stay paused.
    pub async fn resume_network(&self, name: &str, request: &ResumeGroupRequest) -> Result<Parsed<Group>, ClientError> {
        self.post(&path(&["networks", name, "resume"]), request).await
    }

    /// Moves a network's group to another node.
    ///
    /// # Errors
    /// Fails if the network has no running members, or one of them cannot move. All then stay.
    pub async fn move_network(&self, name: &str, request: &MoveRequest) -> Result<Parsed<Group>, ClientError> {
        self.post(&path(&["networks", name, "move"]), request).await
    }

    /// Kills the running and paused machines that a network connects, directly or through one another.
    ///
    /// # Errors
    /// Fails if the network is not found, or a node does not respond.
    pub async fn kill_network(&self, name: &str) -> Result<Parsed<Group>, ClientError> {
        self.post(&path(&["networks", name, "kill"]), &()).await
    }

    /// Saves a checkpoint of a network's group.
    ///
    /// # Errors
    /// Fails if the network has no running members, or one of them cannot be saved.
    pub async fn checkpoint_network(
        &self,
        name: &str,
        request: &CheckpointRequest,
    ) -> Result<Parsed<GroupCheckpoint>, ClientError> {
        self.post(&path(&["networks", name, "checkpoint"]), request).await
    }

    /// Returns the machines of a group's checkpoint to it.
    ///
    /// # Errors
    /// Fails if the checkpoint is not found, or one of its machines cannot start.
    pub async fn roll_back_network(
        &self,
        name: &str,
        request: &RollbackRequest,
    ) -> Result<Parsed<GroupRolledBack>, ClientError> {
        self.post(&path(&["networks", name, "rollback"]), request).await
    }

    /// Saves the state of a network's group under a name.
    ///
    /// # Errors
    /// Fails if the network has no running members, or the name is taken.
    pub async fn snapshot_network(&self, name: &str, request: &SnapshotRequest) -> Result<Parsed<GroupSnapshot>, ClientError> {
        self.post(&path(&["networks", name, "snapshot"]), request).await
    }

    /// Lists the caller's snapshots of groups.
    ///
    /// # Errors
    /// Fails outside a cluster, or without a quorum.
    pub async fn network_snapshots(&self) -> Result<Parsed<GroupSnapshotsAnswer>, ClientError> {
        self.get(&path(&["network-snapshots"])).await
    }

    /// Starts copies of a group from its snapshot.
    ///
    /// # Errors
    /// Fails if the snapshot is not found, or not all copies can start. None then remains.
    pub async fn fork_network_snapshot(
        &self,
        name: &str,
        request: &CopyGroupRequest,
    ) -> Result<Parsed<CopiesAnswer>, ClientError> {
        self.post(&path(&["network-snapshots", name, "fork"]), request).await
    }

    /// Removes the snapshot of a group, and returns its last description.
    ///
    /// # Errors
    /// Fails if the snapshot is not found, or without a quorum.
    pub async fn remove_network_snapshot(&self, name: &str) -> Result<Parsed<GroupSnapshot>, ClientError> {
        self.delete(&path(&["network-snapshots", name])).await
    }
}
