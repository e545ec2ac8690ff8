//! This node's stored images, as far as the catalog manages them.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::ErrorCode;
use api::rules::expected_dirty;
use catalog::{Executor, Hold, Scope};
use control::State;
use control::catalog::NamedImage;
use control::catalog::plan::awaits_copies;
use control::state::{ImageFacts, ImageKey, Sketch};
use membership::peers::Message;
use membership::peers::TRANSFER_TIMEOUT;
use membership::{ClusterError, LocalNode};
use membership::{Membership, OperationError};
use node::engine::{EngineError, ErrorKind};
use node::peers::HOLDERS_MAX;
use node::service::HeldImage;
use node::{Host, NodeError, Service};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};
use types::{Digest, FullName, NodeId};

/// Time for which a request waits for copies. It ends before the timeout of a request that another node has forwarded.
const COPIES_TIMEOUT: Duration = TRANSFER_TIMEOUT.saturating_sub(Duration::from_secs(30));

/// Asks a node whether it has an intact copy of an image under this name.
#[derive(Debug, Serialize, Deserialize)]
pub struct ConfirmRequest {
    /// The image.
    pub image: ImageKey,
    /// Its name in the store.
    pub name: types::Name,
}

impl Message for ConfirmRequest {
    const PATH: &'static str = "/v1/between/copies";
    type Response = bool;
}

/// Access to the catalog's executor for operations that store images.
#[derive(derive_new::new)]
pub struct StoredFiles {
    local: Arc<LocalNode>,
    #[new(default)]
    executor: OnceLock<Arc<Executor>>,
}

impl StoredFiles {
    /// Sets the executor, when the node starts as a member of a cluster.
    pub fn set_executor(&self, executor: Arc<Executor>) -> &Arc<Executor> {
        self.executor.get_or_init(|| executor)
    }

    /// Returns the executor that copies and deletes this node's files, or [`ClusterError::Alone`] outside a cluster.
    pub fn executor(&self) -> Result<&Arc<Executor>, ClusterError> {
        self.executor.get().ok_or(ClusterError::Alone)
    }

    /// Holds files until they are recorded in the log. Outside a cluster nothing deletes them.
    pub async fn hold(&self, scope: Scope) -> Option<Hold> {
        Some(self.executor().ok()?.hold(scope).await)
    }

    /// Returns the image that a name points at in this node's store.
    pub fn stored_digest(&self, name: &FullName) -> Option<Digest> {
        self.local.store().entry(name)?.digest
    }

    /// Marks an image that the log lists as the cluster's, so that it is deleted even if this node misses its
    /// removal.
    pub async fn adopt_stored(&self, name: &FullName) {
        if let (Ok(executor), Some(digest)) = (self.executor(), self.local.service().images().stored_digest(name))
            && let Err(error) = executor.adopt(NamedImage { name: name.clone(), digest }).await
        {
            tracing::debug!(%name, %error, "cannot mark an image as the cluster's; will retry");
        }
    }
}

/// Copies an image from other nodes into this node's store. Succeeds if an earlier attempt has already made the copy.
pub async fn fetch_image(host: &Host, state: &State, image: NamedImage, from: &[NodeId]) -> Result<(), NodeError> {
    let known = from.iter().filter_map(|id| state.nodes.get(id));
    let holders: Vec<SocketAddr> = known.map(|node| node.facts.address).take(HOLDERS_MAX).collect();
    match host.run_mutating(move |service| service.images().copy_image(&image.name, &image.key(), holders)).await {
        Err(NodeError::Engine(EngineError { kind: ErrorKind::NameTaken, .. })) => Ok(()),
        copied => copied,
    }
}

/// Waits until a template or a checkpoint of this node has its copies, so that it survives the loss of the node. Does not wait if
/// no other node can take one, or outside a cluster.
///
/// # Errors
/// [`ErrorCode::OutcomeUnknown`] after a timeout. The copies are then still being made.
pub async fn wait_for_copies(local: &LocalNode, name: &FullName) -> Result<(), OperationError> {
    let Ok(member) = local.member() else { return Ok(()) };
    let deadline = Instant::now() + COPIES_TIMEOUT;
    let mut changes = member.consensus.changes();
    let mut state = member.read().await?;

    while let Some(digest) = Membership::template(&state, name)
        && awaits_copies(&state, &ImageKey { tenant: name.tenant.clone(), digest })
    {
        if timeout_at(deadline, changes.next()).await.is_err() {
            let message = format!("{name} is saved on node {}, but lacks its copies on other nodes", member.name());
            let remedy = "the nodes keep trying; `farfork store ls` shows the copies, and their logs the cause";
            return Err(OperationError::new(ErrorCode::OutcomeUnknown, message, remedy));
        }

        state = member.consensus.stale();
    }
    Ok(())
}

/// Returns the facts about an image that are reported to the cluster. Blocks, to read the manifest of a stored image.
#[must_use]
pub fn facts_of(service: &Service, image: &HeldImage) -> ImageFacts {
    let (profile, dirty_bytes) = (image.cpu.clone(), expected_dirty(image.ram_bytes));
    let stored = service.images().store().find_image(&image.key.tenant, image.key.digest).ok().flatten();
    // An image that has just been saved still has its hash pages in memory.
    if let Some(stored) = &stored {
        stored.share_pages();
    }
    let sketch = match stored.and_then(|stored| stored.manifest().ok()) {
        Some(manifest) => {
            let extents = (0..manifest.head().regions.len()).flat_map(|region| manifest.data(region));
            Sketch::of(extents.map(|(_, digest)| digest))
        }
        // The sketch is only a hint. This one is related to no other.
        None => Sketch::of([image.key.digest]),
    };
    ImageFacts::stored(profile, image.data_bytes, dirty_bytes, sketch).with_vcpus(image.vcpus)
}
