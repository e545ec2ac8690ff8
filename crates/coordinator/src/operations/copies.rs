//! Sends the image of a paused machine to another node, for requests that must wait for the copy: a pause, and a resume on a
//! node without one. Copies that are lost later are replaced by the catalog.

use crate::member::peers::{Call, MachineRequest, TRANSFER_TIMEOUT};
use std::time::Duration;

use catalog::Scope;
use control::catalog::{NamedImage, names};
use control::state::{ImageKey, PauseStep};
use types::{MachineId, NodeId};

use super::paused::entry;
use super::{OperationError, Operations};
use crate::error::ClusterError;
use crate::storage::fetch_image;

/// Maximum number of nodes that are tried for a machine, one after the other.
pub(super) const CANDIDATES_MAX: usize = 3;
const DECIDED_ATTEMPTS: u32 = 5;
const DECIDED_TIMEOUT: Duration = Duration::from_secs(5);
const DECIDED_RETRY_DELAY: Duration = Duration::from_secs(1);

impl Operations {
    /// Copies an image that is registered on this node to the first node in `to` that can save it. `None` if `to` is empty.
    pub(super) async fn copy(
        &self,
        id: MachineId,
        image: &ImageKey,
        to: Vec<NodeId>,
    ) -> Result<Option<NodeId>, OperationError> {
        let mut outcome = Ok(None);
        for node in to.into_iter().take(CANDIDATES_MAX) {
            self.member()?.lend(node, image.clone());
            outcome = self.member()?.call_while_up(node, &MachineRequest::Keep(id, image.clone())).await.map(|_| Some(node));
            if outcome.is_ok() {
                break;
            }
        }
        Ok(outcome?)
    }

    /// Copies the file of a paused machine from this node to one of the nodes in `to`.
    pub(super) async fn replicate(&self, id: MachineId, to: Vec<NodeId>) -> Result<(), OperationError> {
        let _guard = self.lock_machine(id).await;
        let paused = entry(&*self.member()?.read().await?, id)?;
        self.load(id, &paused.image).await?;
        let copied = self.copy(id, &paused.image, to).await;
        self.unload(&paused.image).await;
        let Some(node) = copied? else { return Ok(()) };
        let committed = self.commit_step(id, &paused.image, PauseStep::Copied(node)).await;
        if matches!(committed, Ok(()) | Err(ClusterError::Refused(_))) {
            self.send_decided(id, &paused.image, node);
        }
        Ok(committed?)
    }

    /// Tells a node that it may delete its copy as soon as the cluster's state does not list the machine. Without this message the
    /// node keeps the file for several minutes.
    pub(super) fn send_decided(&self, id: MachineId, image: &ImageKey, node: NodeId) {
        let Ok(member) = self.member().cloned() else { return };
        let call = Call::of(&MachineRequest::Decided(id, image.clone()));
        tokio::spawn(async move {
            // Retry on failure: if the request is lost, the other node keeps an obsolete file for minutes.
            for _ in 0..DECIDED_ATTEMPTS {
                if member.call(node, &call, DECIDED_TIMEOUT).await.is_ok() {
                    return;
                }
                tokio::time::sleep(DECIDED_RETRY_DELAY).await;
            }
        });
    }

    /// Copies a paused machine's image from another node into this node's store.
    pub(super) async fn save_copy(&self, id: MachineId, image: ImageKey, from: NodeId) -> Result<(), OperationError> {
        let _guard = self.lock_machine(id).await;
        let image = NamedImage { name: names::paused(id, &image), digest: image.digest };
        let hold = self.executor()?.hold(Scope::Copy(image.name.clone())).await;
        let state = self.member()?.consensus.stale();
        fetch_image(self.host(), &state, image, &[from]).await?;
        // Keep the copy until the sender has had time to record it.
        hold.keep_for(TRANSFER_TIMEOUT * 2);
        Ok(())
    }
}
