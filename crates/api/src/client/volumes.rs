//! Requests about volumes.

use std::io;

use hyper::Method;
use hyper::body::Bytes;
use tokio::sync::mpsc;

use super::path::path;
use super::{BodyStream, Client, ClientError, Parsed};
use crate::wire::{AttachVolumesRequest, CreateVolumeQuery, DetachVolumesRequest, MachineAnswer, Volume, VolumesAnswer};

impl Client {
    /// Creates a volume with the files of a tar archive, which may have no bytes.
    ///
    /// # Errors
    /// Fails if the name is taken, the archive is invalid, or its files do not fit.
    pub async fn create_volume(
        &self,
        name: &str,
        query: CreateVolumeQuery,
        archive: mpsc::Receiver<io::Result<Bytes>>,
    ) -> Result<Parsed<Volume>, ClientError> {
        self.upload(&path(&["volumes", name]).optional("size_bytes", query.size_bytes), archive).await
    }

    /// Downloads the archive of a volume.
    ///
    /// # Errors
    /// Fails if the volume is not found.
    pub async fn export_volume(&self, name: &str) -> Result<BodyStream, ClientError> {
        self.open(&path(&["volumes", name, "archive"])).await
    }

    /// Uploads an exported archive as a volume.
    ///
    /// # Errors
    /// Fails if the name is taken, or the archive is corrupt.
    pub async fn import_volume(
        &self,
        name: &str,
        archive: mpsc::Receiver<io::Result<Bytes>>,
    ) -> Result<Parsed<Volume>, ClientError> {
        self.upload(&path(&["volumes", name, "archive"]), archive).await
    }

    /// Lists the caller's volumes.
    ///
    /// # Errors
    /// Fails outside a cluster, or without a quorum.
    pub async fn volumes(&self) -> Result<Parsed<VolumesAnswer>, ClientError> {
        self.get(&path(&["volumes"])).await
    }

    /// Mounts volumes in a running machine, all or none.
    ///
    /// # Errors
    /// Fails if the machine is not running, or a volume is not found or has another writer.
    pub async fn attach_volumes(&self, id: &str, request: &AttachVolumesRequest) -> Result<Parsed<MachineAnswer>, ClientError> {
        self.post(&path(&["machines", id, "volumes", "attach"]), request).await
    }

    /// Unmounts volumes in a running machine. Afterwards any other machine can write to them.
    ///
    /// # Errors
    /// Fails if the machine is not running, has no volume at one of the paths, or still uses one.
    pub async fn detach_volumes(&self, id: &str, request: &DetachVolumesRequest) -> Result<Parsed<MachineAnswer>, ClientError> {
        self.post(&path(&["machines", id, "volumes", "detach"]), request).await
    }

    /// Removes a volume, and returns its last description.
    ///
    /// # Errors
    /// Fails if the volume is not found, or a running or paused machine writes to it.
    pub async fn remove_volume(&self, name: &str) -> Result<Parsed<Volume>, ClientError> {
        self.call(Method::DELETE, &path(&["volumes", name]), Bytes::new()).await
    }
}
