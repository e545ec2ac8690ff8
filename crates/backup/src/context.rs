//! Services and helpers that backup and restore share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use api::ErrorCode;
use jobs::service::Jobs;
use machines::backups::MachineBackups;
use machines::locator::Locator;
use membership::{LocalNode, OperationError};
use node::NodeError;
use storage::bucket::BucketTier;
use storage::import::Importer;
use storage::templates::Templates;
use storage::volumes::Volumes;

use crate::BackupError;

/// The other services of the node.
pub struct Services {
    /// The node itself.
    pub local: Arc<LocalNode>,
    /// Lists the templates that the log lacks.
    pub templates: Arc<Templates>,
    /// Publishes the latest writes to volumes.
    pub volumes: Arc<Volumes>,
    /// Adds restored objects.
    pub importer: Arc<Importer>,
    /// Tells what the cluster is adopting.
    pub bucket: Arc<BucketTier>,
    /// Finds running machines.
    pub locator: Arc<Locator>,
    /// Saves running machines.
    pub machines: Arc<MachineBackups>,
    /// Reads and stores the outputs of jobs.
    pub jobs: Arc<Jobs>,
}

/// Tells blocking work that its client has gone.
#[derive(Clone, Default)]
pub(crate) struct Cancellation(Arc<AtomicBool>);

impl Cancellation {
    pub(crate) fn cancel(self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub(crate) fn check(&self) -> Result<(), OperationError> {
        let cancelled = || OperationError::new(ErrorCode::Refused, "the backup was cancelled", "repeat it");
        if self.0.load(Ordering::Relaxed) { Err(cancelled()) } else { Ok(()) }
    }
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BackupError> + Send + 'static,
) -> Result<T, OperationError> {
    match node::spawn::blocking(work).await? {
        Err(BackupError::Bucket(bucket::BucketError::Store(error))) => Err(NodeError::from(error).into()),
        outcome => Ok(outcome?),
    }
}
